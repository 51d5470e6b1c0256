//! The schema of each kind of scalar. The parser reads a scalar as text whatever its type in YAML, so a number may be
//! quoted, and a name such as `1` or `no` need not be.

use lus_map::size::UNITS;
use lus_map::{ISCSI_NAME_BYTES_MAX, Interval};
use serde_json::{Value, json};

use super::pattern::{any_case, any_of, range};
use crate::keys::Scalar;

const CONTROL: &str = r"\x00-\x1f\x7f-\x9f";
const HEX: &str = "[0-9A-Fa-f]";
const WORD: &str = "[A-Za-z0-9_.-]";
/// Rust's parser of numbers accepts a plus sign, and zeros after it.
const SIGN: &str = r"(\+0*)?";
/// The upper limit of a size is stated only for the units in which it is below this. It has too many digits otherwise.
const SIZE_COUNT_MAX: u64 = 100_000_000;

/// Returns the name and the schema of `scalar`.
pub(super) fn schema(scalar: Scalar) -> (String, Value) {
    let (name, schema) = match scalar {
        Scalar::Text => ("text", json!({"type": ["string", "number", "boolean"]})),
        Scalar::Printable(max) => return (format!("printable_{max}"), loose(&format!("[ -~]{{1,{max}}}"))),
        Scalar::Boolean => ("boolean", json!({"anyOf": [boolean(true), boolean(false)]})),
        Scalar::Number(min, max) => {
            let name =
                max.map_or_else(|| format!("number_from_{min}"), |max| format!("number_{min}_to_{max}"));
            return (name, number(min, max, ""));
        }
        Scalar::Seconds(max) => ("seconds", number(0, Some(max), "s?")),
        Scalar::Size(min) => return (format!("size_from_{min}"), text(&size(|unit| counts_from(min, unit)))),
        Scalar::ObjectSize => ("object_size", text(&one_of_sizes(&powers_of_two(12, 25)))),
        Scalar::BlockSize => ("block_size", block_size(&[512, 4096])),
        Scalar::PhysicalBlockSize => ("physical_block_size", block_size(&powers_of_two(9, 16))),
        Scalar::Interval => ("interval", text(&interval())),
        Scalar::Iqn => ("iqn", iqn()),
        Scalar::DiskName => ("disk_name", text(&format!("{}{WORD}{{1,64}}|{}", volatile_prefix(), image()))),
        Scalar::ImageName => ("image_name", text(&image())),
        Scalar::GroupName => ("group_name", loose(&format!("[A-Za-z0-9_]{WORD}{{0,63}}"))),
        Scalar::Daemon => ("daemon", loose(&format!(r"(lus\.)?[A-Za-z0-9]{WORD}{{0,63}}"))),
        Scalar::Location => ("location", text(&format!(r"\s*{WORD}+\s*[=:]\s*{WORD}+\s*"))),
        Scalar::Network => ("network", text(&network())),
        Scalar::PortalAddress => ("portal_address", text(&portal_address())),
        Scalar::Uuid => ("uuid", loose(&uuid())),
        Scalar::ImageId => ("image_id", loose(&format!("[^@]*(@{})?", uuid()))),
        Scalar::Wwn => ("wwn", loose(&wwn())),
        Scalar::ChapName => ("chap_name", loose(&format!("[^{CONTROL}]{{1,255}}"))),
    };
    (name.to_owned(), schema)
}

pub(super) fn none() -> Value {
    json!({"anyOf": [{"const": "none"}, text(&any_case("none"))]})
}

pub(super) fn boolean(value: bool) -> Value {
    let words = if value { ["true", "yes", "on"] } else { ["false", "no", "off"] };
    json!({"anyOf": [{"const": value}, text(&any_of(words.map(any_case)))]})
}

/// A whole number. As text, it may end with the pattern `suffix`.
pub(super) fn number(min: u64, max: Option<u64>, suffix: &str) -> Value {
    let mut schema = text(&format!("{SIGN}{}{suffix}", range(min, max)));
    schema["type"] = json!(["integer", "string"]);
    schema["minimum"] = json!(min);
    if let Some(max) = max {
        schema["maximum"] = json!(max);
    }
    schema
}

/// A string that matches `pattern` as a whole.
pub(super) fn text(pattern: &str) -> Value {
    json!({"type": "string", "pattern": format!("^({pattern})$")})
}

/// Like [`text`], for values that a YAML reader can take for a number or a boolean.
fn loose(pattern: &str) -> Value {
    let mut schema = text(pattern);
    schema["type"] = json!(["string", "number", "boolean"]);
    schema
}

/// A size, given the pattern of the valid counts for the bytes of each unit.
fn size(counts: impl Fn(u64) -> Option<String>) -> String {
    let units = UNITS.chars().enumerate().filter_map(|(power, letter)| {
        let suffix = if power == 0 { "" } else { "[Ii]?[Bb]?" };
        Some(format!(r"{}\s*{}{suffix}", counts(1 << (10 * power))?, any_case(&letter.to_string())))
    });
    format!(r"\s*0*{}\s*", any_of(units))
}

fn counts_from(min_bytes: u64, unit: u64) -> Option<String> {
    let max = i64::MAX.unsigned_abs() / unit;
    Some(range(min_bytes.div_ceil(unit), Some(max).filter(|max| *max < SIZE_COUNT_MAX)))
}

fn one_of_sizes(sizes: &[u64]) -> String {
    size(|unit| {
        let counts =
            sizes.iter().filter(|size| size.is_multiple_of(unit)).map(|size| (size / unit).to_string());
        Some(Vec::from_iter(counts)).filter(|counts| !counts.is_empty()).map(any_of)
    })
}

fn powers_of_two(first: u32, last: u32) -> Vec<u64> {
    (first..=last).map(|power| 1 << power).collect()
}

fn block_size(sizes: &[u64]) -> Value {
    let plain = any_of(sizes.iter().map(u64::to_string));
    json!({"anyOf": [{"enum": sizes}, text(&format!("{SIGN}{plain}|{}", one_of_sizes(sizes)))]})
}

fn interval() -> String {
    let units = Interval::UNITS.iter().flat_map(|(seconds, names)| {
        let min = Interval::MIN.seconds().div_ceil(*seconds);
        let counts = range(min.into(), Some((Interval::MAX.seconds() / seconds).into()));
        // A capital M could mean months. A unit of several letters alone stands for one of it.
        let spelled = |name: &&str| if *name == "m" { "m".to_owned() } else { any_case(name) };
        let alone = (min == 1).then(|| any_of(names.iter().filter(|name| name.len() > 1).map(spelled)));
        [format!(r"0*{counts}\s*{}", any_of(names.iter().map(spelled)))].into_iter().chain(alone)
    });
    format!(r"\s*{}\s*", any_of(units))
}

fn iqn() -> Value {
    let [iqn, eui, naa] = ["iqn", "eui", "naa"].map(any_case);
    let forms = format!(r"(nqn|{iqn})\.[^ /,{CONTROL}]+|{eui}\.{HEX}{{16}}|{naa}\.({HEX}{{16}}){{1,2}}");
    // Normalization can turn other characters into any of these forms.
    let mut schema = text(&format!(r"{forms}|[^ /,]*[^\x00-\x7f][^ /,]*"));
    schema["maxLength"] = json!(ISCSI_NAME_BYTES_MAX);
    schema
}

pub(super) fn volatile_prefix() -> String {
    format!("{}:", any_of(["ram", "null"].map(any_case)))
}

fn image() -> String {
    let part = format!("[^/@{CONTROL}]{{1,255}}");
    format!("(?!{}){part}(/{part}){{1,2}}", volatile_prefix())
}

fn ipv4() -> String {
    let byte = range(0, Some(255));
    format!(r"{byte}(\.{byte}){{3}}")
}

/// The characters of an IPv6 address, with `::` or enough groups.
fn ipv6() -> String {
    format!("(({HEX}{{1,4}}:){{6}}|[0-9A-Fa-f:]*::)[0-9A-Fa-f:.]*")
}

fn network() -> String {
    let prefix = |bits| format!(r"(/\+?0*{})?", range(0, Some(bits)));
    format!(r"\s*({}{}|{}{})\s*", ipv4(), prefix(32), ipv6(), prefix(128))
}

fn portal_address() -> String {
    let with_prefix =
        |address: String, bits: u64| format!(r"\[?{address}\]?/\+?0*{}", range(1, Some(bits - 1)));
    let unicast = format!(r"(?!127\.|169\.254\.|{}\.){}", range(224, Some(239)), ipv4());
    format!(r"\s*({}|{})\s*", with_prefix(unicast, 32), with_prefix(ipv6(), 128))
}

fn uuid() -> String {
    let hyphenated = format!("{HEX}{{8}}(-{HEX}{{4}}){{3}}-{HEX}{{12}}");
    format!(r"({HEX}{{32}}|(urn:uuid:)?{hyphenated}|\{{{hyphenated}\}})")
}

fn wwn() -> String {
    let digit = format!("([:-]*{HEX})");
    format!(r"(0[Xx]|{}\.)?[:-]*([235]{digit}{{15}}|6{digit}{{31}})[:-]*", any_case("naa"))
}
