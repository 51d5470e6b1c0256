//! Tests of the state that the images keep for a restore after the loss of the map's pool. No daemon runs.

mod secrets;

use lus_map::backup::{Backup, RemovedPools};
use lus_map::change::lu::AddLu;
use lus_map::change::lun::MapLun;
use lus_map::record::{Registration, Reservations};
use lus_map::secrets::{SECRETS_NAMESPACE, SECRETS_OBJECT};
use lus_map::{Backend, Change, Login, Logins, LuId, LuName, Lun, LusMap, MAP_OBJECT, Secrets, change};
use lus_map_store::{CopyStore, LoginStore};
use lusd_ceph::{OwnerNote, WriteOp};
use serde_json::json;
use tempfile::TempDir;
use uuid::Uuid;

use crate::support::{Fixture, IMAGES, OTHER_POOLS, rbd, unique};

const TARGET: &str = "iqn.2026-11.io.lus:lost";
const HOST: &str = "iqn.2026-11.com.example:host";
const SURE: &str = "--yes-i-really-mean-it";
const REVOKED: &str = "access that was revoked";

struct Site {
    f: Fixture,
    dir: TempDir,
    disks: Vec<String>,
}

impl Site {
    fn new() -> Self {
        let site = Self { f: Fixture::new(), dir: tempfile::tempdir().unwrap(), disks: Vec::new() };
        site.run(&format!("target create {TARGET}"));
        site
    }

    /// Runs a command that must succeed, and returns its messages.
    #[track_caller]
    fn run(&self, line: &str) -> String {
        let output = self.f.lus(line);
        output.data();
        output.stderr
    }

    fn path(&self, file: &str) -> String {
        self.dir.path().join(file).display().to_string()
    }

    fn disk(&mut self, kind: &str) -> String {
        let name = format!("{IMAGES}/{}", unique(kind));
        self.run(&format!("lu create {name} 4M"));
        self.disks.push(name.clone());
        name
    }

    fn mapped(&mut self, kind: &str, target: &str, options: &str) -> String {
        let name = self.disk(kind);
        self.run(&format!("lun map {target} {name} {options}"));
        name
    }

    fn back_up(&self, file: &str) {
        self.run(&format!("map backup {}", self.path(file)));
    }

    fn restore(&self, file: &str) -> String {
        self.run(&format!("map restore {} {SURE}", self.path(file)))
    }

    #[track_caller]
    fn restore_asks_about_a_revocation(&self, file: &str) {
        let refused = self.f.lus(&format!("map restore {} --confirm data-loss", self.path(file)));
        assert!(refused.failure(1).contains(REVOKED), "{refused:?}");
    }

    fn lose_map(&self) {
        let pool = self.f.runtime.block_on(self.f.cluster().pool(&self.f.map_pool, None)).unwrap();
        self.f.runtime.block_on(pool.write(MAP_OBJECT, WriteOp::new().remove())).unwrap();
    }

    fn lose_secrets(&self) {
        let pool = self.f.runtime.block_on(self.f.cluster().pool(&self.f.map_pool, Some(SECRETS_NAMESPACE)));
        let removed = self.f.runtime.block_on(pool.unwrap().write(SECRETS_OBJECT, WriteOp::new().remove()));
        assert!(removed.err().is_none_or(|error| error.is_not_found()));
    }

    /// Creates a user that may change the map, but cannot reach the images. Returns its name, and the options for it.
    fn user_without_images(&self) -> (String, String) {
        self.user_with_monitor_caps("allow rw")
    }

    fn user_with_monitor_caps(&self, mon: &str) -> (String, String) {
        let (user, osd) =
            (format!("client.{}", unique("user")), format!("allow rwx pool={}", self.f.map_pool));
        let caps = json!(["mon", mon, "osd", osd]);
        let keyring = self.f.mon(json!({"prefix": "auth get-or-create", "entity": user, "caps": caps}));
        std::fs::write(self.path("keyring"), keyring).unwrap();
        let options = format!("--name {user} --keyring {}", self.path("keyring"));
        (user, options)
    }

    /// Registers a daemon, so that an unmap reserves its number, and records a login of `HOST`.
    fn log_in(&self) {
        let (daemon, since) = self.f.register("a", "127.0.0.1:0/1", &[]);
        let store = self.f.store();
        let (logins, when) = (LoginStore::new(store.objects()), store.origin().when);
        let login = Login { target: TARGET.parse().unwrap(), initiator: HOST.into(), daemon, since, when };
        self.f.runtime.block_on(logins.add_logins(&[login])).unwrap();
    }

    /// The number and the disk of each mapping.
    fn luns(&self) -> Vec<(u16, String)> {
        let map = self.f.runtime.block_on(self.f.store().load()).unwrap();
        map.all_luns().map(|it| (it.lun.number(), map.lu_name(&it.lu).to_string())).collect()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let pool = self.f.images();
        for name in &self.disks {
            let _ = self.f.runtime.block_on(pool.remove_image(&name[IMAGES.len() + 1..], |_, _| ()));
        }
    }
}

#[test]
fn restore_withholds_a_mapping_however_it_has_ended() {
    let (mut site, other) = (Site::new(), format!("{TARGET}2"));
    site.run(&format!("target create {other}"));
    for line in [
        format!("host add {TARGET} {HOST}1 {HOST}2 {HOST}3"),
        format!("host group add {TARGET} nodes {HOST}2 {HOST}3"),
    ] {
        site.run(&line);
    }
    let [kept, back, unmapped, released, trashed, deleted] =
        [0, 1, 2, 3, 4, 5].map(|lun| site.mapped("lost", TARGET, &format!("--lun {lun}")));
    let of_host = site.mapped("lost", TARGET, &format!("--lun 6 --host {HOST}1"));
    let of_group = site.mapped("lost", TARGET, "--lun 7 --group nodes");
    let of_target = site.mapped("lost", &other, "--lun 0");
    site.back_up("nightly");
    for line in [
        format!("lun unmap {TARGET} {back}"),
        format!("lun map {TARGET} {back} --lun 1"),
        format!("lun unmap {TARGET} {unmapped}"),
        format!("lu rm {released} --keep-image {SURE}"),
        format!("lu trash {trashed} {SURE}"),
        format!("lu rm {deleted} {SURE}"),
        format!("host rm {TARGET} {HOST}1 {SURE}"),
        format!("host rm {TARGET} {HOST}2 {SURE}"),
        format!("target rm {other} {SURE}"),
    ] {
        site.run(&line);
    }
    site.lose_map();
    // The second restore finds a map, which knows no more than the backup.
    for _ in 0..2 {
        let said = site.restore("nightly");
        assert_eq!(site.luns(), [(0, kept.clone()), (1, back.clone())], "{said}");
        for disk in [&unmapped, &released, &trashed, &of_host, &of_group, &of_target] {
            assert!(said.contains(&format!("{disk} is not mapped, because it was unmapped")), "{said}");
        }
        assert!(said.contains(&format!("{deleted} is not mapped, because its image was deleted")), "{said}");
    }
    let new = site.mapped("lost", TARGET, "");
    assert!(site.luns().contains(&(8, new)), "a withheld number is not chosen");
    site.run(&format!("lun map {TARGET} {unmapped} --lun 2"));
    site.restore("nightly");
    assert!(site.luns().contains(&(2, unmapped)), "the mapping has begun again");
}

#[test]
fn restore_over_an_intact_map_brings_a_mapping_back_and_notes_those_that_it_ends() {
    let mut site = Site::new();
    let old = site.mapped("old", TARGET, "--lun 0");
    site.back_up("monday");
    site.run(&format!("lun unmap {TARGET} {old}"));
    site.mapped("new", TARGET, "--lun 0");
    site.back_up("tuesday");
    site.restore("monday");
    assert_eq!(site.luns(), [(0, old.clone())]);
    site.lose_map();
    site.restore("tuesday");
    assert_eq!(site.luns(), []);
    site.lose_map();
    site.restore("monday");
    assert_eq!(site.luns(), [(0, old)]);
}

#[test]
fn numbers_that_are_newer_than_the_backup_go_to_no_other_disk() {
    let (mut site, late_target) = (Site::new(), format!("{TARGET}2"));
    site.run(&format!("host add {TARGET} {HOST}"));
    let old = site.mapped("old", TARGET, "--lun 0");
    site.back_up("nightly");
    let late = site.mapped("late", TARGET, "");
    let deleted = site.mapped("deleted", TARGET, &format!("--host {HOST}"));
    site.run(&format!("lu rm {deleted} {SURE}"));
    site.run(&format!("target create {late_target}"));
    site.mapped("late", &late_target, "");
    site.lose_map();
    let said = site.restore("nightly");
    assert!(said.contains(&format!("LUN 1 of {TARGET} ({late})")), "{said}");
    site.run(&format!("target create {late_target}"));
    let (new, other) = (site.mapped("new", TARGET, ""), site.mapped("new", &late_target, ""));
    assert_eq!(site.luns(), [(0, old), (3, new), (1, other)]);
    site.log_in();
    let next = site.disk("next");
    let refused = site.f.lus(&format!("lun map {TARGET} {next} --lun 1"));
    assert!(refused.code != 0 && refused.stderr.contains(&late), "{refused:?}");
}

#[test]
fn number_of_a_disk_in_a_removed_namespace_goes_to_no_other_disk() {
    let (mut site, namespace) = (Site::new(), format!("{IMAGES}/{}", unique("tenant")));
    site.back_up("nightly");
    rbd(&format!("namespace create {namespace}"));
    for line in
        ["lu create DISK 4M".to_owned(), format!("lun map {TARGET} DISK"), format!("lu rm DISK {SURE}")]
    {
        site.run(&line.replace("DISK", &format!("{namespace}/gone")));
    }
    rbd(&format!("namespace rm {namespace}"));
    site.lose_map();
    site.restore("nightly");
    let new = site.mapped("new", TARGET, "");
    assert_eq!(site.luns(), [(1, new)]);
}

#[test]
fn restore_asks_if_the_notes_of_a_pool_are_removed_or_cannot_be_read() {
    let (site, pool) = (Site::new(), unique("removed"));
    site.back_up("nightly");
    site.f.mon(json!({"prefix": "osd pool create", "pool": pool, "pg_num": 1}));
    site.run(&format!("lu create {pool}/gone 4M"));
    site.run(&format!("lun map {TARGET} {pool}/gone"));
    site.run(&format!("lu rm {pool}/gone {SURE}"));
    site.f.mon(json!({"prefix": "osd pool delete", "pool": pool, "pool2": pool, "yes_i_really_really_mean_it": true}));
    site.lose_map();
    let (restore, (user, without_images)) =
        (format!("map restore {}", site.path("nightly")), site.user_without_images());
    let unread = site.f.lus(&format!("{without_images} {restore}"));
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
    assert!(unread.failure(1).contains("since the backup are unknown"), "{unread:?}");
    assert!(site.f.lus(&restore).failure(1).contains("that the cluster has removed"));
    let refused = site.f.lus(&format!("{restore} --confirm data-loss"));
    assert!(refused.failure(1).contains("may have recorded a revocation"), "{refused:?}");
    site.run(&format!("{restore} {OTHER_POOLS}"));
}

#[test]
fn disk_is_not_mapped_unless_its_pool_records_the_number() {
    let mut site = Site::new();
    let (disk, (user, without_images)) = (site.disk("new"), site.user_without_images());
    let refused = site.f.lus(&format!("{without_images} lun map {TARGET} {disk}"));
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
    assert!(refused.code != 0 && refused.stderr.contains("cannot record the LUN"), "{refused:?}");
    assert_eq!(site.luns(), []);
}

#[test]
fn mapping_that_the_first_loss_has_ended_does_not_return_after_a_second_one() {
    let mut site = Site::new();
    site.back_up("monday");
    site.mapped("late", TARGET, "--lun 0");
    site.back_up("tuesday");
    site.lose_map();
    site.restore("monday");
    site.mapped("new", TARGET, "--lun 0");
    site.lose_map();
    site.restore("tuesday");
    assert_eq!(site.luns(), []);
}

#[test]
fn copies_of_an_image_lack_its_notes() {
    let mut site = Site::new();
    let disk = site.mapped("original", TARGET, "--lun 0");
    site.run(&format!("lun unmap {TARGET} {disk}"));
    let (copy, images) = (format!("{disk}-copy"), site.f.images());
    rbd(&format!("deep cp {disk} {copy} --no-progress"));
    site.disks.push(copy.clone());
    let has_note = |name: &str| {
        let id = site.f.runtime.block_on(images.image_id(&name[IMAGES.len() + 1..])).unwrap().unwrap();
        let read = lusd_ceph::ReadOp::new().omap_vals("", "", 1000);
        let keys = site.f.runtime.block_on(images.read(&format!("rbd_header.{id}"), read)).unwrap().omap;
        keys.keys().any(|key| key.contains(lus_map::ended_luns::NOTE_PREFIX))
    };
    assert!(has_note(&disk) && !has_note(&copy));
}

#[test]
fn number_goes_to_no_other_disk_until_the_old_image_has_its_note() {
    let mut site = Site::new();
    let (old, new) = (site.mapped("old", TARGET, "--lun 0"), site.disk("new"));
    site.back_up("nightly");
    let (user, without_images) = site.user_without_images();
    let said = site.run(&format!("{without_images} lun unmap {TARGET} {old}"));
    assert!(said.contains("take a new backup"), "{said}");
    let refused = site.f.lus(&format!("{without_images} lun map {TARGET} {new} --lun 0 {SURE}"));
    assert!(refused.code != 0 && refused.stderr.contains("cannot go to another disk yet"), "{refused:?}");
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
    let next = site.mapped("next", TARGET, "");
    site.run(&format!("lun map {TARGET} {new} --lun 0"));
    assert_eq!(site.luns(), [(0, new), (1, next)]);
    site.lose_map();
    site.restore("nightly");
    assert_eq!(site.luns(), []);
}

#[test]
fn held_number_gets_its_note_before_a_mapping_for_all_hosts_replaces_it() {
    let mut site = Site::new();
    site.run(&format!("host add {TARGET} {HOST}"));
    let disk = site.mapped("old", TARGET, &format!("--lun 0 --host {HOST}"));
    site.back_up("nightly");
    let (user, without_images) = site.user_without_images();
    site.run(&format!("{without_images} lun unmap {TARGET} {disk} --host {HOST}"));
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
    site.run(&format!("lun map {TARGET} {disk} --lun 0 {SURE}"));
    site.run(&format!("lun unmap {TARGET} {disk}"));
    site.mapped("new", TARGET, "--lun 0");
    site.lose_map();
    site.restore("nightly");
    assert_eq!(site.luns(), []);
}

#[test]
fn held_number_that_one_host_has_reused_does_not_block_other_mappings() {
    let mut site = Site::new();
    site.run(&format!("host add {TARGET} {HOST}"));
    let (old, other) = (site.mapped("old", TARGET, "--lun 0"), "ram:other");
    site.run(&format!("lu create {other} 4M"));
    let (user, without_images) = site.user_without_images();
    site.run(&format!("{without_images} lun unmap {TARGET} {old}"));
    site.mapped("new", TARGET, &format!("--lun 0 --host {HOST}"));
    site.run(&format!("{without_images} lun map {TARGET} {other} --lun 1"));
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
}

#[test]
fn restore_withholds_a_mapping_that_apply_has_ended() {
    let mut site = Site::new();
    let [kept, old] = [0, 1].map(|lun| site.mapped("applied", TARGET, &format!("--lun {lun}")));
    site.back_up("nightly");
    site.run(&format!("lun unmap {TARGET} {old}"));
    std::fs::write(site.path("spec"), site.f.lus("export").data()).unwrap();
    site.run(&format!("lun map {TARGET} {old} --lun 1"));
    site.run(&format!("apply -i {} --prune {SURE}", site.path("spec")));
    site.lose_map();
    site.restore("nightly");
    assert_eq!(site.luns(), [(0, kept)]);
}

#[test]
fn number_that_the_backup_has_in_quarantine_is_held_after_a_loss() {
    let mut site = Site::new();
    site.log_in();
    let old = site.mapped("old", TARGET, "--lun 0");
    site.f.lus(&format!("lun unmap {TARGET} {old}")).unconfirmed();
    site.back_up("nightly");
    site.lose_map();
    site.restore("nightly");
    let map = site.f.runtime.block_on(site.f.store().load()).unwrap();
    let entry = map.all_quarantined_luns().next().unwrap();
    assert!(entry.is_held() && entry.gone.as_ref().unwrap().was == old);
}

#[test]
fn backup_from_between_two_losses_is_checked_although_the_map_has_passed_its_epoch() {
    let mut site = Site::new();
    let old = site.mapped("old", TARGET, "--lun 0");
    site.back_up("monday");
    site.lose_map();
    site.restore("monday");
    let late = site.mapped("late", TARGET, "--lun 1");
    site.back_up("tuesday");
    site.run(&format!("lun unmap {TARGET} {late}"));
    site.lose_map();
    site.restore("monday");
    for n in 0..8 {
        site.run(&format!("host add {TARGET} {HOST}{n}"));
    }
    site.restore("tuesday");
    assert_eq!(site.luns(), [(0, old)]);
}

#[test]
fn failback_maps_a_disk_that_has_got_a_new_id_at_the_other_site() {
    let mut site = Site::new();
    let disk = site.mapped("late", TARGET, "--lun 1");
    // The site was lost with this login, and its daemon has not run since.
    site.log_in();
    let origin = site.f.store().origin();
    let then = |map: &LusMap, change| match change {
        Change::Make { increment, .. } => map.apply(&increment).unwrap(),
        Change::Already { message } => panic!("{message}"),
    };
    let (target, lu): (_, LuName) = (TARGET.parse().unwrap(), disk.parse().unwrap());
    let LuName::Rbd(image) = lu.clone() else { panic!("{disk} is an image") };
    let add = AddLu::new(LuId(Uuid::from_u128(1)), Backend::Rbd { image, image_id: "a1".to_owned() });
    let map = LusMap::create(&change::create(Uuid::from_u128(7), &origin)).unwrap();
    let map = then(&map, change::lu::add(&map, &origin, &add).unwrap());
    let map = then(&map, change::target::create(&map, &origin, &target, false).unwrap());
    let request = MapLun { target, lu, lun: Lun::new(1), host: None, deleted: false, read_only: false };
    let map = then(&map, change::lun::map(&map, &origin, &request, &Logins::default()).unwrap());
    std::fs::write(site.path("other-site"), Backup::new(map, 0).to_text()).unwrap();
    let said = site.restore("other-site");
    assert_eq!(site.luns(), [(1, disk)], "{said}");
}

#[test]
fn unreserve_clears_reservations_that_only_the_image_has() {
    let mut site = Site::new();
    let (disk, images) = (site.disk("shared"), site.f.images());
    let map = site.f.runtime.block_on(site.f.store().load()).unwrap();
    let lu = map.lus().next().unwrap();
    let Backend::Rbd { image_id, .. } = &lu.backend else { panic!("{disk} has an image") };
    let registration =
        Registration { initiator: HOST.to_owned(), isid: [1; 6], target_port: None, key: 7, holder: false };
    let note = Reservations { generation: 1, registrations: vec![registration], ..Reservations::default() };
    site.f
        .runtime
        .block_on(images.set_owner_note(image_id, OwnerNote::Reservations, &note.to_note(lu.id)))
        .unwrap();
    assert!(site.f.lus(&format!("lu unreserve {disk}")).failure(1).contains(HOST));
    assert!(site.run(&format!("lu unreserve {disk} {SURE}")).contains("1 registration"));
    let notes = site.f.runtime.block_on(images.owner_notes(image_id)).unwrap();
    assert_eq!(notes.get(OwnerNote::Reservations), None);
}

#[test]
fn disk_from_the_trash_does_not_get_a_mapping_back_that_ended_after_a_restore_of_the_map() {
    let mut site = Site::new();
    let disk = site.mapped("trashed", TARGET, "");
    site.back_up("nightly");
    site.run(&format!("lu trash {disk} {SURE}"));
    site.restore("nightly");
    site.run(&format!("lun unmap {TARGET} {disk}"));
    assert!(site.run(&format!("lu restore {disk}")).contains("because the map has been restored"));
    assert_eq!(site.luns(), []);
}

#[test]
fn apply_asks_before_a_new_disk_gets_the_data_of_an_old_image() {
    let mut site = Site::new();
    let disk = site.disk("old");
    site.run(&format!("lu rm {disk} --keep-image {SURE}"));
    rbd(&format!("bench --io-type write --io-total 4K {disk}"));
    let apply = |size: &str| {
        std::fs::write(site.path("spec"), format!("disks: [{{name: {disk}{size}}}]\n")).unwrap();
        site.f.lus(&format!("apply -i {}", site.path("spec")))
    };
    let exported = format!(", id: {}, image_id: deadbeef12@{}", Uuid::new_v4(), Uuid::max());
    for identity in [
        String::new(),
        ", serial: label".to_owned(),
        format!(", id: {}", Uuid::new_v4()),
        ", image_id: deadbeef12".to_owned(),
        exported.clone(),
    ] {
        assert!(apply(&format!(", size: 8M{identity}")).failure(17).contains("exists and has data"));
    }
    let foreign = apply(&exported);
    assert!(foreign.failure(17).contains("from another cluster"), "{foreign:?}");
    apply("").data();
    let wwn = site.f.lus(&format!("lu info {disk} -f json")).json()["wwn"].clone();
    site.run(&format!("lu rm {disk} --keep-image {SURE}"));
    apply(&format!(", size: 8M, wwn: {wwn}")).data();
}

#[test]
fn restore_without_a_daemon_asks_only_if_access_was_narrowed_after_the_backup() {
    let changes = [
        (format!("host rm {TARGET} {HOST} {SURE}"), true),
        (format!("host allow {TARGET} {HOST} 10.0.0.0/8"), true),
        (format!("lun map {TARGET} DISK --replace --read-only"), true),
        ("lu access DISK read-only".to_owned(), true),
        (format!("host auth set {TARGET} {HOST}"), true),
        (
            format!("lun unmap {TARGET} DISK; host rm {TARGET} {HOST} {SURE}; lun map {TARGET} DISK --lun 0"),
            true,
        ),
        (format!("map restore EARLIER {SURE}"), true),
        (format!("lun unmap {TARGET} DISK"), false),
        (format!("lun unmap {TARGET} DISK; lun map {TARGET} DISK --lun 0 --read-only"), false),
        (format!("host add {TARGET} {HOST}-later"), false),
    ];
    for (change, asks) in changes {
        let mut site = Site::new();
        let disk = site.mapped("shared", TARGET, "--lun 0");
        site.back_up("earlier");
        site.run(&format!("host add {TARGET} {HOST} {HOST}-earlier"));
        site.run(&format!("host allow {TARGET} {HOST}-earlier 10.0.0.0/8"));
        site.run(&format!("host auth set {TARGET} {HOST}-earlier"));
        site.back_up("nightly");
        for line in change.replace("DISK", &disk).replace("EARLIER", &site.path("earlier")).split("; ") {
            site.run(line);
        }
        site.lose_map();
        site.lose_secrets();
        if asks {
            site.restore_asks_about_a_revocation("nightly");
        }
        let said = site.run(&format!("map restore {} {OTHER_POOLS}", site.path("nightly")));
        assert_eq!(said.contains(REVOKED), asks, "{change}: {said}");
        assert_eq!(site.luns().is_empty(), !asks && change.contains("unmap"), "{change}");
    }
}

#[test]
fn revocation_is_recorded_while_the_map_has_no_disk() {
    for has_had_disk in [false, true] {
        let mut site = Site::new();
        site.run(&format!("host add {TARGET} {HOST}"));
        let disk = has_had_disk.then(|| site.disk("last"));
        site.back_up("nightly");
        if let Some(disk) = disk {
            site.run(&format!("lu rm {disk} --keep-image {SURE}"));
        }
        site.run(&format!("host rm {TARGET} {HOST} {SURE}"));
        site.lose_map();
        site.restore_asks_about_a_revocation("nightly");
    }
}

#[test]
fn secret_that_changes_between_a_loss_and_the_restore_is_recorded() {
    for are_secrets_lost_first in [false, true] {
        let mut site = Site::new();
        site.disk("unserved");
        site.run("discovery auth set");
        site.back_up("nightly");
        site.lose_map();
        if are_secrets_lost_first {
            site.lose_secrets();
        }
        site.run(&format!("discovery auth set {SURE}"));
        site.lose_secrets();
        site.restore_asks_about_a_revocation("nightly");
    }
}

#[test]
fn restore_asks_if_no_pool_could_record_a_revocation() {
    let site = Site::new();
    let map = site.f.runtime.block_on(site.f.store().load()).unwrap();
    site.lose_map();
    // The count covers the pools that other tests remove. No pool has a lower ID than 0.
    let restore = |map_pool| {
        let backup =
            Backup::new((*map).clone(), 0).with_removed_pools(RemovedPools { count: 1 << 32, map_pool });
        std::fs::write(site.path("nightly"), backup.to_text()).unwrap();
        site.f.lus(&format!("map restore {}", site.path("nightly")))
    };
    assert!(restore(0).failure(1).contains("may have no record"));
    restore(site.f.images().id() + 1).data();
}

#[test]
fn monitors_record_a_revocation_that_no_pool_accepts_or_else_it_is_refused() {
    let changes = [
        format!("host rm {TARGET} {HOST} {SURE}"),
        format!("host auth set {TARGET} {HOST}"),
        format!("lun unmap {TARGET} DISK"),
    ];
    for change in changes {
        let mut site = Site::new();
        site.run(&format!("host add {TARGET} {HOST}"));
        let change = change.replace("DISK", &site.mapped("revoked", TARGET, ""));
        site.back_up("nightly");
        let state = || {
            ["dump".to_owned(), format!("host ls {TARGET}")].map(|line| site.f.lus(&line).data().to_owned())
        };
        let before = state();
        for (mon, is_recorded) in [("allow r", false), ("allow rw", true)] {
            let (user, options) = site.user_with_monitor_caps(mon);
            let output = site.f.lus(&format!("{options} {change}"));
            site.f.mon(json!({"prefix": "auth del", "entity": user}));
            assert_eq!(output.code == 0, is_recorded, "{output:?}");
            assert_eq!(output.stderr.contains("nor the monitors"), !is_recorded, "{output:?}");
            assert_eq!(state() != before, is_recorded, "{change}");
        }
        site.lose_map();
        site.lose_secrets();
        site.restore_asks_about_a_revocation("nightly");
    }
}

#[test]
fn no_secret_changes_while_the_map_is_lost() {
    let mut site = Site::new();
    site.disk("revoked");
    site.run("discovery auth set");
    // The record of a served disk shows that a map has existed.
    let map = site.f.runtime.block_on(site.f.store().load()).unwrap();
    site.f.runtime.block_on(site.f.records().read_or_create(&map.lus().next().unwrap().id)).unwrap();
    site.lose_map();
    let refused = site.f.lus(&format!("discovery auth set {SURE}"));
    assert!(refused.code != 0 && refused.stderr.contains("lus map restore"), "{refused:?}");
}

#[test]
fn monitors_drop_outdated_revocations_but_keep_the_newest() {
    let mut site = Site::new();
    site.disk("revoked");
    let hosts = Vec::from_iter((0..10).map(|number| format!("{HOST}{number}")));
    site.run(&format!("host add {TARGET} {}", hosts.join(" ")));
    let (user, options) = site.user_without_images();
    for host in &hosts {
        site.back_up("latest");
        site.run(&format!("{options} host rm {TARGET} {host} {SURE}"));
    }
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
    let keys = site.f.mon(json!({"prefix": "osd pool application get", "pool": IMAGES}));
    let keys = String::from_utf8(keys).unwrap();
    assert_eq!(keys.matches(&format!("\"{}\"", site.f.map_pool)).count(), 8, "{keys}");
    site.lose_map();
    site.restore_asks_about_a_revocation("latest");
}

#[test]
fn revocation_that_needs_the_monitors_commits_while_the_map_is_busy() {
    let mut site = Site::new();
    site.disk("revoked");
    site.run(&format!("host add {TARGET} {HOST}"));
    let (user, options) = site.user_without_images();
    std::thread::scope(|scope| {
        let removal = scope.spawn(|| site.run(&format!("{options} host rm {TARGET} {HOST} {SURE}")));
        for number in (0..100).take_while(|_| !removal.is_finished()) {
            site.run(&format!("host add {TARGET} {HOST}{number}"));
        }
        assert!(removal.is_finished(), "the removal has waited for 100 other changes");
    });
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
}

#[test]
fn restore_remembers_the_restrictions_that_only_the_copy_of_a_daemon_has() {
    let site = Site::new();
    site.back_up("nightly");
    site.run(&format!("host add {TARGET} {HOST}"));
    site.run(&format!("host allow {TARGET} {HOST} 10.0.0.0/8"));
    let newer = site.f.runtime.block_on(site.f.store().load()).unwrap();
    let copies = site.f.runtime.block_on(CopyStore::open(site.f.cluster(), &site.f.map_pool)).unwrap();
    let (daemon, secrets) = ("a".parse().unwrap(), Secrets::new(Default::default()));
    site.f.runtime.block_on(copies.store(&daemon, &newer, &secrets)).unwrap();
    site.lose_map();
    site.restore("nightly");
    assert!(site.run(&format!("host add {TARGET} {HOST}")).contains("keeps the address rule 10.0.0.0/8"));
}

#[test]
fn restore_compares_with_the_newest_copy_of_a_daemon_and_offers_it() {
    let mut site = Site::new();
    site.run(&format!("host add {TARGET} {HOST}"));
    site.mapped("shared", TARGET, "");
    site.back_up("nightly");
    let older = site.f.runtime.block_on(site.f.store().load()).unwrap();
    site.run(&format!("host rm {TARGET} {HOST} {SURE}"));
    let newer = site.f.runtime.block_on(site.f.store().load()).unwrap();
    let copies = site.f.runtime.block_on(CopyStore::open(site.f.cluster(), &site.f.map_pool)).unwrap();
    let save = format!("map backup --from-daemon {}", site.path("newest"));
    for (daemon, map) in [("cut-off", older), ("b", newer)] {
        site.f.lus(&save).failure(2);
        let (daemon, secrets) = (daemon.parse().unwrap(), Secrets::new(Default::default()));
        site.f.runtime.block_on(copies.store(&daemon, &map, &secrets)).unwrap();
    }
    site.lose_map();
    let refused = site.f.lus(&format!("map restore {}", site.path("nightly")));
    assert!([HOST, "lus.b still has"].iter().all(|it| refused.failure(1).contains(it)), "{refused:?}");
    site.run(&save);
    let said = site.run(&format!("map restore {} {OTHER_POOLS}", site.path("newest")));
    assert!(["no map to compare", "lus.b still has", REVOKED].iter().all(|it| !said.contains(it)), "{said}");
    assert!(!site.f.lus(&format!("host ls {TARGET}")).data().contains(HOST));
    assert!(site.f.runtime.block_on(copies.all()).unwrap().is_empty());
}
