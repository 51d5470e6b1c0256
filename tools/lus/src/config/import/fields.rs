//! Finds the fields of a JSON configuration that an importer does not read, without building a tree of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Deserializer;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::plan::Plan;

/// The kinds of object in a format, each with its path and its known fields, separated by spaces. A known field is read
/// by the importer, or is the old gateway's bookkeeping. In a path, `*` is any key, and an array has no component.
pub(super) type Format = [(&'static str, &'static str)];

/// The other fields that were found, by the path of their object.
#[derive(Debug, Default)]
pub(super) struct Ignored(BTreeMap<&'static str, BTreeSet<String>>);

impl Ignored {
    /// The unknown fields of the whole document `json`.
    pub(super) fn of(format: &'static Format, json: &str) -> Self {
        let mut ignored = Self::default();
        ignored.scan(format, "", json.as_bytes());
        ignored
    }

    /// Adds the unknown fields of `json`, which is the object at `path`. The importer has already rejected invalid JSON.
    pub(super) fn scan(&mut self, format: &'static Format, path: &str, json: &[u8]) {
        let _ =
            Walk { ignored: self, format, path }.deserialize(&mut serde_json::Deserializer::from_slice(json));
    }

    /// Adds one note for each kind of object.
    pub(super) fn report(&self, plan: &mut Plan) {
        for (path, fields) in &self.0 {
            let place = if path.is_empty() { "the file".to_owned() } else { path[1..].replace("/*", "") };
            let fields = Vec::from_iter(fields.iter().map(String::as_str)).join(", ");
            plan.change(format!("ignored fields of {place}"), format!("LUS does not read {fields}"));
        }
    }
}

/// Visits the value at `path`.
struct Walk<'a> {
    ignored: &'a mut Ignored,
    format: &'static Format,
    path: &'a str,
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        let leads_to = |path: &str| {
            path.strip_prefix(self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        match self.format.iter().any(|(path, _)| leads_to(path)) {
            true => deserializer.deserialize_any(self),
            false => deserializer.deserialize_ignored_any(IgnoredAny).map(drop),
        }
    }
}

/// Implements the visits of values that have no fields.
macro_rules! scalars {
    ($($visit:ident($($kind:ty)?)),+) => {$(
        fn $visit<E>(self $(, _: $kind)?) -> Result<(), E> {
            Ok(())
        }
    )+};
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    scalars!(visit_unit(), visit_bool(bool), visit_i64(i64), visit_u64(u64), visit_f64(f64), visit_str(&str));

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<(), A::Error> {
        let Self { ignored, format, path } = self;
        while seq.next_element_seed(Walk { ignored, format, path })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Self { ignored, format, path } = self;
        let kind = format.iter().find(|(of, _)| *of == path);
        while let Some(key) = map.next_key::<String>()? {
            let path = &format!("{path}/{}", if kind.is_some() { &key } else { "*" });
            if let Some((of, _)) = kind.filter(|(_, known)| !known.split(' ').any(|it| it == key)) {
                ignored.0.entry(of).or_default().insert(key);
            }
            map.next_value_seed(Walk { ignored, format, path })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_are_reported_once_for_each_kind_of_object() {
        const FORMAT: &Format = &[("", "disks targets"), ("/disks/*", "wwn"), ("/targets", "luns")];
        let json = r#"{"disks": {"a": {"wwn": 1, "ro": true}, "b": {"ro": {"x": 1}}, "c": null}, "new": [],
            "targets": [{"luns": [{"any": 1}], "deny": "*"}, {"allow": 1.5}]}"#;
        let mut plan = Plan::default();
        Ignored::of(FORMAT, json).report(&mut plan);
        assert_eq!(
            Vec::from_iter(plan.changes.iter().map(|it| format!("{}: {}", it.what, it.why))),
            [
                "ignored fields of the file: LUS does not read new",
                "ignored fields of disks: LUS does not read ro",
                "ignored fields of targets: LUS does not read allow, deny"
            ]
        );
    }
}
