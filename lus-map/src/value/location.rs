//! Locations: buckets of Ceph's CRUSH hierarchy, such as `datacenter=east`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::Serialize;

use crate::value::id::InvalidName;

/// Maximum length of a location in bytes. It leaves room for a fully qualified host name.
const LOCATION_BYTES_MAX: usize = 320;
/// Maximum number of locations of one daemon. Ceph's default hierarchy has 11 levels above the OSD.
pub(crate) const DAEMON_LOCATIONS_MAX: usize = 32;

/// A CRUSH bucket type and a bucket name. Both are case-sensitive, as in Ceph.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Location(Box<str>);

impl Location {
    /// Parses the option `crush_location`. Returns the valid entries, and the error of the first other one.
    ///
    /// Ceph separates entries by spaces, commas or semicolons. The forms that people copy from elsewhere are accepted
    /// too: the `TYPE:NAME|TYPE:NAME` of `rbd map`, the braces of `ceph mon dump`, quotes, and spaces around `=`.
    pub fn parse_list(text: &str) -> (BTreeSet<Self>, Option<InvalidName>) {
        let text = text.replace(['"', '\'', '{', '}', '[', ']'], " ");
        let text = text.split(['=', ':']).map(str::trim).collect::<Vec<_>>().join("=");
        let (mut valid, mut error) = (BTreeSet::new(), None);
        for word in text.split([',', ';', '|']).flat_map(str::split_whitespace) {
            let parsed = match valid.len() < DAEMON_LOCATIONS_MAX {
                true => word.parse::<Self>(),
                false => Err(InvalidName::new("location", word, "the list is too long")),
            };
            match parsed {
                Ok(location) => valid.extend([location]),
                Err(invalid) => error = error.or(Some(invalid)),
            }
        }
        (valid, error)
    }

    /// Formats `locations` with commas between them.
    pub fn join<'a>(locations: impl IntoIterator<Item = &'a Self>) -> String {
        locations.into_iter().map(|location| &*location.0).collect::<Vec<_>>().join(",")
    }
}

impl FromStr for Location {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let is_name = |part: &str| {
            !part.is_empty()
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let why = match text.split_once(['=', ':']).map(|(kind, name)| (kind.trim(), name.trim())) {
            _ if text.len() > LOCATION_BYTES_MAX => "it is too long",
            Some((kind, name)) if is_name(kind) && is_name(name) => {
                return Ok(Self(format!("{kind}={name}").into()));
            }
            _ => "expected one TYPE=NAME of letters, digits, '-', '_' and '.', such as datacenter=east",
        };
        Err(InvalidName::new("location", text, why))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> (String, bool) {
        let (valid, error) = Location::parse_list(text);
        (Location::join(&valid), error.is_some())
    }

    #[test]
    fn crush_location_is_accepted_in_its_common_spellings() {
        for text in [
            "datacenter=DC-1 host=gw1.example",
            " host=gw1.example,\tdatacenter=DC-1;datacenter=DC-1\r\n",
            "\"datacenter = DC-1 host= gw1.example\"",
            "datacenter:DC-1|host:gw1.example",
            "{datacenter=DC-1,host=gw1.example}",
            r#"{"datacenter": "DC-1", "host": "gw1.example"}"#,
        ] {
            assert_eq!(parsed(text), ("datacenter=DC-1,host=gw1.example".to_owned(), false), "{text}");
        }
        assert_eq!(parsed(" "), (String::new(), false));
    }

    #[test]
    fn invalid_entry_is_reported_and_the_others_count() {
        for bad in ["east", "rack=", "=r1", "a=b=c", "room=k\u{f6}ln", &format!("a={}", "x".repeat(400))] {
            assert_eq!(parsed(&format!("{bad},zone=z")), ("zone=z".to_owned(), true), "{bad}");
        }
        let (valid, error) = Location::parse_list(&(0..99).map(|n| format!("a={n} ")).collect::<String>());
        assert_eq!((valid.len(), error.is_some()), (DAEMON_LOCATIONS_MAX, true));
        assert!("root=default datacenter=east".parse::<Location>().is_err());
    }
}
