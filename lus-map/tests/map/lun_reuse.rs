//! Tests that a host never finds a different disk at a LUN that it already knows. Random histories combine admin
//! commands, daemons that lag behind the map, and hosts that log in, disconnect and log out.

mod restore;

use std::collections::{BTreeMap, BTreeSet};

use lus_map::change::daemon::{self, Register};
use lus_map::change::group::{self, LunsOnLeave, MapGroupLun, QuarantineContext};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun, UnmapLun};
use lus_map::change::{self, Change, Refusal, host, known, target};
use lus_map::{
    Backend, Epoch, GroupName, InstanceKey, Iqn, Login, LoginWatermark, Logins, LuId, LuName, Lun,
    LunQuarantine, LusMap, Origin, Timestamp,
};
use proptest::prelude::*;
use uuid::Uuid;

#[derive(Debug, Clone)]
enum Act {
    Map {
        target: u8,
        lu: u8,
        lun: Option<u8>,
        host: Option<u8>,
        deleted: bool,
    },
    Unmap {
        target: u8,
        lu: u8,
        host: Option<u8>,
    },
    /// Adds a host to a host group. The fields are the group, the host, and whether the administrator confirms that the
    /// host has deleted its old disks.
    Join(u8, u8, bool),
    Leave(u8, u8),
    MapGroup {
        group: u8,
        lu: u8,
        lun: Option<u8>,
        deleted: bool,
    },
    UnmapGroup(u8, u8),
    /// Removes an LU with its LUNs, and creates a new one with the same name.
    RemakeLu(u8),
    RemakeTarget(u8, bool),
    RemakeHost(u8, u8),
    /// A daemon (first field) applies up to that many further map epochs (second field). Its hosts rescan their LUNs
    /// after each.
    Follow(u8, u8),
    /// The daemon with this index reports its applied map epoch as the epoch up to which it has recorded all host
    /// logins.
    List(u8),
    /// A daemon restarts and drops its connections.
    Restart(u8),
    Login {
        host: u8,
        target: u8,
        daemon: u8,
    },
    Logout {
        host: u8,
        target: u8,
        daemon: u8,
    },
    Lose {
        host: u8,
        target: u8,
        daemon: u8,
    },
    Release,
}

fn act() -> impl Strategy<Value = Act> {
    let (two, luns) = (0u8..2, 0u8..3);
    let session = (0u8..3, 0u8..2, 0u8..2);
    let one = || proptest::option::weighted(0.3, 0u8..3);
    prop_oneof![
        8 => (two.clone(), 0u8..4, proptest::option::of(luns), one(), prop::bool::weighted(0.05))
            .prop_map(|(target, lu, lun, host, deleted)| Act::Map { target, lu, lun, host, deleted }),
        6 => (two.clone(), 0u8..4, one()).prop_map(|(target, lu, host)| Act::Unmap { target, lu, host }),
        6 => (two.clone(), 0u8..3, prop::bool::weighted(0.05)).prop_map(|(group, host, deleted)| Act::Join(group, host, deleted)),
        4 => (two.clone(), 0u8..3).prop_map(|(group, host)| Act::Leave(group, host)),
        6 => (two.clone(), 0u8..4, proptest::option::of(0u8..3), prop::bool::weighted(0.05))
            .prop_map(|(group, lu, lun, deleted)| Act::MapGroup { group, lu, lun, deleted }),
        4 => (two.clone(), 0u8..4).prop_map(|(group, lu)| Act::UnmapGroup(group, lu)),
        1 => (0u8..4).prop_map(Act::RemakeLu),
        1 => (two.clone(), any::<bool>()).prop_map(|(target, open)| Act::RemakeTarget(target, open)),
        1 => (two.clone(), 0u8..3).prop_map(|(target, host)| Act::RemakeHost(target, host)),
        10 => (two.clone(), 1u8..8).prop_map(|(daemon, epochs)| Act::Follow(daemon, epochs)),
        6 => two.clone().prop_map(Act::List),
        1 => two.prop_map(Act::Restart),
        8 => session.clone().prop_map(|(host, target, daemon)| Act::Login { host, target, daemon }),
        4 => session.clone().prop_map(|(host, target, daemon)| Act::Logout { host, target, daemon }),
        2 => session.prop_map(|(host, target, daemon)| Act::Lose { host, target, daemon }),
        2 => Just(Act::Release),
    ]
}

fn target_name(n: u8) -> Iqn {
    format!("iqn.2026-11.io.lus:t{n}").parse().unwrap()
}

fn host_name(n: u8) -> Iqn {
    format!("iqn.1993-08.org.debian:01:h{n}").parse().unwrap()
}

fn group_name(n: u8) -> GroupName {
    format!("g{n}").parse().unwrap()
}

fn lu_name(n: u8) -> LuName {
    format!("null:n{n}").parse().unwrap()
}

/// A current or past session: target, host and daemon.
type Session = (Iqn, Iqn, u8);

struct Site {
    /// The map in every epoch, from 1 on.
    maps: Vec<LusMap>,
    logins: Logins,
    /// For each daemon, the index in `maps` of the map that it has applied.
    applied_map: [usize; 2],
    connected: BTreeSet<Session>,
    /// The disk that each session has seen at each LUN. Only an explicit logout clears an entry.
    disks: BTreeMap<Session, BTreeMap<Lun, LuId>>,
    /// LUNs for which the administrator has confirmed, rightly or not, that hosts deleted the old disk.
    deleted: BTreeSet<(Iqn, Lun)>,
}

impl Site {
    fn new() -> Self {
        let created =
            change::create(Uuid::from_u128(1), &Origin::new(Uuid::from_u128(1), Timestamp(1), "test"));
        let mut site = Self {
            maps: vec![LusMap::create(&created).unwrap()],
            logins: Logins::default(),
            applied_map: [0; 2],
            connected: BTreeSet::new(),
            disks: BTreeMap::new(),
            deleted: BTreeSet::new(),
        };
        for n in 0..2 {
            site.register(n);
            site.change(|map, o| target::create(map, o, &target_name(n), n == 0)).unwrap();
        }
        (0..4).for_each(|n| site.add_lu(n));
        (0..3).for_each(|n| drop(site.change(|map, o| host::add(map, o, &target_name(1), &host_name(n)))));
        site
    }

    fn map(&self) -> &LusMap {
        self.maps.last().unwrap()
    }

    fn change(
        &mut self,
        intent: impl Fn(&LusMap, &Origin) -> Result<Change, Refusal>,
    ) -> Result<(), Refusal> {
        let epoch = self.map().epoch().next();
        let origin = Origin::new(Uuid::from_u128(epoch.0.into()), Timestamp(epoch.0), "test");
        if let Change::Make { increment, .. } = intent(self.map(), &origin)? {
            let next = self.map().apply(&increment).unwrap();
            assert_eq!(next.check(), Ok(()));
            self.maps.push(next);
        }
        Ok(())
    }

    fn add_lu(&mut self, n: u8) {
        let LuName::Null(name) = lu_name(n) else { unreachable!() };
        let id = LuId(Uuid::from_u128(self.map().epoch().0.into()));
        let request = AddLu::new(id, Backend::Null { name, size_bytes: 4096 });
        self.change(|map, o| lu::add(map, o, &request)).unwrap();
    }

    fn register(&mut self, n: u8) {
        let nonce = self.map().epoch();
        let request = Register {
            id: format!("d{n}").parse().unwrap(),
            portals: Vec::new(),
            hostname: "host".to_owned(),
            version: "1".to_owned(),
            control_addr: format!("127.0.0.1:0/{nonce}").parse().unwrap(),
            data_addrs: Vec::new(),
            peer: None,
        };
        self.change(|map, o| daemon::register(map, o, &request)).unwrap();
        self.applied_map[usize::from(n)] = self.maps.len() - 1;
    }

    fn daemon(&self, n: u8) -> InstanceKey {
        self.map().daemon(&format!("d{n}").parse().unwrap()).unwrap().key()
    }

    /// Records which disk the session sees at each LUN. Fails if the host saw another disk there before, unless the
    /// administrator confirmed that hosts deleted it.
    fn scan_luns(&mut self, session: &Session) -> Result<(), TestCaseError> {
        let (target, host, daemon) = session;
        let map = &self.maps[self.applied_map[usize::from(*daemon)]];
        for (lun, lu) in map.view(target, host) {
            for daemon in 0..2 {
                let known =
                    self.disks.get(&(target.clone(), host.clone(), daemon)).and_then(|disks| disks.get(&lun));
                let new = known.is_some_and(|known| *known != lu.id);
                let confirmed = self.deleted.contains(&(target.clone(), lun));
                prop_assert!(
                    !new || confirmed,
                    "{host} knows LUN {lun} of {target} as {known:?}, and finds {}",
                    lu.id
                );
            }
            self.disks.entry(session.clone()).or_default().insert(lun, lu.id);
        }
        Ok(())
    }

    fn act(&mut self, act: &Act) -> Result<(), TestCaseError> {
        match *act {
            Act::Map { target, lu, lun, host, deleted } => {
                let lun = lun.and_then(|lun| Lun::new(lun.into()));
                let request = MapLun {
                    target: target_name(target),
                    lu: lu_name(lu),
                    lun,
                    host: host.map(host_name),
                    deleted,
                    read_only: false,
                };
                let logins = self.logins.clone();
                if self.change(|map, o| lun::map(map, o, &request, &logins)).is_ok()
                    && deleted
                    && let Some(lun) = lun
                {
                    self.deleted.insert((request.target, lun));
                }
            }
            Act::Unmap { target, lu, host } => {
                let (target, lu, host) = (target_name(target), lu_name(lu), host.map(host_name));
                let request = UnmapLun { target, lu, lun: None, host };
                let _ = self.change(|map, o| lun::unmap(map, o, &request));
            }
            Act::Join(group, host, deleted) => {
                let (target, logins) = (target_name(1), self.logins.clone());
                let (name, hosts) = (group_name(group), [host_name(host)]);
                let quarantine = QuarantineContext { logins: &logins, deleted };
                let joined = self.change(|map, o| group::add(map, o, &target, &name, &hosts, quarantine));
                if joined.is_ok() && deleted {
                    // The administrator has confirmed that the host deleted its old disks. That permits a different
                    // disk at every LUN of the group, including the automatically numbered ones.
                    let luns = self.map().group(&target, &name).unwrap().luns.clone();
                    self.deleted.extend(luns.iter().map(|group_lun| (target.clone(), group_lun.lun)));
                }
            }
            Act::Leave(group, host) => {
                let (name, hosts) = (group_name(group), [host_name(host)]);
                let _ = self.change(|map, o| {
                    group::leave(map, o, (&target_name(1), &name), &hosts, LunsOnLeave::Unmap)
                });
            }
            Act::MapGroup { group, lu, lun, deleted } => {
                let (target, logins) = (target_name(1), self.logins.clone());
                let lun = lun.and_then(|lun| Lun::new(lun.into()));
                let (group, lu) = (group_name(group), lu_name(lu));
                let request = MapGroupLun { target, group, lu, lun, read_only: false };
                let quarantine = QuarantineContext { logins: &logins, deleted };
                if self.change(|map, o| group::map_lun(map, o, &request, quarantine)).is_ok() && deleted {
                    // The administrator has confirmed that hosts deleted the old disk. That permits a different disk
                    // only at an explicitly requested LUN, because an automatically chosen LUN is unused or already has
                    // this disk.
                    self.deleted.extend(lun.map(|lun| (request.target, lun)));
                }
            }
            Act::UnmapGroup(group, lu) => {
                let (target, group) = (target_name(1), group_name(group));
                let _ = self.change(|map, o| group::unmap_lun(map, o, (&target, &group), &lu_name(lu), None));
            }
            Act::RemakeLu(n) => {
                self.change(|map, o| lu::remove(map, o, &lu_name(n), true)).unwrap();
                self.add_lu(n);
            }
            Act::RemakeTarget(n, open) => {
                self.change(|map, o| target::remove(map, o, &target_name(n), true)).unwrap();
                self.change(|map, o| target::create(map, o, &target_name(n), open)).unwrap();
            }
            Act::RemakeHost(t, h) => {
                let _ = self.change(|map, o| host::remove(map, o, &target_name(t), &host_name(h), true));
                self.change(|map, o| host::add(map, o, &target_name(t), &host_name(h))).unwrap();
            }
            Act::Follow(daemon, epochs) => {
                for _ in 0..epochs {
                    let applied_map = &mut self.applied_map[usize::from(daemon)];
                    *applied_map = (*applied_map + 1).min(self.maps.len() - 1);
                    for session in self.connected.clone().iter().filter(|session| session.2 == daemon) {
                        self.scan_luns(session)?;
                    }
                }
            }
            Act::List(daemon) => {
                let epoch = self.maps[self.applied_map[usize::from(daemon)]].epoch();
                self.logins.set_watermark(LoginWatermark { daemon: self.daemon(daemon), epoch });
            }
            Act::Restart(daemon) => {
                self.connected.retain(|session| session.2 != daemon);
                self.register(daemon);
            }
            Act::Login { host, target, daemon } => {
                let (target, host) = (target_name(target), host_name(host));
                let map = &self.maps[self.applied_map[usize::from(daemon)]];
                if map.admits(&target, &host) {
                    self.logins.insert(Login {
                        target: target.clone(),
                        initiator: host.to_string(),
                        daemon: self.daemon(daemon).id,
                        since: map.epoch(),
                        when: Timestamp(0),
                    });
                    self.connected.insert((target.clone(), host.clone(), daemon));
                    self.scan_luns(&(target, host, daemon))?;
                }
            }
            Act::Logout { host, target, daemon } => {
                let session = (target_name(target), host_name(host), daemon);
                if self.connected.remove(&session) {
                    self.disks.remove(&session);
                    self.logins.remove(&session.0, session.1.as_str(), &self.daemon(daemon).id);
                }
            }
            Act::Lose { host, target, daemon } => {
                self.connected.remove(&(target_name(target), host_name(host), daemon));
            }
            Act::Release => {
                let logins = self.logins.clone();
                self.change(|map, o| known::release(map, o, &logins)).unwrap();
            }
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 160, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn host_never_sees_another_disk_at_a_known_lun_unless_the_admin_confirmed_its_deletion(acts in proptest::collection::vec(act(), 1..120)) {
        let mut site = Site::new();
        for act in &acts {
            site.act(act)?;
        }
        // Once all hosts have logged out and every daemon has reported it, no LUN stays quarantined.
        for act in [Act::Follow(0, 255), Act::Follow(1, 255), Act::List(0), Act::List(1)] {
            site.act(&act)?;
        }
        let gone: Vec<Session> = site.disks.keys().cloned().collect();
        let all = (0..3).flat_map(|h| (0..2).flat_map(move |t| (0..2).map(move |d| (target_name(t), host_name(h), d))));
        for (target, host, daemon) in all.chain(gone) {
            site.logins.remove(&target, host.as_str(), &site.daemon(daemon).id);
        }
        site.act(&Act::Release)?;
        prop_assert_eq!(site.map().all_quarantined_luns().count(), 0);
    }
}

#[test]
fn host_that_knew_another_disk_at_a_groups_lun_joins_only_if_the_admin_confirms_its_deletion() {
    let map_to_group = |lu, lun| Act::MapGroup { group: 0, lu, lun, deleted: false };
    let mut site = Site::new();
    let mut acts = vec![Act::Join(0, 2, false)];
    acts.extend((0..4).map(|lu| map_to_group(lu, None)));
    acts.extend([Act::Follow(1, 255), Act::Login { host: 2, target: 1, daemon: 1 }]);
    acts.extend([Act::RemakeLu(3), Act::Leave(0, 2), map_to_group(3, None), Act::Join(0, 2, false)]);
    acts.iter().for_each(|act| site.act(act).unwrap());
    assert_eq!(site.map().view(&target_name(1), &host_name(2)).count(), 0, "LUN 3 is quarantined");
    site.act(&Act::Join(0, 2, true)).unwrap();
    site.act(&Act::Follow(1, 255)).unwrap();
    assert_eq!(site.map().view(&target_name(1), &host_name(2)).count(), 4);
}

#[test]
fn unmapped_lun_is_not_reused_until_its_host_logs_out_and_all_daemons_update_their_login_lists() {
    let mut site = Site::new();
    let request = MapLun {
        target: target_name(0),
        lu: lu_name(0),
        lun: None,
        host: None,
        deleted: false,
        read_only: false,
    };
    let logins = Logins::default();
    site.change(|map, o| lun::map(map, o, &request, &logins)).unwrap();
    site.act(&Act::Follow(0, 255)).unwrap();
    site.act(&Act::Login { host: 1, target: 0, daemon: 0 }).unwrap();
    site.act(&Act::Unmap { target: 0, lu: 0, host: None }).unwrap();
    let status = |site: &Site| {
        let known = site.map().all_quarantined_luns().next().unwrap();
        site.map().quarantine_status(known, &site.logins)
    };
    assert_eq!(status(&site), LunQuarantine::Hosts(vec![host_name(1).to_string()]));
    site.act(&Act::Logout { host: 1, target: 0, daemon: 0 }).unwrap();
    let all = ["d0", "d1"].map(|id| id.parse().unwrap());
    assert_eq!(
        status(&site),
        LunQuarantine::Unreported(all.to_vec()),
        "the daemons may still expose the LUN"
    );
    for daemon in 0..2 {
        site.act(&Act::Follow(daemon, 255)).unwrap();
        site.act(&Act::List(daemon)).unwrap();
    }
    assert_eq!(status(&site), LunQuarantine::Free);
    assert_eq!(
        site.map().next_lun(&target_name(0)).map(Lun::number),
        Some(1),
        "LUN 0 stays quarantined until it is released"
    );
    site.act(&Act::Release).unwrap();
    assert_eq!(site.map().next_lun(&target_name(0)).map(Lun::number), Some(0));
    assert!(site.map().epoch() > Epoch(1));
}
