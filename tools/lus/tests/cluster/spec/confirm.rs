//! Tests of the changes that `lus apply` makes only with confirmation.

use lus_map::snapshot_set::{SNAPSHOTS_OBJECT, SetState, SnapshotSet};
use lusd_ceph::WriteOp;

use super::changed;
use super::site::{REALLY, Site};

#[test]
fn unconfirmed_prune_is_refused_if_it_destroys_a_ram_disk_or_takes_a_logged_in_hosts_disk() {
    let site = Site::new();
    site.apply("disks: {name: 'ram:r', size: 8M}\ntargets: {name: STORE, hosts: WEB, luns: 'ram:r'}", "")
        .data();
    site.log_in();
    site.needs_confirmation("disks: 'ram:r'", "--prune", 16, "removing target STORE takes a disk from WEB");
    for risk in ["destroys its data", "removing host WEB"] {
        site.needs_confirmation("{}", "--prune", 1, risk);
    }
    assert!(changed(&site.apply("{}", &format!("--prune {REALLY}"))));
}

const GROUP: &str = "disks: {name: POOL/a, size: 8M}\ndisk_groups: {name: db, disks: POOL/a}\nschedules: {group: db, every: 1h, keep: 24}";

/// Returns a test site with the spec [`GROUP`] applied and `count` scheduled snapshots of its disk group in the
/// catalog.
fn with_snapshots(count: u64) -> Site {
    let site = Site::new();
    site.apply(GROUP, "").data();
    let map = site.f.runtime.block_on(site.f.store().latest()).unwrap();
    let schedule = map.schedules().next().unwrap();
    let sets = (1..=count).map(|n| SnapshotSet {
        scope: schedule.scope.clone(),
        name: format!("s{n}"),
        id: n,
        state: SetState::Complete,
        members: map.lus().map(|lu| lu.id).collect(),
        created: schedule.created,
        sequence: n,
        schedule: Some((schedule.every, schedule.created)),
        group_created: map.disk_groups().next().map(|group| group.created),
    });
    let write = WriteOp::new().omap_set(sets.map(|set| (set.complete_key(), set.encode())));
    site.f.runtime.block_on(async {
        let pool = site.f.cluster().pool(&site.f.map_pool, None).await.unwrap();
        pool.write(SNAPSHOTS_OBJECT, write).await.unwrap();
    });
    site
}

#[test]
fn prune_refuses_to_remove_a_disk_group_that_has_snapshots() {
    with_snapshots(1).refuses(
        "disks: POOL/a",
        &format!("--prune {REALLY}"),
        16,
        "disk group db has snapshots",
    );
    let site = Site::new();
    site.apply(GROUP, "").data();
    assert!(changed(&site.apply("disks: POOL/a", "--prune")));
}

#[test]
fn lowering_retention_needs_confirmation_and_counts_the_snapshots_to_delete() {
    let site = with_snapshots(5);
    assert!(changed(&site.apply(&GROUP.replace("24", "5"), "")));
    site.needs_confirmation(&GROUP.replace("24", "2"), "", 1, "3 snapshots");
    let confirmed = site.apply(&GROUP.replace("24", "2"), REALLY);
    assert!(changed(&confirmed) && confirmed.stderr.contains("3 snapshots"), "{confirmed:?}");
}

#[test]
fn new_disk_whose_name_looks_like_a_typo_needs_confirmation() {
    let site = Site::new();
    site.run("lu create POOL/data1 8M; rbd namespace create POOL/far");
    let spec = |name: &str| format!("disks:\n- {{name: POOL/{name}, size: 8M}}\n");
    site.needs_confirmation(&spec("dtaa1"), "", 1, "did you mean POOL/data1?");
    site.needs_confirmation(&spec("far/data1"), "--prune", 1, "lus lu migrate POOL/data1 POOL/far/data1");
    for fine in [spec("data2"), spec("far/data1"), spec("dtaa1") + "- POOL/data1"] {
        assert_eq!(site.apply(&fine, "--dry-run").json()["needs_confirmation"].as_bool(), Some(false));
    }
    assert!(changed(&site.apply(&spec("dtaa1"), REALLY)));
}

#[test]
fn apply_refuses_a_secret_file_that_is_a_truncated_copy_of_the_current_chap_secret() {
    let (site, secret) = (Site::new(), "fourteen-bytes");
    let apply = |content: &str| {
        std::fs::write(site.dir.path().join("secret"), content).unwrap();
        site.apply("discovery: {chap: {secret_file: secret}}", "")
    };
    assert!(changed(&apply(&format!("{secret}\n"))));
    for length in 0..secret.len() {
        assert_ne!(apply(&secret[..length]).code, 0, "{length}");
    }
    assert!(!changed(&apply(secret)));
    assert!(changed(&apply("fourteen-byte\n")));
}
