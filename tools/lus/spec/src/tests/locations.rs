//! Specs with preferred locations.

use super::*;

const SPEC: &str = "pools: [{name: east, location: dc=east}]
portals: [{address: 192.0.2.10/24, location: dc=west}]
disks: [east/a, {name: east/b, location: dc=west}]
targets: [{name: iqn.2026-11.x:t, hosts: [{name: iqn.2026-11.x:h, portals: [10.0.0.0/24]}]}]";

#[test]
fn locations_survive_an_export_and_go_only_with_none_or_prune() {
    let map = apply(&empty(), SPEC, false).unwrap();
    let export = exported(&map);
    assert_eq!(export.matches("location:").count(), 3, "{export}");
    assert_eq!(differences(&map, &export, true), [""; 0]);
    // All in one commit.
    let logins = Logins::default();
    let (batches, _) =
        batch::check(&plan_of(&empty(), &export, false).unwrap(), &empty(), &origin(), &logins).unwrap();
    assert_eq!(
        exported(&commit(&empty(), batches[0].change(&empty(), &origin(), &logins, "").unwrap())),
        export
    );

    let bare = "portals: [192.0.2.10/24]\ndisks: [east/a, east/b]";
    assert_eq!(differences(&map, bare, false), [""; 0]);
    let none = SPEC.replace("dc=east", "none").replace("dc=west", "none");
    for cleared in [apply(&map, bare, true).unwrap(), apply(&map, &none, false).unwrap()] {
        assert!(cleared.locations().is_empty() && !cleared.meta().required_features.contains("locations"));
    }
}

#[test]
fn new_disks_start_at_their_location() {
    let request = Register {
        id: "b".parse().unwrap(),
        portals: Vec::new(),
        hostname: "gw2".into(),
        version: "1".into(),
        control_addr: "10.0.0.2:0/1".parse().unwrap(),
        data_addrs: Vec::new(),
        peer: None,
    };
    let map = commit(&empty(), register(&empty(), &origin(), &request).unwrap());
    let (b, east) = (map.daemon(&request.id).unwrap().key(), ["dc=east".parse().unwrap()].into());
    let map = commit(&map, change::location::announce(&map, &origin(), &b, &east).unwrap());
    let disks: String =
        (0..20).map(|n| format!("- east/d{n}\n- {{name: rbd/d{n}, location: dc=east}}\n")).collect();
    let map =
        apply(&map, &format!("disks:\n{disks}pools: {{name: east, location: dc=east}}"), false).unwrap();
    assert_eq!(map.placements().filter(|at| at.owner == b.id).count(), 40);
}

#[test]
fn bad_location_or_pool_is_reported_with_its_line() {
    assert_error("disks: [{name: a/a, location: east}]", "line 1: location: ");
    assert_error("pools:\n- {name: a/ns, location: dc=a}", "line 2: ");
    assert_error("pools:\n- a\n- a", "line 3: this pool is already listed");
}
