//! Classifies the errors of the map's store.

use lus_map::{Code, caps};
use lus_map_store::StoreError;

/// Returns the health code and text for a map error, or `None` if the error is transient. `name` is the daemon's cephx
/// user.
pub fn health_check_for(error: &StoreError, name: &str, pool: &str) -> Option<(Code, String)> {
    match error {
        StoreError::Ceph(error) if error.is_permission_denied() => {
            let command = caps::auth_command(name, pool, &[]);
            Some((
                Code::DaemonCaps,
                format!("the daemon's caps do not let it use pool '{pool}'; run: {command}"),
            ))
        }
        _ if is_map_lost(error) => Some((Code::MapLost, error.to_string())),
        StoreError::Load(_) | StoreError::Apply(_) | StoreError::OtherCluster { .. } => {
            Some((Code::MapRefused, error.to_string()))
        }
        _ => None,
    }
}

/// Whether `error` says that the map is gone or was replaced.
pub(super) fn is_map_lost(error: &StoreError) -> bool {
    matches!(error, StoreError::NoMap | StoreError::Lost { .. } | StoreError::Replaced { .. })
}
