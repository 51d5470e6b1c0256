//! The response to `native status`.

use lusd_native::Service;
use serde_json::{Map, Value, json};

use crate::config::options::NATIVE_READS;

pub(super) fn status(service: &Service) -> Value {
    let status = service.status();
    let librbd = status.counts.librbd.iter().map(|(reason, count)| (reason.name().to_owned(), json!(count)));
    let pools =
        status.unsupported_pools.iter().map(|(pool, reason)| json!({"pool_id": pool, "reason": reason}));
    json!({
        "mode": if status.enabled { NATIVE_READS } else { "off" },
        "reads": {"native": status.counts.native, "librbd": librbd.collect::<Map<_, _>>()},
        "monitor": status.monitor,
        "monitor_error": status.monitor_error,
        "osdmap_epoch": status.osdmap_epoch,
        "tickets_received": status.tickets_received,
        "connections": status.counts.connections,
        "connections_max": status.connections_max,
        "last_osd_error": status.last_osd_error,
        "unsupported_pools": pools.collect::<Vec<_>>(),
    })
}
