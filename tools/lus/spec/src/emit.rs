//! Writes a JSON value as block-style YAML that YAML 1.1 and 1.2 readers understand alike.

use std::fmt::Write;

use serde_json::Value;

/// Words that some YAML readers take for a boolean or for null.
const RESERVED: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

/// Formats `value`, which must be an object, as a YAML document.
pub fn to_yaml(value: &Value) -> String {
    let mut text = String::new();
    block(&mut text, value, 0);
    text
}

/// Writes `value`. The caller has written the indentation of its first line.
fn block(text: &mut String, value: &Value, indent: usize) {
    let margin = |index: usize| " ".repeat(if index == 0 { 0 } else { indent });
    match value {
        Value::Object(entries) => {
            for (index, (key, value)) in entries.iter().enumerate() {
                let gap = if indent == 0 && index > 0 { "\n" } else { "" };
                let _ = write!(text, "{gap}{}{key}:", margin(index));
                match value.is_object() || value.is_array() {
                    true => *text += &format!("\n{}", " ".repeat(indent + 2)),
                    false => text.push(' '),
                }
                block(text, value, indent + 2);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                let _ = write!(text, "{}- ", margin(index));
                block(text, item, indent + 2);
            }
        }
        Value::String(string) => *text += &format!("{}\n", scalar(string)),
        other => *text += &format!("{other}\n"),
    }
}

fn scalar(text: &str) -> String {
    let is_word = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/:=".contains(&byte));
    let is_name = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && !RESERVED.iter().any(|word| text.eq_ignore_ascii_case(word));
    // Sizes, intervals and networks begin with a digit, but cannot be read as a number or a date.
    let has_unit = text.strip_suffix(['B', 'K', 'M', 'G', 'T', 'P', 's', 'm', 'h', 'd', 'w']);
    let is_quantity = has_unit.is_some_and(|digits| digits.parse::<u64>().is_ok());
    let is_network = text.contains('/') && text.starts_with(|first: char| first.is_ascii_digit());
    if is_word && !text.ends_with(':') && (is_name || is_quantity || is_network) {
        return text.to_owned();
    }
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        c if c.is_ascii_graphic() || c == ' ' || c.is_alphanumeric() => c.to_string(),
        c => format!("\\U{:08x}", u32::from(c)),
    });
    format!("\"{}\"", escaped.collect::<String>())
}
