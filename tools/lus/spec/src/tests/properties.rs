//! Property tests: random pairs of specs, and random text.

use std::collections::BTreeSet;
use std::net::IpAddr;

use lus_map::{Iqn, Logins, LusMap, Network};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{STORE, apply, differences, empty, exported, history};
use crate::{parse, to_yaml};

const HOSTS: usize = 3;

fn host(index: usize) -> String {
    format!("iqn.2026-11.com.example:h{index}")
}

fn networks() -> impl Strategy<Value = Value> {
    prop::sample::select(vec![json!(null), json!([]), json!(["10.0.0.0/24"]), json!(["10.0.1.0/24"])])
}

/// Generates the JSON text of a valid spec with four disks and at most one target, three hosts and two host groups.
fn spec() -> impl Strategy<Value = String> {
    let hosts = prop::array::uniform3((prop::bool::weighted(0.8), 0..3usize, networks(), networks()));
    // Each disk's tuple holds: whether the disk is read-only; what it is mapped to (0: all hosts, 1: host groups, 2:
    // single hosts); a bit mask that selects the groups or hosts (for all hosts, bit 0 enables the mapping); whether
    // its LUN is read-only; and whether the spec gives the LUN number.
    let disks =
        prop::array::uniform4((any::<bool>(), 0..3, 0..8usize, any::<bool>(), prop::bool::weighted(0.8)));
    let target =
        (prop::bool::weighted(0.95), any::<bool>(), networks(), prop::sample::select(vec![0, 0, 0, 1]));
    (target, hosts, prop::array::uniform2(networks()), disks).prop_map(|((exists, open, allow, shift), hosts, groups, disks)| {
        let luns = |kind, bit: usize| -> Value {
            let mapped = disks.iter().enumerate().filter(|(_, disk)| disk.1 == kind && disk.2 & (1 << bit) != 0);
            mapped
                .map(|(n, disk)| json!({"disk": format!("a/{n}"), "lun": disk.4.then_some((n + shift) % 4), "read_only": disk.3}))
                .collect()
        };
        let listed = || hosts.iter().enumerate().filter(|(_, it)| it.0);
        let groups = groups.iter().enumerate().map(|(n, portals)| {
            let members: Vec<String> = listed().filter(|(_, it)| it.1 == n).map(|(n, _)| host(n)).collect();
            json!({"name": format!("g{n}"), "hosts": members, "portals": portals, "luns": luns(1, n)})
        });
        let hosts = listed().map(|(n, it)| json!({"name": host(n), "allow": it.2, "portals": it.3, "luns": luns(2, n)}));
        let (hosts, groups): (Value, Value) = (hosts.collect(), groups.filter(|it| it["luns"] != json!([])).collect());
        let target = json!({"name": STORE, "open": open, "allow": allow, "luns": luns(0, 0), "hosts": hosts, "groups": groups});
        let disks = disks.iter().enumerate().map(|(n, disk)| json!({"name": format!("a/{n}"), "read_only": disk.0}));
        let text = json!({"disks": disks.collect::<Value>(), "targets": exists.then_some(target)}).to_string();
        // A generated null means that the key is omitted. Renaming it to x-... does that, as the parser ignores such
        // keys.
        text.replace(r#""allow":null"#, r#""x-allow":null"#).replace(r#""portals":null"#, r#""x-portals":null"#)
    })
}

/// Returns every access that `map` permits, as (host, source address, portal, disk, LUN, is a write). The hosts include
/// one that no spec lists, to cover open targets.
fn access(map: &LusMap) -> BTreeSet<(usize, IpAddr, IpAddr, String, u16, bool)> {
    let (store, mut all) = (STORE.parse().unwrap(), BTreeSet::new());
    let addresses: [IpAddr; 2] = ["10.0.0.1", "10.0.1.1"].map(|it| it.parse().unwrap());
    let permits = |rule: &[Network], ip: IpAddr| rule.is_empty() || rule.iter().any(|it| it.contains(ip));
    for (n, name) in
        (0..=HOSTS).map(|n| (n, host(n).parse::<Iqn>().unwrap())).filter(|(_, it)| map.admits(&store, it))
    {
        let (target, entry) = (map.target(&store).unwrap(), map.host(&store, &name));
        for (from, to) in addresses.into_iter().flat_map(|from| addresses.map(|to| (from, to))) {
            if !permits(&target.allow, from)
                || entry.is_some_and(|it| !permits(&it.allow, from) || !permits(map.portals_of(it), to))
            {
                continue;
            }
            for mapping in map.luns(&store).filter(|it| it.host.as_ref().is_none_or(|host| *host == name)) {
                let lu = map.lu(&mapping.lu).unwrap();
                let writes = [false, !lu.read_only && !mapping.read_only];
                all.extend(
                    writes.map(|write| (n, from, to, lu.name().to_string(), mapping.lun.number(), write)),
                );
            }
        }
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn apply_is_idempotent_and_no_intermediate_map_grants_more_than_the_old_or_the_new_one(old in spec(), new in spec(), prune in prop::bool::weighted(0.7)) {
        let before = apply(&empty(), &old, false).unwrap();
        let maps = match history(&before, &new, prune, &Logins::default()) {
            Err(_) if !prune => return Ok(()),
            maps => maps.unwrap(),
        };
        let after = maps.last().unwrap();
        prop_assert_eq!(differences(after, &new, prune), [""; 0]);
        prop_assert_eq!(differences(after, &exported(after), true), [""; 0]);
        prop_assert_eq!(access(&apply(&empty(), &exported(after), false).unwrap()), access(after));
        let (first, last) = (access(&before), access(after));
        for map in &maps {
            let now = access(map);
            prop_assert!(now.is_subset(&first) || now.is_subset(&last), "{}", exported(map));
        }
        let interrupted = &maps[maps.len() / 2];
        prop_assert_eq!(differences(&apply(interrupted, &new, prune).unwrap(), &new, prune), [""; 0]);
    }

    #[test]
    fn batched_commit_equals_its_steps_applied_in_sequence(old in spec(), new in spec()) {
        let (before, origin, logins) = (apply(&empty(), &old, false).unwrap(), super::origin(), &Logins::default());
        let (batches, _) = crate::check(&super::plan_of(&before, &new, true).unwrap(), &before, &origin, logins).unwrap();
        if let Some(batch) = batches.first() {
            let steps = batch.steps.iter().map(|step| move |map: &_, origin: &_| step.op.change(map, origin, logins));
            let together = lus_map::change::together(&before, &origin, "apply", "apply", steps);
            prop_assert_eq!(batch.change(&before, &origin, logins, "apply"), together);
        }
    }

    #[test]
    fn lun_in_both_specs_stays_accessible_throughout_apply(old in spec(), new in spec()) {
        let before = apply(&empty(), &old, false).unwrap();
        prop_assume!(!super::plan_of(&before, &new, true).unwrap().reuses_luns);
        let maps = history(&before, &new, true, &Logins::default()).unwrap();
        let (first, last) = (access(&before), access(maps.last().unwrap()));
        let is_pruned = |n: usize| {
            let entry = |map: &LusMap| map.all_hosts().any(|it| it.initiator.as_str() == host(n));
            entry(&before) && !entry(maps.last().unwrap())
        };
        let kept: BTreeSet<_> = first.intersection(&last).filter(|it| !is_pruned(it.0)).cloned().collect();
        for map in &maps {
            prop_assert!(kept.is_subset(&access(map)), "{}", exported(map));
        }
    }

    #[test]
    fn any_string_round_trips_through_yaml(text in "(?s).{0,12}|[-0-9a-fnoxy:._/ #~]{0,6}") {
        let spec = parse(&to_yaml(&json!({"disks": [{"name": "a/a", "serial": text}]}))).unwrap();
        prop_assert_eq!(spec.disks[0].serial.as_ref(), Some(&text));
    }

    #[test]
    fn damaged_spec_applies_or_fails_with_a_valid_line_number(text in spec(), at in any::<prop::sample::Index>(), noise in "[-\\[\\]{}&*!:,<\"\n\t a]{0,4}") {
        let at = at.index(text.len());
        let damaged = format!("{}{noise}{}", &text[..at], &text[at + 1..]);
        if let Err(error) = apply(&empty(), &damaged, true) {
            prop_assert!((1..=damaged.lines().count() + 1).contains(&error.line), "{error}");
        }
    }
}
