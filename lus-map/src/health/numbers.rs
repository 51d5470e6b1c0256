//! Health checks for LUNs that hosts cannot see: numbers too high for Windows, and reused numbers without a scan.

use std::collections::HashSet;
use std::time::Duration;

use super::{Detail, HealthCheck, Subject};
use crate::health::code::Code;
use crate::map::LusMap;
use crate::map::lun_quarantine::lowest_free;
use crate::model::LunMapping;
use crate::model::lun_quarantine::PLACEHOLDER_IQN;
use crate::value::id::Iqn;
use crate::value::time::Timestamp;

/// The highest LUN that Windows supports.
const WINDOWS_LUN_MAX: u16 = 254;
/// Warn this many LUNs before the Windows limit, to leave time to act.
const WARN_MARGIN: u16 = 15;
/// How long a host may take to scan a reused LUN.
const SCAN_GRACE: Duration = Duration::from_secs(120);

/// Reports reused LUNs that their hosts have not scanned through any portal.
pub(super) fn unscanned(map: &LusMap, now: Timestamp) -> Option<HealthCheck> {
    let hidden = map.all_luns().filter(|it| it.scanned.as_ref().is_some_and(Vec::is_empty));
    let detail = hidden.filter(|it| it.created.distance(now) >= SCAN_GRACE).filter_map(|mapping| {
        let (host, name) = (mapping.host.as_ref()?, map.lu(&mapping.lu)?.name());
        let text = format!(
            "{host} does not see {name}: it has not scanned LUN {} of target {}, and may still have an old device there",
            mapping.lun, mapping.target
        );
        Some(Detail::new(Subject::Host(host.to_string()), text).with_occurrence(mapping.lu))
    });
    HealthCheck::from_details(Code::LunUnscanned, detail.collect())
}

/// Reports targets whose next free LUN is close to the Windows limit. A target that exceeds the limit with mapped LUs
/// alone is assumed to do so on purpose, and is not reported. One that exceeds it while unmapped LUN numbers are still
/// reserved (quarantined) is reported.
pub(super) fn lun_high(map: &LusMap) -> Option<HealthCheck> {
    let detail = map.targets().filter(|target| !target.iqn.is_nqn()).filter_map(|target| {
        Some(Detail::new(Subject::Target(target.iqn.to_string()), near(map, &target.iqn)?))
    });
    HealthCheck::from_details(Code::LunHigh, detail.collect())
}

fn near(map: &LusMap, target: &Iqn) -> Option<String> {
    // A cloud numbers each host's disks separately. No host sees the placeholder's number of such a disk.
    let is_placeholder =
        |it: &LunMapping| it.host.as_ref().is_some_and(|host| host.as_str() == PLACEHOLDER_IQN);
    let real: HashSet<_> = map.luns(target).filter(|it| !is_placeholder(it)).map(|it| it.lu).collect();
    let taken = map.lun_entries(target).filter(|it| !is_placeholder(it) || !real.contains(&it.lu));
    let next = lowest_free(target, taken.map(|it| it.lun)).map_or(u16::MAX, |lun| lun.number());
    let known = map.quarantined_luns(target).filter(|known| known.lun.number() <= WINDOWS_LUN_MAX).count();
    if next < WINDOWS_LUN_MAX - WARN_MARGIN || (next > WINDOWS_LUN_MAX && known == 0) {
        return None;
    }
    let line = format!(
        "the next LUN of target {target} is {next}, and Windows supports none above {WINDOWS_LUN_MAX}"
    );
    Some(match known {
        0 => line,
        known => format!(
            "{line}; {known} LUNs are reserved until hosts log out: {}",
            crate::command!("lus lun ls {}", target)
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::lun::{MapLun, map};
    use crate::change::target;
    use crate::logins::Logins;
    use crate::testing::{first, then, with_units};
    use crate::value::id::Lun;

    #[test]
    fn warning_is_raised_when_lun_numbers_near_the_windows_limit() {
        let iqn: Iqn = "iqn.2026-11.io.lus:t".parse().unwrap();
        let mut now =
            then(&with_units(&first(), 241), 0, |map, origin| target::create(map, origin, &iqn, true));
        for n in 0..241 {
            assert_eq!(lun_high(&now).is_some(), n >= 239, "{n} are taken");
            let request = MapLun {
                target: iqn.clone(),
                lu: format!("null:u{n}").parse().unwrap(),
                host: None,
                lun: Some(Lun::new(n).unwrap()),
                deleted: false,
                read_only: false,
            };
            now = then(&now, 0, |before, origin| map(before, origin, &request, &Logins::default()));
        }
        assert!(
            lun_high(&now).unwrap().lines()[0]
                .starts_with("the next LUN of target iqn.2026-11.io.lus:t is 241")
        );
    }
}
