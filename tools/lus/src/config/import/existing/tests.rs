use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::config::import::plan::{Disk, image};
use crate::config::import::tests::{imported, made};

/// A target with three disks and two hosts, as flags: the disks mapped to all hosts; each host's own disks (`None` if
/// the host is absent); the hosts in the host group; the group's disks.
type Config = ([bool; 3], [Option<[bool; 3]>; 2], [bool; 2], [bool; 3]);

fn target() -> Iqn {
    "iqn.2026-11.com.example:t".parse().unwrap()
}

fn host(n: usize) -> Iqn {
    format!("iqn.1994-05.com.redhat:{n}").parse().unwrap()
}

fn plan_of((common, hosts, members, shared): Config) -> Plan {
    let mut plan = Plan::default();
    let target = plan.target(target().as_str(), false).unwrap();
    let images = [0, 1, 2].map(|n| {
        let disk = Disk::new(&n.to_string(), "disk", lus_map::BlockSize::B512).unwrap();
        plan.disk(image(&format!("rbd/d{n}")).unwrap(), disk).unwrap()
    });
    (0..3).filter(|n| common[*n]).for_each(|n| plan.lun(&target, None, n as u64, &images[n]));
    for (index, own) in hosts.iter().enumerate().filter_map(|(index, own)| Some((index, (*own)?))) {
        let host = plan.host(&target, host(index).as_str());
        let disks = (0..3).filter(|n| own[*n] || (members[index] && shared[*n]));
        disks.for_each(|n| plan.lun(&target, host.as_ref(), n as u64, &images[n]));
    }
    let members: Vec<_> = (0..2).filter(|n| members[*n]).map(|n| host(n).to_string()).collect();
    let shared: Vec<_> = (0..3).filter(|n| shared[*n]).map(|n| (&images[n], Some(n as u64))).collect();
    plan.group(&target, "g", &members, &shared);
    plan
}

/// Returns each (host, LUN) pair that `map` permits.
fn access(map: &LusMap) -> BTreeSet<(usize, Lun)> {
    let hosts = (0..2).filter(|n| map.admits(&target(), &host(*n)));
    hosts.flat_map(|n| Vec::from_iter(map.view(&target(), &host(n)).map(|(lun, _)| (n, lun)))).collect()
}

fn config() -> impl Strategy<Value = Config> {
    (
        prop::array::uniform3(prop::bool::weighted(0.15)),
        any::<[Option<[bool; 3]>; 2]>(),
        any::<[bool; 2]>(),
        any::<[bool; 3]>(),
    )
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(4), ..ProptestConfig::default() })]

    #[test]
    fn second_import_adds_only_the_access_that_its_file_grants(first in config(), second in config()) {
        let (map, mut plan) = (made(&plan_of(first)), plan_of(second));
        let (before, listed) = (access(&map), access(&made(&plan)));
        if merge(&mut plan, &map).is_ok() && let Ok(after) = imported(&plan, map) {
            prop_assert_eq!(access(&after), &before | &listed);
            prop_assert!(before == listed || !plan.changes.is_empty());
        }
    }

    #[test]
    fn a_repeated_import_changes_and_reports_nothing(config in config()) {
        let (map, mut plan) = (made(&plan_of(config)), plan_of(config));
        merge(&mut plan, &map).unwrap();
        prop_assert_eq!(map.epoch(), imported(&plan, map.clone()).unwrap().epoch());
        prop_assert_eq!(plan.changes, []);
    }
}

#[test]
fn import_warns_of_new_chap_secrets_for_discovery_and_existing_hosts_but_not_new_hosts() {
    let mut plan = plan_of(([true; 3], [Some([false; 3]), None], [false; 2], [false; 3]));
    let map = made(&plan);
    for subject in [Subject::Discovery, Subject::Host(target(), host(0)), Subject::Host(target(), host(1))] {
        plan.lock_out(subject, "", "");
    }
    report_secrets(&mut plan, &map, None);
    assert_eq!(plan.changes.len(), 2, "{:?}", plan.changes);
}
