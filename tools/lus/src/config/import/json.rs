//! Strict parsing of JSON written by other tools. Duplicate keys and truncated input are errors.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{DeserializeOwned, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::error::Category;

/// Maximum number of non-JSON lines, such as warnings, that are skipped before the JSON document.
const PREAMBLE_LINES_MAX: usize = 32;
/// Maximum number of values. A saveconfig.json of the maximum size has about half as many.
const VALUES_MAX: usize = 2_000_000;
/// Maximum number of objects and arrays: one for each LUN, LU and host that the map can hold.
const CONTAINERS_MAX: usize = 400_000;
/// Maximum length of a string in bytes. Notes repeat names, so a long one would multiply.
const STRING_BYTES_MAX: usize = 4096;

/// Extracts the JSON document from a tool's output. `gwcli export` prints warnings before the document, and a terminal
/// capture has prompts around it. Skipped lines are replaced with empty lines, so that parse errors have the right line
/// numbers.
///
/// # Errors
/// More JSON follows the document, as after `>>` to an existing file; the document exceeds a limit.
pub(super) fn document(text: &str) -> Result<String, String> {
    let mut start = 0;
    let mut skipped = None;
    for (number, line) in text.split_inclusive('\n').take(PREAMBLE_LINES_MAX + 1).enumerate() {
        // Look for the `{` that starts the document. It may be indented only on the first non-blank line: on a later
        // line, an indented brace starts a nested object.
        let content = if text[..start].trim().is_empty() { line.trim_start() } else { without_color(line) };
        if content.starts_with('{') {
            start += line.len() - content.len();
            skipped = Some(number);
            break;
        }
        if line.trim() == "[" {
            break;
        }
        start += line.len();
    }
    let Some(skipped) = skipped else { return check_limits(text).map(|()| text.to_owned()) };
    let mut json = &text[start..];
    let mut values = serde_json::Deserializer::from_str(json).into_iter::<IgnoredAny>();
    if let Some(Ok(_)) = values.next() {
        let (first, rest) = json.split_at(values.byte_offset());
        if rest.contains(['{', '}', '"']) {
            let line = skipped + first.lines().count();
            return Err(format!(
                "more JSON follows the end of the configuration in line {line}; export it into a new file"
            ));
        }
        json = first;
    }
    check_limits(json)?;
    Ok("\n".repeat(skipped) + json)
}

/// Bounds the memory that parsing `json` takes, in one pass that allocates nothing.
fn check_limits(json: &str) -> Result<(), String> {
    let (mut values, mut containers, mut string, mut is_escaped) = (0, 0, None, false);
    for (at, byte) in json.bytes().enumerate() {
        match (string, byte) {
            (Some(_), _) if is_escaped => is_escaped = false,
            (Some(_), b'\\') => is_escaped = true,
            (Some(start), b'"') if at - start > STRING_BYTES_MAX => {
                return Err(format!("the string at byte {start} is longer than {STRING_BYTES_MAX} bytes"));
            }
            (Some(_), b'"') => string = None,
            (None, b'"') => string = Some(at + 1),
            (None, b',') => values += 1,
            (None, b'{' | b'[') => containers += 1,
            _ => {}
        }
        if values > VALUES_MAX || containers > CONTAINERS_MAX {
            return Err(format!(
                "the file has more than {VALUES_MAX} values, or {CONTAINERS_MAX} objects and arrays"
            ));
        }
    }
    Ok(())
}

/// A string, number, boolean or null. Unlike a [`Value`], it never builds a tree, which can take 100 times the memory of
/// its text: an object or array is read as an empty one.
#[derive(Debug, Default)]
pub(super) struct Scalar(pub(super) Value);

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor).map(Self)
    }
}

struct ScalarVisitor;

impl<'de> Visitor<'de> for ScalarVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Value, A::Error> {
        IgnoredAny.visit_seq(seq).map(|_| Value::Array(Vec::new()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Value, A::Error> {
        IgnoredAny.visit_map(map).map(|_| Value::Object(serde_json::Map::new()))
    }
}

/// Strips leading ANSI color codes.
fn without_color(mut line: &str) -> &str {
    let is_parameter = |c: char| c.is_ascii_digit() || c == ';';
    while let Some(rest) =
        line.strip_prefix("\x1b[").and_then(|code| code.trim_start_matches(is_parameter).strip_prefix('m'))
    {
        line = rest;
    }
    line
}

/// Reads a JSON value as a number. Also accepts a numeric string, or a boolean as 0 or 1.
pub(super) fn as_number(value: &Value) -> Option<u64> {
    match value {
        Value::Bool(on) => Some(u64::from(*on)),
        Value::String(text) => text.trim().parse().ok(),
        value => value.as_u64(),
    }
}

/// Deserializes a number that may be written as a string or a boolean, using [`as_number`].
pub(super) fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let value = Scalar::deserialize(deserializer)?.0;
    as_number(&value)
        .ok_or_else(|| D::Error::custom(format_args!("expected a number of 0 or more, found {value}")))
}

/// Deserializes a boolean, which some versions of ceph-iscsi and targetcli write as 0 or 1. Null is false.
pub(super) fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    match Scalar::deserialize(deserializer)?.0 {
        Value::Null => Ok(false),
        value => match as_number(&value) {
            Some(number @ (0 | 1)) => Ok(number == 1),
            _ => Err(D::Error::custom(format_args!("expected true or false, found {value}"))),
        },
    }
}

/// Deserializes a string. Null is the empty string.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Deserializes a JSON object from `text`.
///
/// # Errors
/// A message with the problem and its position.
pub(super) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    if text.trim().is_empty() {
        return Err("the file is empty".to_owned());
    }
    if !text.trim_start().starts_with('{') {
        return Err("not a JSON object: it must begin with {".to_owned());
    }
    serde_json::from_str(text).map_err(|error| match error.classify() {
        Category::Eof => format!("the file is truncated: {error}"),
        Category::Syntax | Category::Io => format!("invalid JSON: {error}"),
        Category::Data => error.to_string(),
    })
}

/// The entries of a JSON object in file order. Deserialization rejects duplicate keys.
#[derive(Debug)]
pub(super) struct Entries<T>(pub(super) Vec<(String, T)>);

impl<T> Default for Entries<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Entries<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EntriesVisitor(PhantomData))
    }
}

struct EntriesVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for EntriesVisitor<T> {
    type Value = Entries<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        let mut names = std::collections::HashSet::new();
        while let Some((name, value)) = map.next_entry::<String, T>()? {
            if !names.insert(name.clone()) {
                return Err(A::Error::custom(format_args!("duplicate key '{name}'")));
            }
            entries.push((name, value));
        }
        Ok(Entries(entries))
    }
}
