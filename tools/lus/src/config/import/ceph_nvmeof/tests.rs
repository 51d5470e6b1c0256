//! The sample follows ceph-nvmeof's gateway.proto. Python's `cryptography` encrypted its keys, as in the gateways.

use proptest::prelude::*;
use serde_json::{Map, Value, json};

use super::*;

const SAMPLE: &str = include_str!("../samples/ceph-nvmeof.json");
const CLOSED: &str = "nqn.2016-06.io.spdk:Prod_1.group1";
const OPEN: &str = "nqn.2016-06.io.spdk:open.group1";
const KEY: &str = "YSBzYW1wbGUsIG5vdCBhIHJl YWwgcHJpdmF0ZSBrZXkh";

fn sample() -> Map<String, Value> {
    serde_json::from_str(SAMPLE).unwrap()
}

fn planned(entries: &Map<String, Value>, key: Option<&str>) -> Result<Plan, String> {
    let pem = key.map(|body| format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n"));
    let mut state = State::default();
    entries.iter().try_for_each(|(name, value)| state.add(name, value.to_string().as_bytes()))?;
    Ok(plan(&state, pem.map(|pem| Key::from_pem(&pem).unwrap()).as_ref()))
}

/// The first byte of a host's key and of its controller key, or `None` if the host is locked out.
fn keys(plan: &Plan, host: &str) -> Option<[u8; 2]> {
    let subject =
        Subject::Host(CLOSED.parse().unwrap(), format!("nqn.2026-11.io.lus:{host}").parse().unwrap());
    let ChapSetting::Kept { initiator, target } = &plan.chap[&subject] else { return None };
    let text = |own: &Credentials| String::from_utf8(own.secret().expose().to_vec()).unwrap();
    Some([initiator, target.as_ref().unwrap()].map(|own| text(own).parse::<DhchapKey>().unwrap().expose()[0]))
}

#[test]
fn namespaces_keep_their_ids_and_masks_and_skipped_items_are_named() {
    let plan = planned(&sample(), Some(KEY)).unwrap();
    let luns = plan
        .luns
        .iter()
        .map(|((_, host, lun), image)| format!("{lun} {image} {}", host.as_ref().map_or("*", Iqn::as_str)));
    assert_eq!(
        Vec::from_iter(luns),
        [
            "1 rbd/shared *",
            "7 rbd/team/masked nqn.2026-11.io.lus:db",
            "7 rbd/team/masked nqn.2026-11.io.lus:web",
            "2 rbd/gold *"
        ]
    );
    assert_eq!(
        Vec::from_iter(plan.targets.iter().map(|(nqn, open)| (nqn.as_str(), *open))),
        [(CLOSED, false), (OPEN, true)]
    );
    let skipped = ["rbd/luks", ":removed", "rbd/high", "namespace 5", "kmip"];
    assert_eq!(plan.skipped.len(), skipped.len(), "{:#?}", plan.skipped);
    for (note, item) in plan.skipped.iter().zip(skipped) {
        assert!(note.what.contains(item), "{note:?} is not about {item}");
    }
}

#[test]
fn read_and_write_limits_are_kept_and_raised_to_the_minimum() {
    let text =
        SAMPLE.replace(r#""w_mbytes_per_second""#, r#""r_mbytes_per_second": "30", "w_mbytes_per_second""#);
    let plan = planned(&serde_json::from_str(&text).unwrap(), Some(KEY)).unwrap();
    let limits = Vec::from_iter(plan.limits.values().map(ToString::to_string));
    assert_eq!(limits, ["2000 IOPS, 8 MiB/s, read 30 MiB/s, write 8 MiB/s"]);
}

#[test]
fn hosts_whose_keys_cannot_be_kept_are_locked_out() {
    let hosts = |key| ["web", "db"].map(|host| keys(&planned(&sample(), key).unwrap(), host));
    assert_eq!(hosts(Some(KEY)), [Some([1, 2]), Some([3, 4])]);
    let other_signing_key = KEY.replacen('Y', "Z", 1);
    assert_eq!([hosts(None), hosts(Some(&other_signing_key))], [[None, Some([3, 4])]; 2]);
}

#[test]
fn tls_stays_required_even_if_its_key_cannot_be_kept() {
    for (key, expected) in [(Some(KEY), Some(TlsKey::new(std::array::from_fn(|at| at as u8)))), (None, None)]
    {
        let plan = planned(&sample(), key).unwrap();
        assert_eq!(Vec::from_iter(plan.tls.values()), [&expected]);
        assert_eq!(plan.skipped.iter().any(|note| note.why.contains("lus host tls set")), key.is_none());
        let map = crate::config::import::tests::made(&plan);
        let hosts = map.all_hosts().filter(|host| host.tls).map(|host| host.initiator.as_str());
        assert_eq!(Vec::from_iter(hosts), ["nqn.2026-11.io.lus:tls"]);
    }
}

#[test]
fn open_subsystem_with_only_tls_listeners_is_locked_out() {
    let (mut entries, subject) = (sample(), Subject::Target(OPEN.parse().unwrap()));
    assert_eq!(planned(&entries, None).unwrap().chap.get(&subject), None);
    entries.insert("listener_x".to_owned(), json!({"nqn": OPEN, "secure": true}));
    assert_eq!(planned(&entries, None).unwrap().chap[&subject], ChapSetting::LockedOut);
}

#[test]
fn subsystem_without_a_listener_admits_no_address_and_unknown_fields_are_reported() {
    let mut entries = sample();
    assert!(planned(&entries, None).unwrap().allow.is_empty());
    entries.retain(|name, _| !name.starts_with("listener_"));
    entries[&format!("host_{OPEN}_*")]["read_only"] = true.into();
    let plan = planned(&entries, None).unwrap();
    assert_eq!(Vec::from_iter(plan.allow.keys().map(Iqn::as_str)), [CLOSED]);
    let ignored = plan.changes.iter().filter_map(|it| it.why.strip_prefix("LUS does not read "));
    assert_eq!(Vec::from_iter(ignored), ["read_only", "max_namespaces"]);
}

#[test]
fn truncated_entry_is_an_error() {
    let value = sample()[&format!("host_{CLOSED}_nqn.2026-11.io.lus:db")].to_string();
    assert!((0..value.len()).all(|cut| State::default().add("host_x", &value.as_bytes()[..cut]).is_err()));
}

proptest! {
    #[test]
    fn any_changed_field_gives_an_error_or_a_consistent_plan(
        entry: prop::sample::Index,
        field: prop::sample::Index,
        value in prop_oneof![any::<u64>().prop_map(Value::from), (0..9_u8).prop_map(Value::from), ".{0,30}".prop_map(Value::from)],
    ) {
        let mut entries = sample();
        let mut objects = Vec::from_iter(entries.values_mut().filter_map(Value::as_object_mut));
        let mut fields = Vec::from_iter(entry.get_mut(&mut objects).values_mut());
        **field.get_mut(&mut fields) = value;
        if let Ok(plan) = planned(&entries, Some(KEY)) {
            prop_assert!(plan.disks.keys().eq(plan.uuids.keys()));
            for ((target, host, _), image) in &plan.luns {
                prop_assert!(plan.disks.contains_key(image));
                prop_assert!(host.iter().all(|host| plan.hosts.contains(&(target.clone(), host.clone()))));
            }
        }
    }
}
