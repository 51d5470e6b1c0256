//! Tests of NVMe subsystems: their rules, their keys, and what older releases find in the stored forms.

use lus_map::change::daemon::{self, Register};
use lus_map::change::group::{self, MapGroupLun, QuarantineContext};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun, UnmapLun};
use lus_map::change::{self, Change, Refusal, host, nvme, target};
use lus_map::nvme::{DISCOVERY_NQN, SLOT_MAX, controller_ids};
use lus_map::ok_to_stop::{Obstacle, UnresponsiveDaemons, obstacles};
use lus_map::{
    Backend, Chap, Credentials, DhchapKey, Increment, Iqn, Logins, LuId, LuName, Lun, LusMap, Origin, Secret,
    Secrets, Subject, Timestamp,
};
use proptest::prelude::*;
use uuid::Uuid;

/// The bytes 0 to 31, encoded with Python's base64 and zlib.crc32.
const KEY: &str = "DHHC-1:01:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";

fn name(text: &str) -> Iqn {
    text.parse().unwrap()
}

fn disk(n: u8) -> LuName {
    format!("null:d{n}").parse().unwrap()
}

fn origin() -> Origin {
    Origin::new(Uuid::from_u128(1), Timestamp(1), "test")
}

struct Site(LusMap);

impl Site {
    /// One daemon, four disks, an iSCSI target, and two subsystems, of which `nqn.s` has two hosts.
    fn new() -> Self {
        let mut site = Self(LusMap::create(&change::create(Uuid::from_u128(1), &origin())).unwrap());
        site.register("a", 1);
        for n in 1..=4 {
            let backend = Backend::Null { name: format!("d{n}").parse().unwrap(), size_bytes: 4096 };
            site.change(|map, o| lu::add(map, o, &AddLu::new(LuId(Uuid::from_u128(n)), backend))).unwrap();
        }
        for it in ["iqn.2026-11.io.lus:t", "nqn.s", "nqn.other"] {
            site.change(|map, o| target::create(map, o, &name(it), false)).unwrap();
        }
        for it in ["nqn.x", "nqn.y"] {
            site.add_host("nqn.s", it).unwrap();
        }
        site
    }

    fn register(&mut self, id: &str, node: u8) {
        let request = Register {
            id: id.parse().unwrap(),
            portals: Vec::new(),
            hostname: "gw".into(),
            version: "1".into(),
            control_addr: format!("10.0.0.{node}:0/1").parse().unwrap(),
            data_addrs: Vec::new(),
            peer: None,
        };
        self.change(|map, o| daemon::register(map, o, &request)).unwrap();
    }

    /// Commits a change through its stored form.
    fn change(
        &mut self,
        intent: impl FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>,
    ) -> Result<Increment, Refusal> {
        let Change::Make { increment, .. } = intent(&self.0, &origin())? else { panic!("nothing changes") };
        assert_eq!(Increment::decode(increment.epoch, &increment.encode()).as_ref(), Ok(&increment));
        self.0 = self.0.apply(&increment).unwrap();
        assert_eq!(self.0.check(), Ok(()));
        Ok(increment)
    }

    fn add_host(&mut self, target: &str, host: &str) -> Result<Increment, Refusal> {
        self.change(|map, o| host::add(map, o, &name(target), &name(host)))
    }

    /// Maps a disk, and returns its number.
    fn map(&mut self, target: &str, n: u8, host: Option<&str>, lun: Option<u16>) -> Result<u16, Refusal> {
        let request = MapLun {
            target: name(target),
            lu: disk(n),
            lun: lun.and_then(Lun::new),
            host: host.map(name),
            deleted: false,
            read_only: false,
        };
        self.change(|map, o| lun::map(map, o, &request, &Logins::default()))?;
        let is_new =
            |it: &&lus_map::LunMapping| it.lu.0.as_u128() == u128::from(n) && it.host == request.host;
        Ok(self.0.luns(&request.target).find(is_new).unwrap().lun.number())
    }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Refusal>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn nqns_keep_their_case_and_do_not_mix_with_iscsi_names() {
    assert_eq!((name("nqn.Ab").as_str(), Iqn::normalize("nqn.Ab").as_str()), ("nqn.Ab", "nqn.Ab"));
    for bad in ["nqn.", "NQN.a", "nqn.a/b", "nqn.a b", "nqn.a,b", &format!("nqn.{}", "a".repeat(220))] {
        assert!(bad.parse::<Iqn>().is_err(), "{bad}");
    }
    let mut site = Site::new();
    assert_refused(site.add_host("nqn.s", "iqn.x"), "needs the host's NQN");
    assert_refused(site.add_host("iqn.2026-11.io.lus:t", "nqn.x"), "its iSCSI name");
    assert_refused(site.change(|map, o| target::create(map, o, &name(DISCOVERY_NQN), true)), "reserved");
}

#[test]
fn namespace_id_means_one_disk_for_all_hosts_and_groups() {
    let mut site = Site::new();
    assert_refused(site.map("nqn.s", 1, None, Some(0)), "start at 1");
    assert_eq!(site.map("nqn.s", 1, Some("nqn.x"), None), Ok(1));
    assert_refused(site.map("nqn.s", 2, Some("nqn.y"), Some(1)), "null:d1");
    assert_eq!(site.map("nqn.s", 2, Some("nqn.y"), None), Ok(2));
    assert_refused(site.map("nqn.s", 1, Some("nqn.y"), Some(7)), "same namespace ID");
    assert_eq!(site.map("nqn.s", 1, Some("nqn.y"), None), Ok(1));
    let context = QuarantineContext { logins: &Logins::default(), deleted: false };
    let request = MapGroupLun {
        target: name("nqn.s"),
        group: "empty".parse().unwrap(),
        lu: disk(3),
        lun: None,
        read_only: false,
    };
    site.change(|map, o| group::add(map, o, &request.target, &request.group, &[], context)).unwrap();
    site.change(|map, o| group::map_lun(map, o, &request, context)).unwrap();
    assert_eq!(site.map("nqn.s", 4, Some("nqn.x"), None), Ok(4));
    assert_refused(site.map("iqn.2026-11.io.lus:t", 3, None, None), "both iSCSI");
}

#[test]
fn namespace_id_that_one_host_may_still_use_goes_to_no_other_disk() {
    let mut site = Site::new();
    site.map("nqn.s", 1, Some("nqn.x"), None).unwrap();
    let request = UnmapLun { target: name("nqn.s"), lu: disk(1), lun: None, host: Some(name("nqn.x")) };
    site.change(|map, o| lun::unmap(map, o, &request)).unwrap();
    assert!(matches!(site.map("nqn.s", 2, Some("nqn.y"), Some(1)), Err(Refusal::LunQuarantined { .. })));
    assert_eq!(site.map("nqn.s", 2, Some("nqn.y"), None), Ok(2));
    assert_eq!(site.map("nqn.s", 1, Some("nqn.y"), None), Ok(1));
}

#[test]
fn no_change_shows_a_disk_to_one_host_in_two_subsystems() {
    let mut site = Site::new();
    site.map("nqn.s", 1, Some("nqn.x"), None).unwrap();
    site.map("nqn.other", 1, None, None).unwrap();
    site.add_host("nqn.other", "nqn.y").unwrap();
    assert_refused(site.add_host("nqn.other", "nqn.x"), "host nqn.x would see");
    assert_refused(site.map("nqn.s", 1, Some("nqn.y"), None), "host nqn.y would see");
    assert_refused(
        site.change(|map, o| target::set_open(map, o, &name("nqn.other"), true)),
        "host nqn.x would see",
    );
}

#[test]
fn namespace_uuid_is_unique_and_fixed_while_the_disk_is_mapped() {
    let mut site = Site::new();
    site.map("nqn.s", 3, None, None).unwrap();
    let mut set = |n, uuid| site.change(|map, o| nvme::set_uuid(map, o, &disk(n), Uuid::from_u128(uuid)));
    assert_refused(set(1, 0), "zero");
    assert_refused(set(1, 2), "cannot both have");
    set(1, 77).unwrap();
    assert_refused(set(2, 77), "cannot both have");
    assert_refused(set(3, 78), "UUID");
    let lu = site.0.lu_named(&disk(1)).unwrap();
    assert_eq!((lu.namespace_uuid().as_u128(), lu.min_writer), (77, 8));
}

#[test]
fn feature_ends_with_the_last_subsystem_and_its_keys_are_stored_as_an_unknown_kind() {
    let mut site = Site::new();
    site.map("nqn.s", 1, None, None).unwrap();
    site.change(|map, o| target::remove(map, o, &name("nqn.other"), true)).unwrap();
    assert!(site.0.meta().required_features.contains("nvme"));
    let last = site.change(|map, o| target::remove(map, o, &name("nqn.s"), true)).unwrap();
    assert!(site.0.meta().required_features.is_empty() && !site.0.has_subsystems());
    let stored = String::from_utf8_lossy(&last.encode()).into_owned();
    assert!(
        ["meta", "nvme.host.", "nvme.lun.", "nvme.target."].map(|key| stored.find(key).unwrap()).is_sorted()
    );
}

#[test]
fn controller_ids_of_all_slots_are_disjoint_and_not_reserved() {
    let ids: Vec<u16> = (1..=SLOT_MAX).flat_map(controller_ids).collect();
    assert!(ids.is_sorted_by(|one, next| one < next) && ids[0] > 0 && ids[ids.len() - 1] < 0xfff0);
}

#[test]
fn subsystem_takes_only_dhchap_keys_and_their_removal_restores_the_writer_level() {
    let chap = |text: &str| Chap {
        initiator: Credentials::new("n", Secret::new(text.as_bytes()).unwrap()).unwrap(),
        target: None,
        changed: Timestamp(1),
    };
    let (empty, subject) = (Secrets::new([0; 32]), Subject::Target(name("nqn.s")));
    for bad in
        ["an iSCSI secret", &KEY[..KEY.len() - 1], &KEY.replace("AAEC", "AAED"), &KEY.replace(":01:", ":04:")]
    {
        assert!(empty.set(&subject, chap(bad)).is_err(), "{bad}");
        assert!(empty.with_changes(&[(subject.clone(), Some(chap(bad)))]).is_err(), "{bad}");
    }
    let secrets = Secrets::decode(&empty.set(&subject, chap(KEY)).unwrap().encode()).unwrap();
    let key = secrets.dhchap("nqn.s", "not a name").unwrap().host;
    assert_eq!((key.hash_id(), key.expose().to_vec()), (1, (0..32).collect()));
    // The second byte is `min_writer`.
    assert_eq!((secrets.encode()[1], secrets.remove(&subject).unwrap().encode()[1]), (8, 2));
}

#[test]
fn changed_secret_is_an_event() {
    let subject = Subject::Host(name("nqn.s"), name("nqn.x"));
    let increment = Site::new().change(|map, o| Ok(change::auth::record(map, o, &subject, "set"))).unwrap();
    let events = lus_map::events::events([&increment]).unwrap();
    assert!(events[0].to_string().ends_with("config nqn.s: auth set nqn.s nqn.x"), "{events:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn damaged_dhchap_key_is_rejected_or_has_the_same_bytes(bytes: [u8; 32], at in 0..59usize, other in ".{0,2}") {
        let mut text = String::from_utf8(DhchapKey::encode(&bytes).expose().to_vec()).unwrap();
        assert_eq!(text.parse::<DhchapKey>().unwrap().expose(), bytes);
        text.replace_range(at..=at, &other);
        assert!(text.parse::<DhchapKey>().ok().is_none_or(|key| key.expose() == bytes));
    }
}

#[test]
fn last_daemon_with_an_open_nvme_port_is_not_ok_to_stop() {
    let mut site = Site::new();
    site.register("b", 2);
    site.map("nqn.s", 1, None, None).unwrap();
    for (id, portal, is_last) in [("a", "10.0.0.1:4420", true), ("b", "10.0.0.2:4420", false)] {
        let key = site.0.daemon(&id.parse().unwrap()).unwrap().key();
        site.change(|map, o| {
            daemon::announce_nvme(map, o, (&key.id, key.up_from), &[portal.parse().unwrap()])
        })
        .unwrap();
        let found =
            obstacles(&site.0, &["a".parse().unwrap()], &UnresponsiveDaemons::default(), Timestamp(1));
        assert_eq!(found.contains(&Obstacle::NoNvmePortal), is_last, "{found:?}");
    }
}
