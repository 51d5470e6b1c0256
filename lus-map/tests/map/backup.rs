//! Tests of map backup and restore.

use lus_map::backup::{Backup, BackupError, RemovedPools, RestoreDestination};
use lus_map::change::daemon::{self, Register};
use lus_map::change::lu::{AddLu, FoundImage};
use lus_map::change::lun::MapLun;
use lus_map::change::{self, enable};
use lus_map::{
    Backend, Change, Chap, Credentials, Epoch, ImageSpec, Key, Lu, LuId, LusMap, Origin, Refusal, Secret,
    Secrets, Subject, Timestamp,
};
use proptest::prelude::*;
use uuid::Uuid;

const LOCAL_FSID: Uuid = Uuid::from_u128(0xa);
const OTHER_FSID: Uuid = Uuid::from_u128(0xb);

fn origin(seconds: u64) -> Origin {
    Origin::new(
        Uuid::from_u128(seconds.into()),
        Timestamp(1_795_230_000_000_000 + seconds * 1_000_000),
        "client.test",
    )
}

fn then(map: &LusMap, request: impl FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>) -> LusMap {
    match request(map, &origin(map.epoch().0)).unwrap() {
        Change::Make { increment, .. } => map.apply(&increment).unwrap(),
        Change::Already { .. } => map.clone(),
    }
}

fn id(n: u8) -> LuId {
    LuId(Uuid::from_u128(n.into()))
}

/// A map with one target and the given numbers of LUs and daemons.
fn map(fsid: Uuid, units: u8, daemons: u8) -> LusMap {
    let target = "iqn.2026-11.io.lus:t".parse().unwrap();
    let map = LusMap::create(&change::create(fsid, &origin(1))).unwrap();
    let mut map = then(&map, |map, origin| change::target::create(map, origin, &target, true));
    for n in 0..daemons {
        let request = Register {
            id: format!("d{n}").parse().unwrap(),
            portals: vec![],
            hostname: "host".to_owned(),
            version: "1".to_owned(),
            control_addr: format!("10.0.0.{n}:0/{}", fsid.as_u128()).parse().unwrap(),
            data_addrs: vec![],
            peer: None,
        };
        map = then(&map, |map, origin| daemon::register(map, origin, &request));
    }
    for n in 0..units {
        let image = ImageSpec::new("rbd", "", &format!("x{n}")).unwrap();
        let mut request = AddLu::new(id(n), Backend::Rbd { image, image_id: format!("a{n}") });
        request.pool_id = Some(2);
        map = then(&map, |map, origin| change::lu::add(map, origin, &request));
        let name = map.lu(&id(n)).unwrap().name();
        let request = MapLun {
            target: target.clone(),
            lu: name,
            lun: None,
            host: None,
            deleted: false,
            read_only: false,
        };
        map = then(&map, |map, origin| change::lun::map(map, origin, &request, &lus_map::Logins::default()));
    }
    map
}

fn secrets() -> Secrets {
    let secret = |text: &str| Secret::new(text.as_bytes()).unwrap();
    let chap = |text: &str, changed| Chap {
        initiator: Credentials::new("web1", secret(text)).unwrap(),
        target: None,
        changed: Timestamp(changed),
    };
    Secrets::new([7; 32]).set(&Subject::Discovery, chap("correct horse battery", 5)).unwrap()
}

fn destination(fsid: Uuid, map: Option<&LusMap>) -> RestoreDestination<'_> {
    RestoreDestination { fsid, map, epoch: Epoch(0) }
}

/// The raw entries of all targets, hosts, LUNs and LUs.
fn configured(map: &LusMap) -> Vec<(Key, Vec<u8>)> {
    let kept = |key: &Key| matches!(key, Key::Target(_) | Key::Host(_) | Key::Lun(_) | Key::Lu(_));
    map.raw_entries().filter(|(key, _)| kept(key)).map(|(key, raw)| (key, raw.to_vec())).collect()
}

#[test]
fn restore_on_the_same_cluster_keeps_configuration_and_placements() {
    let old = map(LOCAL_FSID, 3, 2);
    let backup = Backup::from_bytes(Backup::new(old.clone(), 0).to_text().as_bytes()).unwrap();
    let (new, increment) = backup.restored(&destination(LOCAL_FSID, None), &origin(99)).unwrap();
    assert_eq!(configured(&new), configured(&old));
    assert!(new.daemons().eq(old.daemons()) && new.placements().eq(old.placements()));
    assert!(new.meta().is_enabled() && new.leader().is_none() && new.check().is_ok());
    assert!(new.epoch().0 > old.epoch().0 + 500_000 && increment.epoch == new.epoch());
    assert!(new.meta().leader_term > old.meta().leader_term);
    // A restore advances the map epoch by an amount that grows with the backup's age, so that the new epoch exceeds any
    // epoch used since the backup was taken.
    let (late, _) = backup.restored(&destination(LOCAL_FSID, None), &origin(100_000_000)).unwrap();
    assert!(late.epoch().0 > 100_000_000, "{}", late.epoch());
    // Daemons are taken from the existing map, not from the backup.
    let newer = map(LOCAL_FSID, 1, 3);
    let (over, _) = backup.restored(&destination(LOCAL_FSID, Some(&newer)), &origin(99)).unwrap();
    assert_eq!((over.daemons().count(), configured(&over)), (3, configured(&old)));
}

#[test]
fn restore_does_not_end_an_upgrade() {
    let old = map(LOCAL_FSID, 1, 2);
    let upgrading = then(&old, change::upgrade::start);
    let there = destination(LOCAL_FSID, Some(&upgrading));
    let (new, _) = Backup::new(old, 0).restored(&there, &origin(99)).unwrap();
    assert!(new.upgrade_writer_limit().is_some());
    assert_eq!(new.upgrade_writer_limit(), upgrading.upgrade_writer_limit());
}

#[test]
fn restore_on_another_cluster_leaves_the_map_disabled() {
    let old = map(LOCAL_FSID, 3, 2);
    let backup = Backup::new(old.clone(), 0);
    let running = map(OTHER_FSID, 0, 1);
    let (new, _) = backup.restored(&destination(OTHER_FSID, Some(&running)), &origin(99)).unwrap();
    assert_eq!((new.fsid(), new.meta().is_enabled(), new.placements().count()), (OTHER_FSID, false, 0));
    assert!(new.daemons().eq(running.daemons()));
    assert!(new.targets().eq(old.targets()) && new.all_luns().eq(old.all_luns()));
    let units = |map: &LusMap| map.lus().map(|lu| Lu { pool_id: None, ..lu.clone() }).collect::<Vec<_>>();
    assert_eq!(units(&new), units(&old));
    let pools = |map: &LusMap| [0, 1, 2].map(|n| map.lu(&id(n)).unwrap().pool_id);
    assert_eq!(pools(&new), [None; 3], "pool IDs are not valid on another cluster");
    let found = [(0, "a0"), (1, "b1"), (9, "b9")].map(|(n, image_id)| FoundImage {
        lu: id(n),
        image_id: image_id.to_owned(),
        image: ImageSpec::new("rbd", "", &format!("x{n}")).unwrap(),
        pool_id: 3,
    });
    let new = then(&new, |map, origin| enable::identify(map, origin, &found));
    let image_id = |n| match &new.lu(&id(n)).unwrap().backend {
        Backend::Rbd { image_id, .. } => image_id.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!([image_id(0), image_id(1), image_id(2)], ["a0", "b1", "a2"]);
    assert_eq!(pools(&new), [Some(3), Some(3), None]);
    assert_eq!(new.lu(&id(1)).unwrap().serial, old.lu(&id(1)).unwrap().serial);
    let new = then(&new, enable::enable);
    assert!(new.meta().is_enabled());
    assert!(matches!(enable::enable(&new, &origin(1)), Ok(Change::Already { .. })));
}

#[test]
fn invalid_backup_files_give_specific_errors() {
    let backup = Backup::new(map(LOCAL_FSID, 1, 1), 1);
    let text = backup.to_text();
    let bad = |text: &str| Backup::from_bytes(text.as_bytes()).unwrap_err();
    assert_eq!(bad(" \n"), BackupError::Empty);
    assert_eq!(bad(&text[..text.len() / 2]), BackupError::Truncated);
    assert_eq!(bad(&text.replace("\"version\": 1", "\"version\": 2")), BackupError::Newer(2));
    assert_eq!(bad(&text.replace("\"epoch\": ", "\"epoch\": 1")), BackupError::Checksum);
    assert!(matches!(bad("<html>"), BackupError::Malformed(_)));
    assert!(matches!(bad("{\"format\": \"x\", \"version\": 1}"), BackupError::WrongFormat { .. }));
    assert!(matches!(Backup::from_bytes(b"{\xff}").unwrap_err(), BackupError::Malformed(_)));
    let secret_text = backup.secrets_to_text(&secrets());
    assert!(matches!(bad(&secret_text), BackupError::WrongFormat { .. }));
    assert_eq!(backup.secrets_from_bytes(secret_text.as_bytes()), Ok(secrets()));
    let other = Backup::new(map(LOCAL_FSID, 2, 1), 1);
    assert_eq!(other.secrets_from_bytes(secret_text.as_bytes()), Err(BackupError::OtherBackup));
    // A BOM and CRLF line endings, as added by a Windows editor, are accepted.
    let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    assert_eq!(Backup::from_bytes(saved.as_bytes()), Ok(backup));
}

#[test]
fn merging_secrets_keeps_the_most_recently_changed() {
    let old = secrets();
    assert_eq!(old.merged(&old), Ok(None));
    let back = Secrets::new([1; 32]).merged(&old).unwrap().unwrap();
    assert_eq!((back.version(), back.chap(&Subject::Discovery)), (2, old.chap(&Subject::Discovery)));
    let mut newer = old.chap(&Subject::Discovery).unwrap().clone();
    newer.changed = Timestamp(6);
    let newer = old.set(&Subject::Discovery, newer).unwrap();
    assert_eq!(newer.merged(&old), Ok(None));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// A truncated or edited backup is either refused or decodes to the original.
    #[test]
    fn damaged_backup_never_decodes_to_a_different_map(units in 0u8..4, daemons in 0u8..3, at in any::<prop::sample::Index>(), byte in 0x20u8..0x7f) {
        let backup = Backup::new(map(LOCAL_FSID, units, daemons), 0);
        let text = backup.to_text().into_bytes();
        prop_assert_eq!(Backup::from_bytes(&text), Ok(backup.clone()));
        let at = at.index(text.len() - 1);
        prop_assert!(Backup::from_bytes(&text[..at]).is_err());
        let mut edited = text;
        edited[at] = byte;
        if let Ok(read) = Backup::from_bytes(&edited) {
            prop_assert_eq!(read, backup);
        }
    }
}

#[test]
fn backup_tells_which_pools_were_removed_before_it_and_does_not_count_its_own() {
    let pools = |count, map_pool| RemovedPools { count, map_pool };
    let old = Backup::new(LusMap::create(&change::create(LOCAL_FSID, &origin(0))).unwrap(), 0);
    let text = old.clone().with_removed_pools(pools(3, 2)).to_text();
    let earlier = Backup::from_bytes(text.as_bytes()).unwrap().removed_pools();
    assert_eq!(
        [pools(3, 2), pools(4, 2), pools(4, 9), pools(5, 9)]
            .map(|now| now.since(earlier, |id| id == now.map_pool)),
        [0, 1, 0, 1]
    );
    assert_eq!(pools(4, 9).since(earlier, |_| true), 1, "the map's pool was only renamed");
    assert_eq!(
        pools(3, 2).since(Backup::from_bytes(old.to_text().as_bytes()).unwrap().removed_pools(), |_| true),
        3
    );
    let edited = text.replace("\"count\": 3", "\"count\": 4");
    assert_eq!(Backup::from_bytes(edited.as_bytes()), Err(BackupError::Checksum));
}
