//! Reading the OSD blocklist.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use crate::{Cluster, Error, Result};

/// Maximum size in bytes of an `osd blocklist ls` reply: about 100,000 entries.
const REPLY_MAX_BYTES: usize = 16 << 20;

/// A blocklist entry that expires later than this is treated as permanent, that is, as added by LUS to fence a client.
/// Other Ceph clients blocklist for only an hour.
pub const PERMANENT_FENCE_MIN: Duration = Duration::from_secs(180 * 86_400);

/// An entry of the OSD blocklist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlocklistEntry {
    /// The client address, as RADOS formats it.
    pub addr: String,
    /// The time at which the entry expires.
    pub until: Timestamp,
}

impl BlocklistEntry {
    /// Returns true if the entry expires so far in the future that LUS must have added it, to fence the client
    /// permanently.
    pub fn is_permanent(&self) -> bool {
        self.until > Timestamp::now() + PERMANENT_FENCE_MIN
    }
}

impl Cluster {
    /// Lists the blocklisted clients. Address ranges are skipped.
    ///
    /// # Errors
    /// As [`Cluster::mon_command`]; [`Error::Malformed`] if the reply cannot be parsed.
    pub async fn blocklist(&self) -> Result<Vec<BlocklistEntry>> {
        let (json, _) = self.mon_command(r#"{"prefix":"osd blocklist ls","format":"json"}"#).await?;
        parse_blocklist(&json)
            .ok_or_else(|| Error::Malformed { object: "osd blocklist ls".into(), what: "answer" })
    }
}

fn parse_blocklist(json: &[u8]) -> Option<Vec<BlocklistEntry>> {
    if json.len() > REPLY_MAX_BYTES {
        return None;
    }
    let mut blocked = Vec::new();
    // Up to Ceph 20, the entries and the address ranges are two arrays in a row. Ceph 21 puts both into one object.
    for value in serde_json::Deserializer::from_slice(json).into_iter::<Value>() {
        let value = value.ok()?;
        for entry in value.get("blocklist").unwrap_or(&value).as_array()? {
            let Some(addr) = entry["addr"].as_str() else { continue };
            // For example 2026-11-21T03:07:10.079378+0000. The offset has no colon.
            let until = jiff::fmt::strtime::parse("%Y-%m-%dT%H:%M:%S%.f%z", entry["until"].as_str()?);
            blocked.push(BlocklistEntry { addr: addr.to_owned(), until: until.ok()?.to_timestamp().ok()? });
        }
    }
    Some(blocked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocklist_json_yields_addresses_with_expiry_times_unless_malformed_or_oversized() {
        let json = br#"[{"addr":"127.0.0.1:0/1","until":"2026-11-21T03:07:10.079378+0000"},
            {"addr":"127.0.0.1:0/2","until":"2036-11-21T03:07:10.079378+0200"}][{"range":"10.0.0.0/8","until":""}]"#;
        let entry =
            |addr: &str, until: &str| BlocklistEntry { addr: addr.into(), until: until.parse().unwrap() };
        let both = vec![
            entry("127.0.0.1:0/1", "2026-11-21T03:07:10.079378Z"),
            entry("127.0.0.1:0/2", "2036-11-21T01:07:10.079378Z"),
        ];
        assert_eq!(parse_blocklist(json), Some(both));
        assert_eq!(parse_blocklist(b"[]"), Some(vec![]));
        let until = |from_now| BlocklistEntry { addr: String::new(), until: Timestamp::now() + from_now };
        assert!(
            until(PERMANENT_FENCE_MIN * 2).is_permanent() && !until(Duration::from_secs(3600)).is_permanent()
        );
        for bad in [&b"{}"[..], b"x", br#"[{"addr":"a","until":"soon"}]"#, br#"[{"addr":"a"}]"#] {
            assert_eq!(parse_blocklist(bad), None);
        }
        assert_eq!(parse_blocklist(&vec![b' '; REPLY_MAX_BYTES + 1]), None, "an oversized reply");
    }

    #[test]
    fn blocklist_object_of_ceph_21_has_the_same_entries_as_the_array() {
        let array = r#"[{"addr":"127.0.0.1:0/1","until":"2036-11-21T03:07:10.079378+0000"}]"#;
        let object = format!(r#"{{"blocklist":{array},"range_blocklist":[{{"range":"10.0.0.0/8"}}]}}"#);
        assert_eq!(parse_blocklist(object.as_bytes()).unwrap(), parse_blocklist(array.as_bytes()).unwrap());
        assert_eq!(parse_blocklist(br#"{"range_blocklist":[]}"#), None);
    }
}
