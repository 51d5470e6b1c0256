//! Typed access to the keys of one YAML mapping, with errors that name the line.

use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;

use lus_map::size::{self, BadSize};

use crate::keys::Object;
use crate::yaml::{Entry, Node, Value};
use crate::{Error, Line, Result};

/// Words that people use for a key, which are too different to be found as a misspelling.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("name", &["iqn", "initiator", "image", "user", "username"]),
    ("disk", &["lu", "image", "name"]),
    ("disks", &["lus", "images", "members"]),
    ("hosts", &["initiators", "clients", "members"]),
    ("groups", &["host_groups"]),
    ("chap", &["auth"]),
    ("secret_file", &["password"]),
    ("location", &["crush_location", "site", "datacenter"]),
    ("every", &["interval"]),
];

/// A mapping whose keys are all known.
pub(crate) struct Fields {
    pub(crate) line: Line,
    what: &'static str,
    entries: Rc<[Entry]>,
}

/// The keys that restrict access, and so must have a value if they are present.
pub(crate) const PROTECTIONS: [&str; 6] = ["chap", "tls", "tls_key_file", "allow", "portals", "read_only"];

impl Fields {
    /// Checks the keys of `node`, which describes `what`. Keys that start with `x-` are ignored, so that they can hold
    /// anchors.
    pub(crate) fn new(node: &Node, what: &'static str, keys: &[&str]) -> Result<Self> {
        let Value::Map(entries) = &node.value else {
            return Err(Error::invalid(
                node.line,
                format!("expected the keys of {what}: {}", keys.join(", ")),
            ));
        };
        // An empty template variable or a commented-out line must not silently drop a protection.
        let is_empty_protection =
            |entry: &&Entry| PROTECTIONS.contains(&&*entry.key) && matches!(entry.value.value, Value::Null);
        if let Some(entry) = entries.iter().find(is_empty_protection) {
            return Err(Error::invalid(
                entry.line,
                format!("'{}' has no value; give one, or remove the key", entry.key),
            ));
        }
        match entries.iter().find(|entry| !keys.contains(&&*entry.key) && !entry.key.starts_with("x_")) {
            Some(entry) => Err(unknown_key(entry, what, keys)),
            None => Ok(Self { line: node.line, what, entries: entries.clone() }),
        }
    }

    /// Checks `node` against the table of keys.
    pub(crate) fn of(node: &Node, object: &Object) -> Result<Self> {
        let (what, keys) = (object.what, Vec::from_iter(object.keys.iter().map(|(key, ..)| *key)));
        if !object.has_short_form || !matches!(node.value, Value::Text(_)) {
            return Self::new(node, what, &keys);
        }
        let entry = Entry { key: keys[0].into(), line: node.line, value: node.clone() };
        Ok(Self { line: node.line, what, entries: Rc::new([entry]) })
    }

    /// The value of `key`. A key without a value counts as omitted.
    pub(crate) fn node(&self, key: &str) -> Option<&Node> {
        let found = self.entries.iter().find(|entry| &*entry.key == key).map(|entry| &entry.value);
        found.filter(|node| !matches!(node.value, Value::Null))
    }

    pub(crate) fn optional<T>(&self, key: &str, parse: impl Fn(&str) -> Parsed<T>) -> Result<Option<T>> {
        self.node(key).map(|node| scalar(node, key, parse)).transpose()
    }

    pub(crate) fn required<T>(&self, key: &str, parse: impl Fn(&str) -> Parsed<T>) -> Result<T> {
        let missing = || Error::invalid(self.line, format!("{} needs the key '{key}'", self.what));
        self.optional(key, parse)?.ok_or_else(missing)
    }

    /// Reads each item of the list under `key`. A single item needs no brackets.
    pub(crate) fn list<T>(&self, key: &str, item: impl Fn(&Node) -> Result<T>) -> Result<Vec<T>> {
        match self.node(key) {
            None => Ok(Vec::new()),
            Some(Node { value: Value::List(items), .. }) => items.iter().map(item).collect(),
            Some(single) => Ok(vec![item(single)?]),
        }
    }

    /// Whether the value of `key` is `None`, which Python and Jinja print for a missing value.
    pub(crate) fn is_template_none(&self, key: &str) -> bool {
        matches!(self.node(key), Some(Node { value: Value::Text(text), .. }) if &**text == "None")
    }

    /// Whether the value of `key` is the word `none`.
    pub(crate) fn is_none(&self, key: &str) -> bool {
        matches!(self.node(key), Some(Node { value: Value::Text(text), .. }) if text.eq_ignore_ascii_case("none"))
    }
}

fn unknown_key(entry: &Entry, what: &str, keys: &[&str]) -> Error {
    // A missing space after the colon joins the key and its value, which may be a secret.
    if let Some((key, _)) = entry.key.split_once([':', '=', ' ']).filter(|(key, _)| keys.contains(key)) {
        return Error::invalid(
            entry.line,
            format!("the key '{key}' needs a colon and a space before its value"),
        );
    }
    // An NVMe key ends with a colon, so YAML takes an unquoted one for the key of a mapping.
    if ["NVMeTLSkey_1:", "DHHC_1:"].iter().any(|prefix| entry.key.contains(*prefix)) {
        let why = "a spec holds no NVMe keys, so name a file with 'tls_key_file' or 'secret_file'";
        return Error::invalid(entry.line, why.to_owned());
    }
    let given: String = entry.key.chars().take(64).collect();
    let lower = given.to_lowercase();
    let synonym = SYNONYMS.iter().find(|(key, words)| keys.contains(key) && words.contains(&lower.as_str()));
    let nearest = keys.iter().map(|key| (strsim::damerau_levenshtein(&lower, key), *key)).min();
    let nearest = nearest.filter(|(distance, key)| *distance <= key.len().div_ceil(3)).map(|(_, key)| key);
    let hint = match synonym.map(|(key, _)| *key).or(nearest) {
        Some(key) => format!("did you mean '{key}'?"),
        None => format!("the keys are {}", keys.join(", ")),
    };
    Error::invalid(entry.line, format!("unknown key '{given}' in {what}; {hint}"))
}

/// A parsed scalar, or the reason why it is invalid.
pub(crate) type Parsed<T> = std::result::Result<T, String>;

pub(crate) fn scalar<T>(node: &Node, key: &str, parse: impl Fn(&str) -> Parsed<T>) -> Result<T> {
    let parsed = match &node.value {
        Value::Text(text) => parse(text),
        _ => Err("expected a single value".to_owned()),
    };
    parsed.map_err(|why| Error::invalid(node.line, format!("{key}: {why}")))
}

pub(crate) fn name<T: FromStr<Err: Display>>(text: &str) -> Parsed<T> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

/// Makes `parse` accept the word `none`.
pub(crate) fn or_none<T>(parse: impl Fn(&str) -> Parsed<T>) -> impl Fn(&str) -> Parsed<Option<T>> {
    move |text| if text.eq_ignore_ascii_case("none") { Ok(None) } else { parse(text).map(Some) }
}

pub(crate) fn boolean(text: &str) -> Parsed<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err(format!("expected true or false, not '{text}'")),
    }
}

pub(crate) fn number<T: TryFrom<u64>>(text: &str) -> Parsed<T> {
    if text.len() > 1 && text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("write '{text}' without leading zeros, which mean octal to some YAML readers"));
    }
    let number: u64 = text.parse().map_err(|_| format!("expected a whole number, not '{text}'"))?;
    T::try_from(number).map_err(|_| format!("{number} is too large"))
}

/// Parses a size. The unit is required: `rbd` reads a bare number as MiB, most programs that write JSON mean bytes, and
/// apply cannot shrink an image that was made too large.
pub(crate) fn bytes(text: &str) -> Parsed<u64> {
    match size::parse(text, 0) {
        Ok(bytes) if bytes > 0 && i64::try_from(bytes).is_ok() => Ok(bytes),
        Ok(1..) | Err(BadSize::Overflow) => Err(format!("'{text}' is too large")),
        _ => Err(format!(
            "expected a whole number above 0 with a unit, such as 4096B, 512M or 10G, not '{text}'"
        )),
    }
}
