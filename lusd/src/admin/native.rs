//! The responses to `native status` and `native prove`.

use std::time::Duration;

use lusd_native::{Proof, Service};
use nix::errno::Errno;
use serde_json::{Map, Value, json};

use super::command::CommandError;
use crate::config::options::NATIVE_READS;

/// Time limit of `native prove`. It allows for a proof that is already running, and for two releases.
const PROVE_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) async fn prove(service: &Service) -> Result<Value, CommandError> {
    if !service.is_enabled() {
        return Err(CommandError::new(Errno::EPERM, "native reads are off: set lus_native_io to reads"));
    }
    match tokio::time::timeout(PROVE_TIMEOUT, service.prove()).await {
        Err(_) => Err(CommandError::new(Errno::ETIMEDOUT, "the proof has not finished: see 'native status'")),
        Ok(proofs) if proofs.is_empty() => Err(CommandError::new(
            Errno::EAGAIN,
            "the proof needs an object to read: let a host read written data of a disk that this daemon owns",
        )),
        Ok(proofs) => Ok(describe(&proofs)),
    }
}

fn describe(proofs: &[Proof]) -> Value {
    let describe = |Proof { version, features, result, detail }: &Proof| json!({"osd_version": version, "osd_features": format!("{features:#018x}"), "result": result, "detail": detail});
    proofs.iter().map(describe).collect()
}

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
        "fence_proofs": describe(&status.proofs),
    })
}
