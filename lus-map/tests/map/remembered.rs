//! Runs random sequences of removals and additions on several targets with different networks. After each step, every
//! host must have exactly the access that the administrator has asked for.
//!
//! The administrator states restrictions with `lus`. Clients of the REST API cannot state any, and so rely on the
//! remembered ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lus_map::access::{Access, Remembered, ended, reinstate};
use lus_map::change::lu::AddLu;
use lus_map::change::lun::{MapLun, UnmapLun};
use lus_map::change::remap::{Audience, Remap};
use lus_map::change::{self, Change, Refusal};
use lus_map::{Backend, Iqn, Logins, LuId, LuName, Lun, LusMap, Network, Origin, Timestamp};
use proptest::prelude::*;
use uuid::Uuid;

const RULES: [&[&str]; 4] = [&[], &["10.1.0.0/16"], &["10.2.0.0/16"], &["10.1.0.0/24", "10.2.0.0/24"]];
const SOURCES: [&str; 5] = ["10.1.0.1", "10.1.1.1", "10.2.0.1", "10.2.1.1", "10.3.0.1"];
const DISKS: usize = 3;

/// Whether each disk is writable.
type Disks = BTreeMap<usize, bool>;

#[derive(Debug, Clone, Default)]
struct Host {
    rule: usize,
    own: Disks,
    /// A client has removed the host, and may add it again.
    is_idle: bool,
}

/// The access that the administrator has asked for in one target.
#[derive(Debug, Clone, Default)]
struct Target {
    rule: usize,
    shared: Disks,
    hosts: BTreeMap<Iqn, Host>,
}

/// The first field selects one of the existing targets, and the second often one of its hosts.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// `lus` creates a target whose new hosts get a disk, which other targets may have or have had.
    Create {
        rule: usize,
        disk: usize,
        is_shared: bool,
        writes: bool,
    },
    RestrictTarget(usize, usize),
    RestrictHost(usize, usize, usize),
    /// `lus` maps a disk for a host, or changes the mode of the mapping.
    Grant(usize, usize, usize, bool),
    /// `lus` replaces a mapping for all hosts by a writable one for each of the present hosts.
    Unshare(usize),
    /// `lus` serves the same hosts and disks through a new target on another network, and may remove the old one.
    Copy(usize, usize, bool),
    /// `lus` removes a target for good.
    Retire(usize),
    /// A client removes a host, or adds it again, as Cinder does.
    Toggle(usize, usize),
    /// A client adds a host that LUS has never seen, and gives it a disk.
    Join(usize, usize),
    /// A client removes everything and adds it again, as the Ceph Dashboard does.
    Rebuild {
        target: usize,
        hosts_first: bool,
        is_reversed: bool,
    },
}

#[derive(Clone, Copy, PartialEq)]
enum By {
    Lus,
    Api,
}

struct Site {
    map: LusMap,
    remembered: Remembered,
    asked: BTreeMap<Iqn, Target>,
    names: usize,
}

fn networks(rule: usize) -> Vec<Network> {
    RULES[rule].iter().map(|network| network.parse().unwrap()).collect()
}

fn passes(rule: &[Network], source: IpAddr) -> bool {
    rule.is_empty() || rule.iter().any(|network| network.contains(source))
}

fn disk_name(disk: usize) -> LuName {
    format!("null:d{disk}").parse().unwrap()
}

fn origin(epoch: u64) -> Origin {
    Origin::new(Uuid::from_u128(epoch.into()), Timestamp(epoch), "test")
}

impl Site {
    fn new() -> Self {
        let map = LusMap::create(&change::create(Uuid::from_u128(1), &origin(0))).unwrap();
        let mut site = Self { map, remembered: Remembered::default(), asked: BTreeMap::new(), names: 0 };
        for disk in 0..DISKS {
            let backend = Backend::Null { name: format!("d{disk}").parse().unwrap(), size_bytes: 4096 };
            let request = AddLu::new(LuId(Uuid::from_u128(disk as u128 + 1)), backend);
            site.commit(By::Lus, |map, origin| change::lu::add(map, origin, &request));
        }
        site
    }

    fn new_name(&mut self, kind: &str) -> Iqn {
        self.names += 1;
        format!("iqn.2026-11.io.lus:{kind}{}", self.names).parse().unwrap()
    }

    /// Follows the steps of a commit in `lus`.
    fn commit(&mut self, by: By, request: impl Fn(&LusMap, &Origin) -> Result<Change, Refusal>) {
        let origin = origin(self.map.epoch().0);
        let Change::Make { increment, .. } = request(&self.map, &origin).unwrap() else { return };
        let before = Access::new(&self.map, None);
        let mut next = self.map.apply(&increment).unwrap();
        if by == By::Api {
            let after = Access::new(&next, None);
            let ends = ended(&before, &after, &self.remembered);
            if let Change::Make { increment, .. } =
                reinstate((&before, &after), &increment, &ends).unwrap().change
            {
                next = self.map.apply(&increment).unwrap();
            }
            let left = ended(&before, &Access::new(&next, None), &self.remembered);
            assert!(!left.iter().any(|end| end.widens()), "'{}' is refused: {left:#?}", increment.why);
        }
        let after = Access::new(&next, None);
        self.remembered.add_removals(&before, &after, origin.when);
        self.remembered = Remembered::decode(self.remembered.version + 1, &self.remembered.encode()).unwrap();
        self.remembered.drop_returns(&before, &after, self.remembered.version);
        self.map = next;
    }

    fn add_host(&mut self, by: By, target: &Iqn, host: &Iqn) {
        self.commit(by, |map, origin| change::host::add(map, origin, target, host));
    }

    fn map_disk(&mut self, by: By, target: &Iqn, host: Option<&Iqn>, disk: usize, writes: bool) {
        let lu = disk_name(disk);
        let read_only = by == By::Lus && !writes;
        let add = |map: &LusMap, origin: &Origin, _| {
            let (target, lu, host) = (target.clone(), lu.clone(), host.cloned());
            let request = MapLun { target, lu, lun: Lun::new(disk as u16), host, deleted: true, read_only };
            change::lun::map(map, origin, &request, &Logins::default())
        };
        let remap = Remap {
            target,
            lu: &lu,
            audience: host.map_or(Audience::All, Audience::Host),
            lun: None,
            read_only,
        };
        self.commit(by, |map, origin| remap.replace(map, origin, add));
    }

    fn unmap_disk(&mut self, target: &Iqn, host: Option<&Iqn>, disk: usize) {
        let request =
            UnmapLun { target: target.clone(), lu: disk_name(disk), lun: None, host: host.cloned() };
        self.commit(By::Api, |map, origin| change::lun::unmap(map, origin, &request));
    }

    fn restrict_target(&mut self, name: &Iqn, rule: usize) {
        self.commit(By::Lus, |map, origin| change::allow::target(map, origin, name, &networks(rule)));
    }

    fn restrict_host(&mut self, name: &Iqn, host: &Iqn, rule: usize) {
        self.commit(By::Lus, |map, origin| change::allow::host(map, origin, name, host, &networks(rule)));
    }

    fn attach(&mut self, by: By, name: &Iqn, host: &Iqn, asked: &Host) {
        self.add_host(by, name, host);
        if by == By::Lus {
            self.restrict_host(name, host, asked.rule);
        }
        asked.own.iter().for_each(|(disk, writes)| self.map_disk(by, name, Some(host), *disk, *writes));
    }

    fn detach(&mut self, name: &Iqn, host: &Iqn, asked: &Host) {
        asked.own.keys().for_each(|disk| self.unmap_disk(name, Some(host), *disk));
        self.commit(By::Api, |map, origin| change::host::remove(map, origin, name, host, false));
    }

    fn create(&mut self, target: Target) {
        let name = self.new_name("target");
        self.commit(By::Lus, |map, origin| change::target::create(map, origin, &name, false));
        self.restrict_target(&name, target.rule);
        target.shared.iter().for_each(|(disk, writes)| self.map_disk(By::Lus, &name, None, *disk, *writes));
        target.hosts.iter().for_each(|(host, asked)| self.attach(By::Lus, &name, host, asked));
        self.asked.insert(name, target);
    }

    fn remove(&mut self, name: &Iqn) {
        self.commit(By::Lus, |map, origin| change::target::remove(map, origin, name, true));
        self.asked.remove(name);
    }

    fn rebuild(&mut self, name: &Iqn, target: &Target, hosts_first: bool, is_reversed: bool) {
        let mut hosts = Vec::from_iter(target.hosts.iter().filter(|(_, host)| !host.is_idle));
        hosts.iter().for_each(|(host, asked)| self.detach(name, host, asked));
        target.shared.keys().for_each(|disk| self.unmap_disk(name, None, *disk));
        self.remove(name);
        self.commit(By::Api, |map, origin| change::target::create(map, origin, name, false));
        if is_reversed {
            hosts.reverse();
        }
        hosts.iter().filter(|_| hosts_first).for_each(|(host, _)| self.add_host(By::Api, name, host));
        target.shared.keys().for_each(|disk| self.map_disk(By::Api, name, None, *disk, true));
        hosts.iter().for_each(|(host, asked)| self.attach(By::Api, name, host, asked));
    }

    fn run(&mut self, step: Step) {
        let index = match step {
            Step::Create { rule, disk, is_shared, writes } => {
                let disks = |is_here: bool| Disks::from_iter(is_here.then_some((disk, writes)));
                let host = Host { own: disks(!is_shared), ..Host::default() };
                let hosts = [(); 2].map(|()| (self.new_name("host"), host.clone())).into();
                return self.create(Target { rule, shared: disks(is_shared), hosts });
            }
            _ if self.asked.is_empty() => return,
            Step::RestrictTarget(index, _)
            | Step::RestrictHost(index, ..)
            | Step::Grant(index, ..)
            | Step::Unshare(index)
            | Step::Copy(index, ..)
            | Step::Retire(index)
            | Step::Toggle(index, _)
            | Step::Join(index, _)
            | Step::Rebuild { target: index, .. } => index % self.asked.len(),
        };
        let (name, target) = self.asked.iter().nth(index).unwrap();
        let (name, mut target) = (name.clone(), target.clone());
        let present = Vec::from_iter(
            target.hosts.iter().filter(|(_, host)| !host.is_idle).map(|(name, _)| name.clone()),
        );
        let pick = |index: usize| &present[index % present.len()];
        match step {
            Step::Create { .. } => {}
            Step::RestrictTarget(_, rule) => {
                self.restrict_target(&name, rule);
                target.rule = rule;
            }
            Step::RestrictHost(_, host, rule) => {
                self.restrict_host(&name, pick(host), rule);
                target.hosts.get_mut(pick(host)).unwrap().rule = rule;
            }
            Step::Grant(_, _, disk, writes) if target.shared.contains_key(&disk) => {
                self.map_disk(By::Lus, &name, None, disk, writes);
                target.shared.insert(disk, writes);
            }
            Step::Grant(_, host, disk, writes) => {
                self.map_disk(By::Lus, &name, Some(pick(host)), disk, writes);
                target.hosts.get_mut(pick(host)).unwrap().own.insert(disk, writes);
            }
            Step::Unshare(_) => {
                let Some((disk, _)) = target.shared.pop_first() else { return };
                for host in &present {
                    self.map_disk(By::Lus, &name, Some(host), disk, true);
                }
                target.hosts.values_mut().for_each(|host| host.own.extend([(disk, true)]));
            }
            Step::Copy(_, rule, removes_old) => {
                let mut copy = Target { rule, ..target };
                copy.hosts.retain(|_, host| !host.is_idle);
                self.create(copy);
                return if removes_old {
                    self.remove(&name)
                };
            }
            Step::Retire(_) => return self.remove(&name),
            Step::Toggle(_, index) => {
                let index = index % target.hosts.len();
                let (host, asked) = target.hosts.iter_mut().nth(index).unwrap();
                match asked.is_idle {
                    true => self.attach(By::Api, &name, host, asked),
                    // The last host stays, because the other steps pick one.
                    false if present.len() == 1 => return,
                    false => self.detach(&name, host, asked),
                }
                asked.is_idle ^= true;
            }
            Step::Join(_, disk) => {
                let own = Disks::from_iter((!target.shared.contains_key(&disk)).then_some((disk, true)));
                let (host, asked) = (self.new_name("host"), Host { own, ..Host::default() });
                self.attach(By::Api, &name, &host, &asked);
                target.hosts.insert(host, asked);
            }
            Step::Rebuild { hosts_first, is_reversed, .. } => {
                self.rebuild(&name, &target, hosts_first, is_reversed)
            }
        }
        self.asked.insert(name, target);
    }

    /// Describes each request that passes, once by what was asked for and once by the map.
    fn allowed(&self) -> [BTreeSet<String>; 2] {
        let [mut asked, mut actual] = [BTreeSet::new(), BTreeSet::new()];
        for source in SOURCES.map(|source| source.parse().unwrap()) {
            let request = |target: &Iqn, host: &Iqn, disk: LuName, writes: bool| {
                format!("{host} of {target} from {source} {} {disk}", if writes { "writes" } else { "reads" })
            };
            for (name, target) in
                self.asked.iter().filter(|(_, target)| passes(&networks(target.rule), source))
            {
                for (host, entry) in target
                    .hosts
                    .iter()
                    .filter(|(_, host)| !host.is_idle && passes(&networks(host.rule), source))
                {
                    let disks = target.shared.iter().chain(&entry.own);
                    asked.extend(disks.map(|(disk, writes)| request(name, host, disk_name(*disk), *writes)));
                }
            }
            for target in self.map.targets().filter(|target| passes(&target.allow, source)) {
                for host in self.map.hosts(&target.iqn).filter(|host| passes(&host.allow, source)) {
                    let luns = self
                        .map
                        .luns(&target.iqn)
                        .filter(|lun| lun.host.as_ref().is_none_or(|own| *own == host.initiator));
                    let disk = |lu| self.map.lu(lu).unwrap().name();
                    actual.extend(
                        luns.map(|lun| request(&target.iqn, &host.initiator, disk(&lun.lu), !lun.read_only)),
                    );
                }
            }
        }
        [asked, actual]
    }
}

fn steps() -> impl Strategy<Value = Step> {
    let (index, rule, disk, flag) = (|| 0..6_usize, || 0..RULES.len(), || 0..DISKS, any::<bool>);
    prop_oneof![
        2 => (rule(), disk(), flag(), flag()).prop_map(|(rule, disk, is_shared, writes)| Step::Create { rule, disk, is_shared, writes }),
        1 => (index(), rule()).prop_map(|(target, rule)| Step::RestrictTarget(target, rule)),
        2 => (index(), index(), rule()).prop_map(|(target, host, rule)| Step::RestrictHost(target, host, rule)),
        2 => (index(), index(), disk(), flag()).prop_map(|(target, host, disk, writes)| Step::Grant(target, host, disk, writes)),
        1 => index().prop_map(Step::Unshare),
        2 => (index(), rule(), flag()).prop_map(|(target, rule, removes_old)| Step::Copy(target, rule, removes_old)),
        1 => index().prop_map(Step::Retire),
        4 => (index(), index()).prop_map(|(target, host)| Step::Toggle(target, host)),
        2 => (index(), disk()).prop_map(|(target, disk)| Step::Join(target, disk)),
        3 => (index(), flag(), flag())
            .prop_map(|(target, hosts_first, is_reversed)| Step::Rebuild { target, hosts_first, is_reversed }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn access_is_neither_wider_nor_narrower_than_was_asked(steps in prop::collection::vec(steps(), 1..24)) {
        let mut site = Site::new();
        for step in steps {
            site.run(step);
            let [asked, actual] = site.allowed();
            let [wider, narrower] = [Vec::from_iter(&actual - &asked), Vec::from_iter(&asked - &actual)];
            prop_assert!(asked == actual, "after {step:?}, wider: {wider:?}, narrower: {narrower:?}");
        }
    }
}
