//! Removes a site, and adds its hosts and disks again without restrictions.

use super::*;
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
        if ended(&before, &after, &self.remembered).iter().any(|end| !end.is_covered) {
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
    fn rebuilt_site_allows_the_same_requests(site in sites(), [new_ids, hosts_first, at_once, has_keys] in any::<[bool; 4]>()) {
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
        let new = target();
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
fn target_with_another_name_inherits_nothing_and_the_old_name_keeps_its_rules() {
    let host = HostEntry { rule: 2, own: [Some(false), None], ..HostEntry::default() };
    let mut client = Client::new(Site { rule: 1, hosts: [Some(host), None], ..Site::default() }.build());
    client.remove_target();
    for (name, is_restricted) in [("nqn.other".parse().unwrap(), false), (target(), true)] {
        assert!(client.send(|map, origin| change::target::create(map, origin, &name, false)));
        assert!(client.add_host(&name, 0) && client.attach(&name, Some(0), 0));
        let map = &client.map;
        let has_rule = [&map.target(&name).unwrap().allow, &map.host(&name, &host_name(0)).unwrap().allow]
            .map(|it| !it.is_empty());
        assert_eq!((has_rule, map.luns(&name).all(|it| it.read_only)), ([is_restricted; 2], is_restricted));
    }
}

#[test]
fn read_only_host_cannot_write_through_a_mapping_for_all_hosts_or_an_open_target() {
    for open in [false, true] {
        let mut client = with_host(HostEntry { own: [Some(false), None], ..HostEntry::default() });
        client.remove_target();
        assert!(client.send(|map, origin| change::target::create(map, origin, &target(), open)));
        assert!(!(client.attach(&target(), None, 0) && client.add_host(&target(), 0)));
    }
}

#[test]
fn target_cannot_return_open_while_a_former_host_has_an_address_rule() {
    let mut client = with_host(HostEntry { rule: 1, ..HostEntry::default() });
    client.remove_target();
    assert!(!client.send(|map, origin| change::target::create(map, origin, &target(), true)));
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
fn only_entries_with_restrictions_are_remembered() {
    let mut client = with_host(HostEntry { rule: 1, own: [Some(true), Some(false)], ..HostEntry::default() });
    let (before, after) = (Access::new(&client.map, None), first());
    client.remembered.add_removals(&before, &Access::new(&after, None), START);
    assert_eq!(client.remembered.iter().count(), 2);
}

#[test]
fn entries_of_1_0_0_rc_1_open_without_its_guesses() {
    let raw = [
        &b"\x08\x01"[..],
        // A target with a need for a key, `superseded` and `rename_us`.
        b"\x12\x0d\x0a\x05nqn.s\x48\x01\x60\x01\x68\x07",
        // A host without restrictions.
        b"\x12\x0e\x0a\x05nqn.s\x12\x05nqn.h",
        // A pair of hosts.
        b"\x1a\x0e\x0a\x05nqn.s\x1a\x05nqn.t",
    ];
    let remembered = Remembered::decode(1, &raw.concat()).unwrap();
    let entries = Vec::from_iter(remembered.iter().map(|(entry, it)| (entry.clone(), it.rules.key)));
    assert_eq!(entries, [(Entry::Target(target()), true)]);
}

fn full_list() -> Remembered {
    use prost::Message;

    use crate::map::wire::pb;
    let removal =
        |version| pb::Removal { target: format!("nqn.t{version}"), version, key: true, ..Default::default() };
    let full = pb::Remembered { min_writer: 1, removals: (0..REMEMBERED_MAX as u64).map(removal).collect() };
    Remembered::decode(REMEMBERED_MAX as u64, &full.encode_to_vec()).unwrap()
}

#[test]
fn oldest_restriction_makes_room_and_is_counted() {
    let mut remembered = full_list();
    let (map, _) = Site { rule: 1, ..Site::default() }.build();
    assert_eq!(remembered.add_removals(&Access::new(&map, None), &Access::new(&first(), None), START), 1);
    let has = |name: &str| remembered.rules(&Entry::Target(name.parse().unwrap())).is_some();
    assert!(!has("nqn.t0") && has("nqn.t1") && has("nqn.s"));
}
