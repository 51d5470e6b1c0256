//! Removes a site, and adds its hosts and disks again without restrictions.

use super::*;
use crate::access::remembered::UNMAPPED_WRITES;
use crate::{Limits, LimitsUpdate};

/// Changes a map as the REST API does.
struct Client {
    map: LusMap,
    secrets: Secrets,
    remembered: Remembered,
}

impl Client {
    fn new((map, secrets): (LusMap, Secrets)) -> Self {
        Self { map, secrets, remembered: Remembered::default() }
    }

    /// Returns false if the change is refused.
    fn send(&mut self, request: impl Fn(&LusMap, &Origin) -> Result<Change, Refusal>) -> bool {
        let Ok(Change::Make { increment, .. }) = request(&self.map, &origin()) else { return true };
        let (plain, mut secrets) = (self.map.apply(&increment).unwrap(), self.secrets.clone());
        let (before, after) =
            (Access::new(&self.map, Some(&self.secrets)), Access::new(&plain, Some(&self.secrets)));
        let kept =
            reinstate((&before, &after), &increment, &ended(&before, &after, &self.remembered)).unwrap();
        for subject in &kept.keys {
            secrets = secrets.set(subject, chap(9)).unwrap();
        }
        let map = then(&self.map, |_, _| Ok(kept.change.clone()));
        assert_eq!(map.check(), Ok(()));
        let after = Access::new(&map, Some(&secrets));
        if ended(&before, &after, &self.remembered).iter().any(|end| !end.is_covered && !end.is_waived) {
            return false;
        }
        self.remembered.add_removals(&before, &after, START);
        self.remembered = Remembered::decode(self.remembered.version + 1, &self.remembered.encode()).unwrap();
        self.remembered.drop_returns(&before, &after, self.remembered.version);
        self.remembered.version += 1;
        (self.map, self.secrets) = (map, secrets);
        true
    }

    fn attach(&mut self, target: &Iqn, host: Option<usize>, disk: usize) -> bool {
        self.send(|map, origin| {
            change::lun::map(map, origin, &mapping(target, host, disk, true), &Logins::default())
        })
    }

    fn add_host(&mut self, target: &Iqn, host: usize) -> bool {
        self.send(|map, origin| change::host::add(map, origin, target, &host_name(host)))
    }

    fn remove_target(&mut self) {
        assert!(self.send(|map, origin| change::target::remove(map, origin, &target(), true)));
    }

    fn remove_host(&mut self, host: usize) {
        assert!(self.send(|map, origin| change::host::remove(
            map,
            origin,
            &target(),
            &host_name(host),
            true
        )));
        self.secrets =
            self.secrets.remove_host(&target(), &host_name(host)).unwrap().unwrap_or(self.secrets.clone());
    }

    /// Judges a request without keys by the entities themselves.
    fn allows(&self, target: &Iqn, request: &Request) -> bool {
        let host = host_name(request.host);
        let Some(entry) = self.map.host(target, &host) else { return false };
        let passes = |rule: &[Network]| rule.is_empty() || rule.iter().any(|it| it.contains(request.source));
        let mut luns = self.map.luns(target).filter(|it| it.host.as_ref().is_none_or(|it| *it == host));
        passes(&self.map.target(target).unwrap().allow)
            && passes(&entry.allow)
            && !entry.tls
            && self.secrets.at_login(Some(target), Some(&host)).is_none()
            && luns.any(|it| {
                self.map.lu_name(&it.lu) == disk_name(request.disk) && !(it.read_only && request.writes)
            })
    }
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn rebuilt_site_allows_the_same_requests(site in sites(), [renames, new_ids, hosts_first, at_once, has_keys] in any::<[bool; 5]>()) {
        let mut site = Site { open: false, key: site.key.filter(|_| has_keys), ..site };
        for host in site.hosts.iter_mut().flatten().filter(|_| !has_keys) {
            (host.key, host.tls_key) = (None, None);
        }
        let mut client = Client::new(site.build());
        let hosts = Vec::from_iter((0..HOSTS).filter(|it| site.hosts[*it].is_some()));
        hosts.iter().filter(|_| !at_once).for_each(|host| client.remove_host(*host));
        assert!(client.send(|map, origin| change::target::remove(map, origin, &target(), true)));
        client.secrets = Secrets::new(Default::default());
        for disk in (0..DISKS).filter(|_| new_ids) {
            assert!(client.send(|map, origin| change::lu::remove(map, origin, &disk_name(disk).parse().unwrap(), true)));
            assert!(client.send(|map, origin| add_disk(map, origin, disk, lu_id(disk + 10))));
        }
        let new: Iqn = if renames { "nqn.renamed".parse().unwrap() } else { target() };
        assert!(client.send(|map, origin| change::target::create(map, origin, &new, false)));
        assert!(hosts.iter().filter(|_| hosts_first).all(|host| client.add_host(&new, *host)));
        assert!((0..DISKS).filter(|it| site.shared[*it].is_some()).all(|disk| client.attach(&new, None, disk)));
        for host in hosts {
            let own = site.hosts[host].as_ref().unwrap().own;
            assert!(client.add_host(&new, host));
            assert!((0..DISKS).filter(|it| own[*it].is_some()).all(|disk| client.attach(&new, Some(host), disk)));
        }
        for request in requests().iter().filter(|it| it.key.is_none() && it.tls_key.is_none()) {
            prop_assert_eq!(client.allows(&new, request), site.allows(request), "{:?}", request);
        }
    }
}

fn with_host(host: HostEntry) -> Client {
    Client::new(Site { hosts: [Some(host), None], ..Site::default() }.build())
}

#[test]
fn host_that_uses_the_successor_is_refused_instead_of_being_restricted_there() {
    let mut client = with_host(HostEntry { rule: 1, own: [Some(true), None], ..HostEntry::default() });
    let other: Iqn = "nqn.other".parse().unwrap();
    client.remove_target();
    assert!(client.send(|map, origin| change::target::create(map, origin, &other, false)));
    assert!(client.add_host(&other, 0) && client.attach(&other, Some(0), 1));
    assert!(!client.attach(&other, Some(0), 0));
    assert!(client.add_host(&other, 1) && client.attach(&other, Some(1), 0), "another host is not concerned");
}

/// Adds a target that already serves host 1, so that it succeeds no other, and that lists host 0.
fn add_busy_target(client: &mut Client) -> Iqn {
    let other: Iqn = "nqn.other".parse().unwrap();
    assert!(client.send(|map, origin| change::target::create(map, origin, &other, false)));
    assert!(client.add_host(&other, 1) && client.attach(&other, Some(1), 1) && client.add_host(&other, 0));
    other
}

#[test]
fn move_of_a_disk_to_another_target_needs_a_confirmation_unless_that_has_its_own_rule() {
    // The host's address rule, whether it may write, and the address rule of the other target.
    for (rule, writes, other_rule, passes) in [
        (1, true, 0, false),
        (0, false, 0, false),
        (1, false, 2, false),
        (2, true, 1, true),
        (0, true, 0, true),
    ] {
        let mut client = with_host(HostEntry { rule, own: [Some(writes), None], ..HostEntry::default() });
        let other = add_busy_target(&mut client);
        assert!(client.send(|map, origin| change::allow::target(map, origin, &other, &networks(other_rule))));
        client.remove_host(0);
        assert_eq!(client.attach(&other, Some(0), 0), passes, "{rule} {writes} {other_rule}");
        assert!(client.map.hosts(&other).all(|host| host.allow.is_empty()));
    }
}

#[test]
fn idle_target_succeeds_a_removed_one_only_if_clock_skew_can_explain_its_age() {
    for (age_seconds, succeeds) in [(60, true), (86_400, false)] {
        let host = HostEntry { own: [Some(true), None], ..HostEntry::default() };
        let mut client = Client::new(Site { rule: 1, hosts: [Some(host), None], ..Site::default() }.build());
        let idle: Iqn = "nqn.idle".parse().unwrap();
        assert!(client.send(|map, origin| change::target::create(map, origin, &idle, false)));
        let without = then(&client.map, |map, origin| change::target::remove(map, origin, &target(), true));
        let when = crate::Timestamp(START.0 + age_seconds * 1_000_000);
        client.remembered.add_removals(&Access::new(&client.map, None), &Access::new(&without, None), when);
        client.map = without;
        assert!(client.add_host(&idle, 0));
        assert_eq!(client.attach(&idle, Some(0), 0), succeeds);
        assert_eq!(client.map.target(&idle).unwrap().allow, networks(usize::from(succeeds)));
    }
}

#[test]
fn first_disk_of_a_target_needs_a_confirmation_only_if_a_client_has_just_removed_a_restricted_one() {
    // The seconds between the API's removal and the creation, the old and the new address rule, and the old target's host.
    for (seconds, rule, own_rule, host, passes) in [
        (Some(9), 1, 0, 0, false),
        (Some(9), 1, 0, 1, true),
        (Some(9), 1, 2, 0, true),
        (Some(9), 0, 0, 0, true),
        (Some(900), 1, 0, 0, true),
        (None, 1, 0, 0, true),
    ] {
        let mut client = Client::new(Site { rule, ..Site::default() }.build());
        assert!(client.add_host(&target(), host));
        let (with, new): (_, Iqn) = (client.map.clone(), "nqn.renamed".parse().unwrap());
        client.remove_target();
        if let Some(when) = seconds.map(|seconds| crate::Timestamp(START.0 + seconds * 1_000_000)) {
            client.remembered.add_possible_renames(
                &Access::new(&with, None),
                &Access::new(&client.map, None),
                when,
            );
        }
        assert!(client.send(|map, origin| change::target::create(map, origin, &new, false)));
        assert!(client.send(|map, origin| change::allow::target(map, origin, &new, &networks(own_rule))));
        assert!(client.add_host(&new, 0));
        assert_eq!(client.attach(&new, Some(0), 0), passes, "{seconds:?} {rule} {own_rule} {host}");
        assert_eq!(client.map.target(&new).unwrap().allow, networks(own_rule));
    }
}

#[test]
fn second_way_to_a_disk_needs_no_confirmation() {
    let mut client = with_host(HostEntry { rule: 1, own: [Some(false), None], ..HostEntry::default() });
    let other = add_busy_target(&mut client);
    assert!(client.attach(&other, Some(0), 0));
}

#[test]
fn host_keeps_its_need_for_a_key_when_its_disk_moves_to_another_target() {
    let mut client = with_host(HostEntry { own: [Some(true), None], ..HostEntry::default() });
    client.secrets = client.secrets.set(&Subject::Host(target(), host_name(0)), chap(1)).unwrap();
    let other = add_busy_target(&mut client);
    client.remove_host(0);
    assert!(client.attach(&other, Some(0), 0));
    assert!(client.secrets.chap(&Subject::Host(other, host_name(0))).is_some());
}

#[test]
fn new_host_is_not_asked_about_a_removed_target_whose_hosts_are_unknown() {
    let mut client =
        Client::new(Site { open: true, rule: 1, shared: [Some(true), None], ..Site::default() }.build());
    let other = add_busy_target(&mut client);
    assert!(client.attach(&other, None, 0));
    client.remove_target();
    assert!(client.add_host(&other, 2));
    assert!(client.map.hosts(&other).all(|host| host.allow.is_empty()));
}

#[test]
fn rule_of_an_open_target_follows_its_disk_to_a_successor() {
    for open in [false, true] {
        let mut client =
            Client::new(Site { open: true, rule: 1, shared: [Some(true), None], ..Site::default() }.build());
        let other: Iqn = "nqn.other".parse().unwrap();
        client.remove_target();
        assert!(client.send(|map, origin| change::target::create(map, origin, &other, open)));
        assert!(client.attach(&other, None, 0) && client.add_host(&other, 0));
        assert_eq!(client.map.target(&other).unwrap().allow, networks(1));
    }
}

#[test]
fn read_only_host_cannot_write_through_a_mapping_for_all_hosts_or_an_open_target() {
    for open in [false, true] {
        let mut client = with_host(HostEntry { own: [Some(false), None], ..HostEntry::default() });
        let other: Iqn = "nqn.other".parse().unwrap();
        client.remove_target();
        assert!(client.send(|map, origin| change::target::create(map, origin, &other, open)));
        assert!(!(client.attach(&other, None, 0) && client.add_host(&other, 0)));
    }
}

#[test]
fn read_only_host_cannot_write_after_its_target_was_renamed_and_shared_the_disk() {
    let entry = |writes| Some(HostEntry { rule: 1, own: [Some(writes), None], ..HostEntry::default() });
    let mut client = Client::new(Site { hosts: [entry(false), entry(true)], ..Site::default() }.build());
    let mut old = target();
    for name in ["nqn.second", "nqn.third"] {
        let new: Iqn = name.parse().unwrap();
        assert!(client.send(|map, origin| change::target::remove(map, origin, &old, true)));
        assert!(client.send(|map, origin| change::target::create(map, origin, &new, false)));
        assert!(client.attach(&new, None, 0) && client.add_host(&new, 1));
        assert!(!client.add_host(&new, 0), "{name}");
        old = new;
    }
}

#[test]
fn lifted_rule_does_not_return() {
    let mut client = with_host(HostEntry { rule: 1, own: [Some(true), None], ..HostEntry::default() });
    for is_kept in [true, false] {
        client.remove_host(0);
        assert!(client.add_host(&target(), 0) && client.attach(&target(), Some(0), 0));
        assert_eq!(client.map.all_hosts().any(|it| !it.allow.is_empty()), is_kept);
        assert_eq!(client.remembered.iter().count(), 0);
        client.map =
            then(&client.map, |map, origin| change::allow::host(map, origin, &target(), &host_name(0), &[]));
    }
}

#[test]
fn limits_and_portals_return() {
    let (mut client, host) = (with_host(HostEntry::default()), host_name(0));
    let update = LimitsUpdate { write_iops: Some(Some(100)), ..LimitsUpdate::default() };
    let scope = change::portals::RestrictionScope::Host(host.clone());
    assert!(client.send(|map, origin| change::host::limit(map, origin, &target(), &host, &update)));
    assert!(client.send(|map, origin| change::portals::bind(map, origin, &target(), &scope, &networks(1))));
    let entry = client.map.host(&target(), &host).unwrap().clone();
    assert!(entry.limits != Limits::default() && !entry.portals.is_empty());
    client.remove_host(0);
    assert!(client.add_host(&target(), 0));
    assert_eq!(client.map.host(&target(), &host), Some(&entry));
}

#[test]
fn limits_follow_a_host_to_a_successor_in_which_it_has_disks() {
    let (other, host): (Iqn, _) = ("nqn.other".parse().unwrap(), host_name(0));
    let old = LimitsUpdate { iops: Some(Some(100)), write_iops: Some(Some(80)), ..LimitsUpdate::default() };
    let own = LimitsUpdate { iops: Some(Some(500)), write_iops: Some(Some(50)), ..LimitsUpdate::default() };
    for (own, wanted) in [(LimitsUpdate::NONE, "100 IOPS, write 80 IOPS"), (own, "100 IOPS, write 50 IOPS")] {
        let mut client = with_host(HostEntry { own: [Some(true), None], ..HostEntry::default() });
        assert!(client.send(|map, origin| change::host::limit(map, origin, &target(), &host, &old)));
        assert!(client.send(|map, origin| change::target::create(map, origin, &other, false)));
        assert!(client.add_host(&other, 0) && client.attach(&other, Some(0), 1));
        client.map = then(&client.map, |map, origin| change::host::limit(map, origin, &other, &host, &own));
        client.remove_target();
        assert!(client.attach(&other, Some(0), 0));
        assert_eq!(client.map.host(&other, &host).unwrap().limits.to_string(), wanted);
    }
}

#[test]
fn second_site_recognizes_a_removed_disk_by_its_name_unless_another_image_has_taken_that() {
    let add = |client: &mut Client, id, image_id: &str| {
        let image = crate::ImageSpec::new("rbd", "", "0").unwrap();
        let request = AddLu::new(lu_id(id), Backend::Rbd { image, image_id: image_id.to_owned() });
        assert!(client.send(|map, origin| change::lu::add(map, origin, &request)));
    };
    let remove = |client: &mut Client| {
        let name = disk_name(0).parse().unwrap();
        assert!(client.send(|map, origin| change::lu::remove(map, origin, &name, true)));
    };
    // The image that has the disk's name at the time of the backup. "10" is the original.
    for (in_backup, is_read_only) in [(None, true), (Some("10"), true), (Some("other"), false)] {
        let mut client = with_host(HostEntry { own: [Some(false), None], ..HostEntry::default() });
        client.remove_host(0);
        remove(&mut client);
        if let Some(image_id) = in_backup {
            add(&mut client, 10, image_id);
        }
        let saved = std::mem::take(&mut client.remembered);
        client.remembered.merge(&saved, &Access::new(&client.map, None), true);
        if in_backup.is_some() {
            remove(&mut client);
        }
        add(&mut client, 11, "mirrored");
        assert!(client.add_host(&target(), 0) && client.attach(&target(), Some(0), 0));
        assert_eq!(client.map.all_luns().any(|it| it.read_only), is_read_only, "{in_backup:?}");
    }
}

#[test]
fn late_cleanup_of_a_return_keeps_the_next_removal() {
    let mut client = with_host(HostEntry { rule: 1, ..HostEntry::default() });
    let (with, seen) = (client.map.clone(), client.remembered.version);
    client.remove_host(0);
    client.remembered.drop_returns(&Access::new(&client.map, None), &Access::new(&with, None), seen);
    assert_eq!(client.remembered.iter().count(), 1);
}

#[test]
fn writable_mappings_expire_and_restrictions_stay() {
    let mut client = with_host(HostEntry { rule: 1, own: [Some(true), Some(false)], ..HostEntry::default() });
    client.remove_host(0);
    assert_eq!(client.remembered.iter().count(), 3);
    client.remembered.version += UNMAPPED_WRITES;
    assert!(client.add_host(&target(), 1));
    assert_eq!(Vec::from_iter(client.remembered.iter().map(|(_, it)| it.rules.is_empty())), [false; 2]);
}

fn full_list() -> Remembered {
    use prost::Message;

    use crate::map::wire::pb;
    let removal =
        |version| pb::Removal { target: format!("nqn.t{version}"), version, key: true, ..Default::default() };
    let full = pb::Remembered {
        min_writer: 1,
        removals: (0..REMEMBERED_MAX as u64).map(removal).collect(),
        pairs: Vec::new(),
    };
    Remembered::decode(REMEMBERED_MAX as u64, &full.encode_to_vec()).unwrap()
}

#[test]
fn rule_follows_a_renamed_target_when_the_list_is_full() {
    let mut client = with_host(HostEntry { rule: 1, own: [Some(true), None], ..HostEntry::default() });
    client.remembered = full_list();
    let new: Iqn = "nqn.renamed".parse().unwrap();
    assert!(client.send(|map, origin| change::target::remove(map, origin, &target(), true)));
    assert!(client.send(|map, origin| change::target::create(map, origin, &new, false)));
    assert!(client.add_host(&new, 0) && client.attach(&new, Some(0), 0));
    assert_eq!(client.map.host(&new, &host_name(0)).unwrap().allow, networks(1));
}

#[test]
fn oldest_restriction_makes_room_and_is_counted() {
    let mut remembered = full_list();
    let (map, _) = Site { rule: 1, ..Site::default() }.build();
    assert_eq!(remembered.add_removals(&Access::new(&map, None), &Access::new(&first(), None), START), 1);
    let has = |name: &str| remembered.rules(&Entry::Target(name.parse().unwrap())).is_some();
    assert!(!has("nqn.t0") && has("nqn.t1") && has("nqn.s"));
}
