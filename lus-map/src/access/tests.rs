//! Checks the comparisons against an oracle that tries every request on a plain description of a site.

mod returns;

use std::net::IpAddr;

use proptest::prelude::*;

use super::*;
use crate::change::lu::AddLu;
use crate::change::lun::MapLun;
use crate::secrets::TlsChange;
use crate::testing::{START, first, seeded};
use crate::tls::TlsKey;
use crate::{
    Backend, Change, Chap, Credentials, DhchapKey, Epoch, HostKey, Logins, Network, Origin, Refusal, change,
};

const RULES: [&[&str]; 4] = [&[], &["10.0.0.0/8"], &["10.1.0.0/16"], &["10.1.0.0/16", "192.0.2.0/24"]];
const ADDRESSES: [&str; 4] = ["10.1.0.1", "10.2.0.1", "192.0.2.1", "198.51.100.1"];
/// The number of hosts that a site can list. The host with this number is never listed.
const HOSTS: usize = 2;
const DISKS: usize = 2;

#[derive(Debug, Clone, Default)]
struct HostEntry {
    rule: usize,
    key: Option<u8>,
    tls_key: Option<u8>,
    /// For each disk, whether the host's own mapping is writable. A shared mapping replaces it.
    own: [Option<bool>; DISKS],
}

/// One subsystem.
#[derive(Debug, Clone, Default)]
struct Site {
    open: bool,
    rule: usize,
    key: Option<u8>,
    shared: [Option<bool>; DISKS],
    hosts: [Option<HostEntry>; HOSTS],
}

#[derive(Debug, Clone, Copy)]
struct Request {
    host: usize,
    source: IpAddr,
    key: Option<u8>,
    tls_key: Option<u8>,
    disk: usize,
    writes: bool,
}

fn origin() -> Origin {
    crate::testing::origin(Epoch(1), START)
}

fn then(map: &LusMap, request: impl Fn(&LusMap, &Origin) -> Result<Change, Refusal>) -> LusMap {
    match request(map, &origin()).unwrap() {
        Change::Make { increment, .. } => map.apply(&increment).unwrap(),
        Change::Already { .. } => map.clone(),
    }
}

fn lu_id(disk: usize) -> LuId {
    LuId(uuid::Uuid::from_u128(disk as u128 + 1))
}

fn disk_name(disk: usize) -> String {
    format!("rbd/{disk}")
}

fn add_disk(map: &LusMap, origin: &Origin, disk: usize, id: LuId) -> Result<Change, Refusal> {
    let image = crate::ImageSpec::new("rbd", "", &disk.to_string()).unwrap();
    change::lu::add(map, origin, &AddLu::new(id, Backend::Rbd { image, image_id: format!("1{disk}") }))
}

fn mapping(target: &Iqn, host: Option<usize>, disk: usize, writable: bool) -> MapLun {
    let (lu, lun) = (disk_name(disk).parse().unwrap(), crate::Lun::new(disk as u16 + 1));
    MapLun { target: target.clone(), lu, lun, host: host.map(host_name), deleted: true, read_only: !writable }
}

fn target() -> Iqn {
    "nqn.s".parse().unwrap()
}

fn host_name(number: usize) -> Iqn {
    format!("nqn.h{number}").parse().unwrap()
}

fn networks(rule: usize) -> Vec<Network> {
    RULES[rule].iter().map(|it| it.parse().unwrap()).collect()
}

fn chap(key: u8) -> Chap {
    let initiator = Credentials::new("name", DhchapKey::encode(&[key; 32])).unwrap();
    Chap { initiator, target: None, changed: origin().when }
}

impl Site {
    fn allows(&self, request: &Request) -> bool {
        let entry = self.hosts.get(request.host).and_then(Option::as_ref);
        let host = entry.cloned().unwrap_or_default();
        let is_inside = |rule| rule == 0 || networks(rule).iter().any(|it| it.contains(request.source));
        (self.open || entry.is_some())
            && is_inside(self.rule)
            && is_inside(host.rule)
            && host.key.or(self.key).is_none_or(|key| request.key == Some(key))
            && host.tls_key.is_none_or(|key| request.tls_key == Some(key))
            && self.shared[request.disk].or(host.own[request.disk]).is_some_and(|it| it || !request.writes)
    }

    fn build(&self) -> (LusMap, Secrets) {
        let (target, mut secrets) = (target(), Secrets::new(Default::default()));
        let mut map = (0..DISKS)
            .fold(first(), |map, disk| then(&map, |map, origin| add_disk(map, origin, disk, lu_id(disk))));
        map = then(&map, |map, origin| change::target::create(map, origin, &target, self.open));
        map = then(&map, |map, origin| change::allow::target(map, origin, &target, &networks(self.rule)));
        if let Some(key) = self.key {
            secrets = secrets.set(&Subject::Target(target.clone()), chap(key)).unwrap();
        }
        let mut mappings = Vec::from_iter((0..DISKS).map(|disk| (None, disk, self.shared[disk])));
        for (number, entry) in self.hosts.iter().enumerate() {
            let (Some(entry), host) = (entry, host_name(number)) else { continue };
            map = then(&map, |map, origin| change::host::add(map, origin, &target, &host));
            map = then(&map, |map, origin| {
                change::allow::host(map, origin, &target, &host, &networks(entry.rule))
            });
            if let Some(key) = entry.key {
                secrets = secrets.set(&Subject::Host(target.clone(), host.clone()), chap(key)).unwrap();
            }
            if let Some(key) = entry.tls_key {
                map = then(&map, |map, origin| change::host::require_tls(map, origin, &target, &host, true));
                let host = HostKey { target: target.clone(), initiator: host.clone() };
                let add = [(host, TlsChange::Add(TlsKey::new([key; 32])))];
                secrets = secrets.with_tls(&add, origin().when).unwrap().unwrap();
            }
            let own = (0..DISKS).filter(|disk| self.shared[*disk].is_none());
            mappings.extend(own.map(|disk| (Some(number), disk, entry.own[disk])));
        }
        for (host, disk, writable) in mappings {
            let Some(writable) = writable else { continue };
            let request = mapping(&target, host, disk, writable);
            map = then(&map, |map, origin| change::lun::map(map, origin, &request, &Logins::default()));
        }
        (map, secrets)
    }

    /// Takes the settings from `other` whose bits are set in `mask`.
    fn mixed(&self, other: &Self, mask: u16) -> Self {
        let from = |bit: usize| if mask >> bit & 1 == 1 { other } else { self };
        let host = |number: usize| {
            let entry = |bit: usize| from(4 + 5 * number + bit).hosts[number].clone();
            let field = |bit| entry(bit).unwrap_or_default();
            entry(0).map(|_| HostEntry {
                rule: field(1).rule,
                key: field(2).key,
                tls_key: field(3).tls_key,
                own: field(4).own,
            })
        };
        let hosts = std::array::from_fn(host);
        Self { open: from(0).open, rule: from(1).rule, key: from(2).key, shared: from(3).shared, hosts }
    }
}

fn requests() -> Vec<Request> {
    let (keys, mut all) = ([None, Some(1), Some(2)], Vec::new());
    for host in 0..=HOSTS {
        for source in ADDRESSES.map(|it| it.parse().unwrap()) {
            for (key, tls_key) in keys.into_iter().flat_map(|key| keys.map(|tls_key| (key, tls_key))) {
                let request = |disk, writes| Request { host, source, key, tls_key, disk, writes };
                all.extend((0..DISKS).flat_map(|disk| [request(disk, false), request(disk, true)]));
            }
        }
    }
    all
}

fn compare(before: &Site, after: &Site) -> Vec<Widening> {
    let (before, after) = (before.build(), after.build());
    widenings(
        &Access::new(&before.0, Some(&before.1)),
        &Access::new(&after.0, Some(&after.1)),
        &Remembered::default(),
    )
}

/// Whether `widening` can be the reason why `request` has become possible.
fn explains(widening: &Widening, request: &Request, before: &Site, after: &Site) -> bool {
    let is_outside = |rule: &[Network]| !rule.iter().any(|it| it.contains(request.source));
    let is_disk = |disk: &Disk| disk.id == lu_id(request.disk);
    let is_listed = [before, after].iter().any(|it| it.hosts.get(request.host).is_some_and(Option::is_some));
    let host = is_listed.then(|| host_name(request.host));
    match widening {
        Widening::Admits(_, whom, disks) => *whom == host && disks.iter().any(is_disk),
        Widening::Key(_, whom) => *whom == host,
        Widening::Ends(it) => {
            it.entry.host().is_none_or(|it| Some(it) == host.as_ref())
                && match &it.restriction {
                    Restriction::ReadOnly => request.writes && it.entry.disk().is_some_and(is_disk),
                    Restriction::Sources(rule) => is_outside(rule),
                    Restriction::Tls | Restriction::Key => true,
                    Restriction::HostList
                    | Restriction::Portals(_)
                    | Restriction::Limits(_)
                    | Restriction::RegisterByName => false,
                }
        }
    }
}

fn sites() -> impl Strategy<Value = Site> {
    let key = || prop::option::of(1..=2_u8);
    let host = (0..RULES.len(), key(), key(), any::<[Option<bool>; DISKS]>())
        .prop_map(|(rule, key, tls_key, own)| HostEntry { rule, key, tls_key, own });
    let hosts = prop::array::uniform2(prop::option::weighted(0.8, host));
    (any::<bool>(), 0..RULES.len(), key(), any::<[Option<bool>; DISKS]>(), hosts)
        .prop_map(|(open, rule, key, shared, hosts)| Site { open, rule, key, shared, hosts })
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn revocation_waits_for_the_disk_of_every_request_that_becomes_impossible(before in sites(), other in sites(), masks: [u16; 2]) {
        let after = before.mixed(&other, masks[0] & masks[1]);
        let (old, new) = (before.build().0, after.build().0);
        let revoked = revoked_lus(&old, &new, &old.diff(&new)).unwrap_or_default();
        // A connection outlasts its keys, but not a new need for TLS.
        let keys = [None, Some(1), Some(2)];
        let goes_on = |it: &Request| {
            keys.iter().any(|key| keys.iter().any(|tls| after.allows(&Request { key: *key, tls_key: it.tls_key.and(*tls), ..*it })))
        };
        for request in requests().iter().filter(|it| before.allows(it) && !goes_on(it)) {
            prop_assert!(revoked.contains(&lu_id(request.disk)), "{request:?}");
        }
        for host in (0..=HOSTS).map(host_name) {
            let lost = Access::new(&old, None).lost_disks(&Access::new(&new, None), &target(), Some(&host));
            prop_assert!(lost.iter().all(|(it, _)| revoked.contains(&it.lu)));
        }
    }

    #[test]
    fn every_request_that_becomes_possible_is_named(before in sites(), other in sites(), masks: [u16; 2]) {
        // Few settings change at once, so that one widening does not stand in for another.
        let after = before.mixed(&other, masks[0] & masks[1]);
        let found = compare(&before, &after);
        for request in requests().iter().filter(|it| after.allows(it) && !before.allows(it)) {
            prop_assert!(found.iter().any(|it| explains(it, request, &before, &after)), "{request:?}: {found:?}");
        }
    }

    #[test]
    fn unchanged_or_restricted_access_is_no_widening(before in sites(), steps: [bool; 6]) {
        let mut after = before.clone();
        after.open &= !steps[0];
        if steps[1] && !after.open {
            after.hosts[0] = None;
        }
        if steps[2] {
            after.rule = 2;
        }
        if steps[3] {
            after.shared = after.shared.map(|it| it.map(|_| false));
        }
        if steps[4] {
            after.key = after.key.or(Some(1));
        }
        if let Some(host) = after.hosts[1].as_mut().filter(|_| steps[5]) {
            (host.rule, host.tls_key, host.own) = (2, host.tls_key.or(Some(1)), [None; DISKS]);
        }
        prop_assert_eq!(compare(&before, &after), Vec::new());
        let (wide, narrow) = (before.build().0, after.build().0);
        prop_assert_eq!(revoked_lus(&narrow, &wide, &narrow.diff(&wide)), None, "the reverse revokes nothing");
    }
}

#[test]
fn host_that_leaves_an_open_target_loses_each_protection() {
    let host = HostEntry { rule: 1, key: Some(1), tls_key: Some(1), ..HostEntry::default() };
    let after = Site { open: true, ..Site::default() };
    let before = Site { hosts: [Some(host), None], ..after.clone() };
    assert_eq!(
        Vec::from_iter(compare(&before, &after).iter().map(ToString::to_string)),
        ["address rule 10.0.0.0/8", "TLS requirement", "authentication"]
            .map(|it| format!("ends the {it} of host 'nqn.h0' of target 'nqn.s'"))
    );
}

#[test]
fn stored_tls_key_shows_the_requirement_of_a_lost_map() {
    let site = |tls_key| Site {
        hosts: [Some(HostEntry { tls_key, ..HostEntry::default() }), None],
        ..Site::default()
    };
    let (lost, (with_tls, secrets)) = (first(), site(Some(1)).build());
    let ends_tls = |map: &LusMap| {
        let found = ended(
            &Access::new(&lost, Some(&secrets)),
            &Access::new(map, Some(&secrets)),
            &Remembered::default(),
        );
        found.iter().any(|it| it.restriction == Restriction::Tls)
    };
    assert!(ends_tls(&site(None).build().0) && !ends_tls(&with_tls));
}

#[test]
fn rule_can_move_between_a_host_and_its_target() {
    let site = |of_target, rule| Site {
        rule: of_target,
        hosts: [Some(HostEntry { rule, ..HostEntry::default() }), None],
        ..Site::default()
    };
    assert_eq!(compare(&site(0, 2), &site(2, 0)), []);
    assert_eq!(compare(&site(2, 0), &site(0, 2)), []);
    assert_eq!(compare(&site(0, 2), &site(1, 0)).len(), 1);
}
