//! The `io` part of `lus status`: the sum of the rates that the daemons publish in Ceph's service map.

use lus_map::health::code::{IO_KEY, IoRates};
use serde_json::Value;

use crate::cli::size::Size;
use crate::cluster::daemon_reports::daemons_of;

/// Adds up the rates of the daemons `up` in `ceph service status`. Returns `None` if none of them has published any.
pub(super) fn rates(services: &Value, up: &[String]) -> Option<IoRates> {
    let published = daemons_of(services).filter(|(id, _)| up.iter().any(|up| up == id));
    let rates =
        published.filter_map(|(_, entry)| serde_json::from_str(entry["status"][IO_KEY].as_str()?).ok());
    rates.reduce(|sum: IoRates, more| IoRates {
        read_bytes_sec: sum.read_bytes_sec.saturating_add(more.read_bytes_sec),
        write_bytes_sec: sum.write_bytes_sec.saturating_add(more.write_bytes_sec),
        read_op_per_sec: sum.read_op_per_sec.saturating_add(more.read_op_per_sec),
        write_op_per_sec: sum.write_op_per_sec.saturating_add(more.write_op_per_sec),
    })
}

/// Formats the section as `ceph -s` does, which omits it while there is no I/O.
pub(super) fn section(rates: Option<IoRates>) -> String {
    let Some(rates) = rates.filter(|rates| *rates != IoRates::default()) else { return String::new() };
    format!(
        "\n  io:\n    hosts:   {}/s rd, {}/s wr, {} op/s rd, {} op/s wr\n",
        Size(rates.read_bytes_sec),
        Size(rates.write_bytes_sec),
        rates.read_op_per_sec,
        rates.write_op_per_sec
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn io_is_summed_over_the_daemons_that_are_up() {
        let io =
            r#"{"read_bytes_sec":1048576,"write_bytes_sec":2048,"read_op_per_sec":256,"write_op_per_sec":1}"#;
        let entry = json!({"status": {"io": io}});
        let services = json!({"lus": {"a": entry, "b": entry, "down": entry, "old": {"status": {}}}});
        let sum = rates(&services, &["a", "b", "old"].map(str::to_owned));
        assert_eq!(section(sum), "\n  io:\n    hosts:   2 MiB/s rd, 4 KiB/s wr, 512 op/s rd, 2 op/s wr\n");
        assert_eq!(rates(&services, &["old".to_owned()]), None);
        assert_eq!(section(Some(IoRates::default())), "");
    }
}
