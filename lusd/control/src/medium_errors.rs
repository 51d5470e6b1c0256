//! Health check for LUs that return medium or hardware errors to initiators. A failed write is a hardware error.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use lus_map::{Code, HealthSubject, LuId};
use lusd_block::lu::Unit;
use lusd_common::health::HealthChecks;
use lusd_scsi::{AccessState, Operation, SenseKey};

/// The health check clears after this long without a new medium error.
const CLEAR_AFTER: Duration = Duration::from_secs(300);

/// Remembers, from one scan to the next, the LUs that have returned medium errors or were left partly erased by an
/// interrupted SANITIZE or FORMAT UNIT.
#[derive(Debug, Default)]
pub struct MediumErrorMonitor(HashMap<LuId, LastScan>);

#[derive(Debug, Default)]
struct LastScan {
    errors: u64,
    half_erased: bool,
}

impl MediumErrorMonitor {
    /// Raises the health check for LUs with new medium errors, and keeps it raised for LUs that are partly erased.
    pub fn scan<'a>(
        &mut self,
        units: impl IntoIterator<Item = (&'a LuId, &'a Arc<Unit>)>,
        health_checks: &HealthChecks,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for (id, unit) in units {
            let errors =
                unit.errors.count(SenseKey::MediumError) + unit.errors.count(SenseKey::HardwareError);
            let half_erased = is_half_erased(unit);
            let seen = before.remove(id).unwrap_or_default();
            if half_erased {
                let why = "an erasure started by a host was interrupted; remove any snapshot that rbd has taken since it began, \
                           and repeat it with sg_sanitize or sg_format";
                health_checks.raise(Code::LuErrors, HealthSubject::Lu(*id), why);
            } else if seen.half_erased {
                // The LU is no longer partly erased. Ignore medium errors since the last scan: the interrupted erase
                // caused them.
                health_checks.clear(Code::LuErrors, &HealthSubject::Lu(*id));
            } else if errors > seen.errors {
                let why = "RADOS cannot read or write some of its data: ceph health detail";
                health_checks.raise_for(CLEAR_AFTER, Code::LuErrors, HealthSubject::Lu(*id), why);
            }
            // Track only affected LUs, which are rare.
            if errors > 0 || half_erased {
                self.0.insert(*id, LastScan { errors, half_erased });
            }
        }
        for (gone, _) in before.into_iter().filter(|(_, seen)| seen.half_erased) {
            health_checks.clear(Code::LuErrors, &HealthSubject::Lu(gone));
        }
    }
}

/// Returns whether the LU fails commands because a SANITIZE or FORMAT UNIT was interrupted. Only the daemon that serves
/// the LU knows this.
fn is_half_erased(unit: &Unit) -> bool {
    let failed = matches!(unit.scsi.operation(), Operation::SanitizeFailed { .. } | Operation::FormatFailed);
    failed && unit.scsi.access() == AccessState::Serving
}

#[cfg(test)]
mod tests {
    use lusd_scsi::{Identity, LogicalUnit, LogicalUnitConfig};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn health_check_expires_after_a_medium_error_but_lasts_while_the_lu_is_in_format_failed_state() {
        let id = LuId(uuid::Uuid::from_u128(1));
        let config = LogicalUnitConfig::new(Identity::new([1; 16]), 1 << 30);
        let scsi = LogicalUnit::new(config, AccessState::Serving).unwrap();
        let units = HashMap::from([(id, Unit::new(id, "rbd/a".to_owned(), scsi, 1))]);
        let (mut monitor, health_checks) = (MediumErrorMonitor::default(), HealthChecks::default());
        let mut reported = || {
            monitor.scan(&units, &health_checks);
            health_checks.report().troubles.into_iter().map(|trouble| trouble.text).collect::<String>()
        };
        units[&id].errors.record(SenseKey::IllegalRequest);
        assert_eq!(reported(), "", "that is the host's fault");
        units[&id].errors.record(SenseKey::HardwareError);
        assert!(reported().starts_with("RADOS cannot read"), "{}", reported());
        tokio::time::advance(CLEAR_AFTER).await;
        assert_eq!(reported(), "");
        units[&id].scsi.set_operation(Operation::FormatFailed);
        assert!(reported().contains("sg_format"), "{}", reported());
        tokio::time::advance(CLEAR_AFTER).await;
        assert!(reported().contains("sg_format"), "it lasts as long as that state: {}", reported());
        units[&id].errors.record(SenseKey::MediumError);
        units[&id].scsi.set_operation(Operation::None);
        assert_eq!(reported(), "", "it was erased");
        units[&id].errors.record(SenseKey::MediumError);
        assert!(reported().starts_with("RADOS cannot read"), "{}", reported());
        units[&id].scsi.set_operation(Operation::SanitizeFailed { may_exit: true });
        assert!(reported().contains("sg_sanitize"), "{}", reported());
        units[&id].scsi.set_access(AccessState::Standby);
        assert_eq!(reported(), "", "another daemon serves it");
    }
}
