//! Parsing of API requests: method, path segments, and query and form fields.

use std::collections::BTreeSet;
use std::str::FromStr;

use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

use crate::cli::error::{Failure, Result};

/// The HTTP methods that the API uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    Get,
    Put,
    Delete,
}

impl Method {
    /// Converts a hyper method. Returns `None` for methods that the API does not use.
    pub(super) fn from_http(method: &hyper::Method) -> Option<Self> {
        match *method {
            hyper::Method::GET => Some(Self::Get),
            hyper::Method::PUT => Some(Self::Put),
            hyper::Method::DELETE => Some(Self::Delete),
            _ => None,
        }
    }

    /// The method name as it appears in a request line.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Put => "PUT",
            Self::Delete => "DELETE",
        }
    }
}

/// Splits a path into percent-decoded segments.
///
/// # Errors
/// EINVAL if a segment is not valid UTF-8.
pub(super) fn parts(path: &str) -> Result<Vec<String>> {
    let trimmed = path.strip_suffix('/').unwrap_or(path).trim_start_matches('/');
    let decode = |part| percent_decode_str(part).decode_utf8().map(|text| text.into_owned());
    trimmed
        .split('/')
        .map(decode)
        .collect::<std::result::Result<_, _>>()
        .map_err(|_| Failure::invalid("the path is not UTF-8"))
}

/// The fields of a request's query string and form body.
#[derive(Debug, Clone, Default)]
pub(super) struct Fields {
    pairs: Vec<(String, String)>,
    /// Whether Cinder's driver sent the request.
    pub(super) is_from_cinder: bool,
}

impl Fields {
    /// Parses the query string and the form body. Query fields take precedence.
    pub(super) fn new(query: &str, form: &[u8]) -> Self {
        let pairs = |raw| form_urlencoded::parse(raw).into_owned();
        Self { pairs: pairs(query.as_bytes()).chain(pairs(form)).collect(), is_from_cinder: false }
    }

    /// Gives a field the value that applies if the request has none.
    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        self.pairs.push((name.to_owned(), value.to_owned()));
    }

    /// The value of a field, or `None` if the field is missing.
    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.pairs.iter().find(|(field, _)| field == name).map(|(_, value)| value.as_str())
    }

    /// The value of a field, or `None` if the field is missing or empty.
    pub(super) fn non_empty(&self, name: &str) -> Option<&str> {
        self.text(name).filter(|value| !value.is_empty())
    }

    /// Parses a required field.
    ///
    /// # Errors
    /// EINVAL if the field is missing or invalid.
    pub(super) fn required<T: FromStr<Err: std::fmt::Display>>(&self, name: &str) -> Result<T> {
        self.optional(name)?.ok_or_else(|| Failure::invalid(format!("the field '{name}' is missing")))
    }

    /// Parses an optional field.
    ///
    /// # Errors
    /// EINVAL if the value is invalid.
    pub(super) fn optional<T: FromStr<Err: std::fmt::Display>>(&self, name: &str) -> Result<Option<T>> {
        let read =
            |text: &str| text.parse().map_err(|why| Failure::invalid(format!("the field '{name}': {why}")));
        self.non_empty(name).map(read).transpose()
    }

    /// Parses a comma-separated field. Drops duplicates and preserves the order.
    ///
    /// # Errors
    /// EINVAL if a value is invalid.
    pub(super) fn list<T>(&self, name: &str) -> Result<Vec<T>>
    where
        T: FromStr<Err: std::fmt::Display> + Ord + Clone,
    {
        let read = |text: &str| {
            text.trim().parse().map_err(|why| Failure::invalid(format!("the field '{name}': {why}")))
        };
        let texts = self.non_empty(name).into_iter().flat_map(|text| text.split(','));
        let mut values: Vec<T> = texts.map(read).collect::<Result<_>>()?;
        let mut seen = BTreeSet::new();
        values.retain(|value| seen.insert(value.clone()));
        Ok(values)
    }

    /// Parses a boolean field. Ignores case, because Python clients send `True` and `False`.
    ///
    /// # Errors
    /// EINVAL for anything else.
    pub(super) fn flag(&self, name: &str) -> Result<Option<bool>> {
        match self.non_empty(name) {
            None => Ok(None),
            Some(text) if text.eq_ignore_ascii_case("true") => Ok(Some(true)),
            Some(text) if text.eq_ignore_ascii_case("false") => Ok(Some(false)),
            Some(_) => Err(Failure::invalid(format!("the field '{name}' must be true or false"))),
        }
    }

    /// Rejects a non-empty `controls` field. Controls tune ceph-iscsi's kernel target; LUS has no equivalent, and
    /// `api/settings` lists none.
    ///
    /// # Errors
    /// EINVAL for invalid JSON or for any control.
    pub(super) fn reject_controls(&self) -> Result<()> {
        let Some(text) = self.non_empty("controls") else { return Ok(()) };
        let controls: Map<String, Value> = serde_json::from_str(text).map_err(|error| {
            Failure::invalid(format!("the field 'controls' is not a JSON object: {error}"))
        })?;
        match controls.keys().next() {
            Some(name) => Err(Failure::invalid(format!("LUS has no setting '{name}'"))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use lus_map::{Iqn, Lun};

    use super::*;

    #[test]
    fn paths_are_split_and_percent_decoded() {
        let of = |path| parts(path).unwrap();
        assert_eq!(
            of("/api/target/iqn.2026-11.com.example:store"),
            ["api", "target", "iqn.2026-11.com.example:store"]
        );
        assert_eq!(of("/api/disk/rbd/a%20b+c%2Fd/"), ["api", "disk", "rbd", "a b+c/d"]);
        assert!(parts("/api/%ff").is_err());
    }

    #[test]
    fn query_and_form_fields_are_parsed_and_validated() {
        let fields = Fields::new(
            "decrypt_passwords=True",
            b"disk=rbd%2Fweb1&lun_id=3&empty=&hosts=iqn.2026-11.a:c,iqn.2026-11.a:b,IQN.2026-11.a:c&bad=x",
        );
        assert_eq!(fields.flag("decrypt_passwords").unwrap(), Some(true));
        assert_eq!(
            (fields.text("disk"), fields.text("empty"), fields.non_empty("empty")),
            (Some("rbd/web1"), Some(""), None)
        );
        assert_eq!(fields.optional::<Lun>("lun_id").unwrap(), Lun::new(3));
        let hosts = fields.list::<Iqn>("hosts").unwrap();
        assert_eq!(hosts.iter().map(Iqn::as_str).collect::<Vec<_>>(), ["iqn.2026-11.a:c", "iqn.2026-11.a:b"]);
        assert!(fields.list::<Iqn>("none").unwrap().is_empty());
        for (message, part) in [
            (fields.required::<Lun>("none").unwrap_err().message, "'none' is missing"),
            (fields.required::<Lun>("bad").unwrap_err().message, "'bad': "),
            (fields.flag("bad").unwrap_err().message, "must be true or false"),
        ] {
            assert!(message.contains(part), "{message}");
        }
    }

    #[test]
    fn request_with_tuning_settings_or_invalid_json_in_its_controls_field_is_rejected() {
        let controls = |text: &str| {
            Fields { pairs: vec![("controls".into(), text.into())], is_from_cinder: false }.reject_controls()
        };
        assert!(
            controls("").is_ok() && controls("{}").is_ok() && Fields::default().reject_controls().is_ok()
        );
        assert!(controls("{").unwrap_err().message.contains("not a JSON object"));
        assert!(controls("[]").is_err());
        assert!(controls(r#"{"cmdsn_depth": 8}"#).unwrap_err().message.contains("'cmdsn_depth'"));
    }
}
