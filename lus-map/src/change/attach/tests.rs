//! A cloud whose hosts never log out.

use std::collections::HashMap;

use uuid::Uuid;

use super::*;
use crate::change::lu::AddLu;
use crate::change::{host, lu, target, upgrade};
use crate::logins::Login;
use crate::model::{Backend, DaemonInstance};
use crate::testing::{START, id, map_of, origin};
use crate::value::id::{Epoch, Iqn, LuName};
use crate::value::time::Timestamp;

const PORTAL: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

struct Cloud {
    map: LusMap,
    target: Iqn,
    hosts: [Iqn; 2],
    logins: Logins,
}

impl Cloud {
    fn new() -> Self {
        let [target, hosts @ ..] =
            ["t", "h0", "h1"].map(|name| format!("iqn.2026-11.io.lus:{name}").parse::<Iqn>().unwrap());
        let mut cloud = Self {
            map: map_of(&["a"]),
            target: target.clone(),
            hosts: hosts.clone(),
            logins: Logins::default(),
        };
        cloud.commit(|map, origin| target::create(map, origin, &target, false));
        for name in hosts {
            cloud.commit(|map, origin| host::add(map, origin, &target, &name));
            let (target, initiator) = (target.clone(), name.to_string());
            cloud.logins.insert(Login { target, initiator, daemon: id("a"), since: Epoch(1), when: START });
        }
        cloud
    }

    /// A cloud in which the next attachment to host 0 reuses a LUN.
    fn worn() -> Self {
        let mut cloud = Self::new();
        for _ in 0..RESERVED_PER_HOST {
            let mapping = cloud.attach(0);
            assert_eq!(mapping.scanned, None);
            cloud.detach(&mapping);
        }
        cloud
    }

    fn commit(&mut self, change: impl FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>) {
        if let Change::Make { increment, .. } = change(&self.map, &origin(self.map.epoch(), START)).unwrap() {
            self.map = self.map.apply(&increment).unwrap();
        }
    }

    fn request(&self, lu: LuName, host: usize) -> MapLun {
        let (target, host) = (self.target.clone(), Some(self.hosts[host].clone()));
        MapLun { target, lu, lun: None, host, deleted: false, read_only: false }
    }

    /// Adds a new LU and attaches it.
    fn attach(&mut self, host: usize) -> LunMapping {
        let serial = self.map.epoch().0;
        let backend = Backend::Null { name: format!("v{serial}").parse().unwrap(), size_bytes: 4096 };
        let (request, logins) = (self.request(backend.name(), host), self.logins.clone());
        let new = AddLu::new(LuId(Uuid::from_u128(serial.into())), backend);
        self.commit(|map, origin| lu::add(map, origin, &new));
        self.commit(|now, origin| map(now, origin, &request, &logins));
        self.map.all_luns().find(|mapping| mapping.lu == new.id).unwrap().clone()
    }

    fn scan(&mut self, mapping: &LunMapping) {
        let scan = Scan { key: mapping.key(), lu: mapping.lu, portal: PORTAL };
        self.commit(|map, origin| record_scan(map, origin, &scan));
    }

    fn detach(&mut self, mapping: &LunMapping) {
        let name = self.map.lu(&mapping.lu).unwrap().name();
        self.commit(|map, origin| lu::remove(map, origin, &name, true));
    }

    /// The LU that a write to this LUN reaches.
    fn served(&self, key: &LunKey) -> Option<LuId> {
        let mapping = self.map.luns.get(key).filter(|it| it.gone.is_none())?;
        mapping.scanned.as_ref().is_none_or(|portals| portals.contains(&PORTAL)).then_some(mapping.lu)
    }
}

/// Every seventh detach is forced, and leaves the host's device behind.
fn churn(cycles: usize) {
    let mut cloud = Cloud::new();
    let mut devices: HashMap<LunKey, LuId> = HashMap::new();
    let size = |map: &LusMap| {
        map.raw_entries().fold((0, 0), |(keys, bytes), (_, raw)| (keys + 1, bytes + raw.len()))
    };
    let (mut early, mut stale) = ((0, 0), 0);
    for cycle in 0..cycles {
        let mapping = cloud.attach(cycle % 2);
        let key = mapping.key();
        assert!(usize::from(key.lun.number()) < RESERVED_PER_HOST, "cycle {cycle}: {mapping}");
        if *devices.entry(key.clone()).or_insert(mapping.lu) == mapping.lu {
            cloud.scan(&mapping);
            assert_eq!(cloud.served(&key), Some(mapping.lu));
        } else {
            assert_eq!(cloud.served(&key), None, "cycle {cycle}: an old device reaches the new disk");
            stale += 1;
        }
        cloud.detach(&mapping);
        if cycle % 7 != 0 {
            devices.remove(&key);
        }
        if cycle == 200 {
            early = size(&cloud.map);
        }
    }
    let late = size(&cloud.map);
    // Only epochs and the disks' names have more digits.
    assert!(late.0 == early.0 && late.1 < early.1 * 105 / 100, "{early:?} grew to {late:?}");
    assert!(stale > cycles / 10);
    assert_eq!(cloud.map.check(), Ok(()));
}

/// `tools/check --full` runs 100,000 cycles, which take a minute.
#[test]
fn map_stays_level_and_old_devices_reach_no_disk_over_many_attach_cycles() {
    churn(std::env::var("LUS_ATTACH_CYCLES").map_or(2000, |cycles| cycles.parse().unwrap()));
}

#[test]
fn late_scan_of_an_earlier_disk_does_not_expose_a_reused_lun() {
    let mut cloud = Cloud::worn();
    let mapping = cloud.attach(0);
    cloud.scan(&LunMapping { lu: LuId(Uuid::max()), ..mapping.clone() });
    assert_eq!(cloud.served(&mapping.key()), None);
}

#[test]
fn unmapping_and_mapping_again_does_not_expose_a_reused_lun() {
    let mut cloud = Cloud::worn();
    let LunMapping { target, lun, host, lu, .. } = cloud.attach(0);
    let lu = cloud.map.lu(&lu).unwrap().name();
    let again = MapLun { lun: Some(lun), ..cloud.request(lu.clone(), 0) };
    cloud.commit(|map, origin| lun::unmap(map, origin, &lun::UnmapLun { target, lu, lun: None, host }));
    let refused = lun::map(&cloud.map, &origin(Epoch(1), START), &again, &cloud.logins);
    assert!(matches!(refused, Err(Refusal::LunQuarantined { .. })), "{refused:?}");
}

#[test]
fn no_lun_is_reused_while_an_older_daemon_may_run() {
    let mut cloud = Cloud::worn();
    let set_level = |writer| {
        move |map: &LusMap, origin: &Origin| {
            let mut draft = Draft::new(map, origin);
            draft.put(&DaemonInstance { writer, ..map.daemon(&id("a")).unwrap().clone() });
            draft.finish(String::new(), String::new())
        }
    };
    cloud.commit(set_level(REUSE_WRITER - 1));
    assert_eq!(cloud.attach(0).lun.number(), 32);
    cloud.commit(upgrade::start);
    cloud.commit(set_level(REUSE_WRITER));
    assert_eq!(cloud.attach(0).lun.number(), 33);
    cloud.commit(|map, origin| upgrade::finish(map, origin, "1", true));
    let reused = cloud.attach(0);
    assert_eq!((reused.lun.number(), cloud.map.meta().required_features.len()), (0, 1));
    cloud.detach(&reused);
    assert!(cloud.map.meta().required_features.is_empty());
}

#[test]
fn restore_keeps_a_scan_that_is_newer_than_the_backup() {
    let mut cloud = Cloud::worn();
    let mapping = cloud.attach(0);
    let backup = cloud.map.clone();
    cloud.scan(&mapping);
    cloud.map = backup.with_protected_luns(&cloud.map, &cloud.logins, &origin(Epoch(1), START)).unwrap();
    assert_eq!(cloud.served(&mapping.key()), Some(mapping.lu));
}

#[test]
fn health_reports_a_reused_lun_until_it_is_scanned() {
    let mut cloud = Cloud::worn();
    let mapping = cloud.attach(0);
    let warns = |map: &LusMap, seconds: u64| {
        let checks = crate::health::health(map, [], Timestamp(START.0 + seconds * 1_000_000));
        checks.iter().any(|check| check.code == "LUS_LUN_UNSCANNED")
    };
    assert!(!warns(&cloud.map, 119) && warns(&cloud.map, 120));
    cloud.scan(&mapping);
    assert!(!warns(&cloud.map, 120));
}
