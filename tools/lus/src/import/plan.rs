//! What an import makes, put together from what another gateway wrote down. Pure.
//!
//! Invariant: the map takes whatever a plan says, as far as nothing else is in its way. What it would not take is in [`Plan::left`].

use std::collections::{BTreeMap, BTreeSet, HashSet};

use lus_map::{
    BlockSize, Credentials, GroupName, ImageSpec, Iqn, LuName, Lun, PhysicalBlockSize, Secret, Subject, Wwn,
};

/// What is said of a disk of the backstore `rbd`, which only SUSE's and PetaSAN's kernels have.
pub(super) const OF_SUSE: &str = "SUSE's and PetaSAN's targets may show one block more than the image has: follow doc/migrate.md before hosts log in";

/// What LIO and tcmu-runner say for the vendor.
const VENDOR: &str = "LIO-ORG";
/// Hex digits of a serial that LIO and tcmu-runner put into a WWN.
const WWN_DIGITS: usize = 25;
/// Longest serial that is taken, bytes.
const SERIAL_BYTES_MAX: usize = lus_map::SERIAL_BYTES_MAX;

/// What there is to make.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The targets, and whether any initiator may log in.
    pub(super) targets: BTreeMap<Iqn, bool>,
    /// The hosts: target and initiator.
    pub(super) hosts: BTreeSet<(Iqn, Iqn)>,
    /// The logical units.
    pub(super) disks: BTreeMap<ImageSpec, Disk>,
    /// The LUNs: target, the one host or none for all, number.
    pub(super) luns: BTreeMap<(Iqn, Option<Iqn>, Lun), ImageSpec>,
    /// Those of them where hosts may only read.
    pub(super) readers: BTreeSet<(Iqn, Option<Iqn>, Lun)>,
    /// The groups of hosts: target and name.
    pub(super) groups: BTreeMap<(Iqn, GroupName), Group>,
    /// Who has to show by CHAP who it is.
    pub(super) logins: BTreeMap<Subject, Login>,
    /// What cannot be taken over.
    pub(super) left: Vec<Left>,
    /// Items that are imported, but behave differently than on the old gateway.
    pub(super) changes: Vec<Left>,
    /// The disks by their WWNs.
    wwns: BTreeMap<Wwn, ImageSpec>,
    /// The LUNs by target, host and disk.
    numbers: BTreeMap<(Iqn, Option<Iqn>, ImageSpec), Lun>,
}

/// Hosts that get disks together.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) hosts: BTreeSet<Iqn>,
    pub(super) luns: BTreeMap<Lun, ImageSpec>,
}

/// How hosts know a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Disk {
    pub(super) wwn: Wwn,
    pub(super) serial: String,
    pub(super) product: String,
    pub(super) block_size: BlockSize,
    pub(super) read_only: bool,
    /// The capacity that the old gateway reported, if its configuration has one.
    pub(super) size_bytes: Option<u64>,
}

impl Disk {
    /// A disk of 512-byte blocks that was known by `serial`.
    ///
    /// # Errors
    /// Why hosts would not know it again.
    pub(super) fn new(serial: &str, product: &str) -> Result<Self, String> {
        let printable = serial.bytes().all(|byte| (0x20..=0x7e).contains(&byte));
        if serial.is_empty() || serial.len() > SERIAL_BYTES_MAX || !printable {
            return Err(format!("its serial '{serial}' is not 1 to {SERIAL_BYTES_MAX} printable characters"));
        }
        Ok(Self {
            wwn: wwn(serial),
            serial: serial.to_owned(),
            product: product.to_owned(),
            block_size: BlockSize::B512,
            read_only: false,
            size_bytes: None,
        })
    }

    /// The vendor.
    pub(super) fn vendor(&self) -> &'static str {
        VENDOR
    }

    /// tcmu-runner, the kernel's RBD driver and LIO's file backstore all report physical blocks of the logical size.
    pub(super) fn physical_block_size(&self) -> Option<PhysicalBlockSize> {
        PhysicalBlockSize::new(self.block_size.bytes())
    }

    /// The options of `lus lu add` that give an image this identity, geometry and access.
    pub(super) fn options(&self) -> String {
        let (bytes, access) = (self.block_size.bytes(), if self.read_only { " --read-only" } else { "" });
        let names = lus_map::command!(
            "--wwn {} --serial {} --vendor {} --product {}",
            self.wwn,
            self.serial,
            VENDOR,
            self.product
        );
        format!("{names} --block-size {bytes} --physical-block-size {bytes}{access}")
    }
}

/// The designator that LIO and tcmu-runner make of a serial: NAA type 6, company 001405h, then the serial's hex digits.
fn wwn(serial: &str) -> Wwn {
    let digits: String = serial.chars().filter(char::is_ascii_hexdigit).take(WWN_DIGITS).collect();
    format!("6001405{digits:0<WWN_DIGITS$}").parse().expect("32 hex digits, the first one a 6")
}

/// How a subject is to show who it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Login {
    /// As before.
    Kept { initiator: Credentials, target: Option<Credentials> },
    /// Its secret could not be taken over: nobody gets in until there is a new one.
    Shut,
}

/// Names and secrets as another gateway has them; empty where there are none.
#[derive(Debug, Default)]
pub(super) struct Given<'a> {
    pub(super) name: &'a str,
    /// None: it is encrypted.
    pub(super) secret: Option<&'a str>,
    pub(super) own_name: &'a str,
    /// None: it is encrypted.
    pub(super) own_secret: Option<&'a str>,
}

/// Something that is not imported, or that changes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, serde::Serialize)]
pub(super) struct Left {
    /// What it is.
    pub(super) what: String,
    /// Why, and what to do.
    pub(super) why: String,
}

impl Plan {
    /// Remembers that something cannot be taken over.
    pub(super) fn leave(&mut self, what: impl Into<String>, why: impl Into<String>) {
        self.left.push(Left { what: what.into(), why: why.into() });
    }

    /// Records a difference from the old gateway in something that is imported.
    pub(super) fn change(&mut self, what: impl Into<String>, why: impl Into<String>) {
        self.changes.push(Left { what: what.into(), why: why.into() });
    }

    /// Records that a target loses its restriction to the old gateway's addresses. No addresses: it had no portal.
    pub(super) fn portals(&mut self, target: &Iqn, addresses: &BTreeSet<String>) {
        let before = match addresses.is_empty() {
            true => "it had no portal, so no host could log in".to_owned(),
            false => {
                format!("hosts could log in only at {}", Vec::from_iter(addresses.iter().cloned()).join(", "))
            }
        };
        let after = "LUS serves it at every portal of every daemon (lus_portal); to restrict a host";
        self.change(
            format!("portals of target '{target}'"),
            format!("{before}. {after}: {}", lus_map::command!("lus host portals {} HOST NETWORK", target)),
        );
    }

    /// Records settings of the old gateway, as `NAME=VALUE`, that LUS does not take over.
    pub(super) fn settings(&mut self, of: String, settings: &[String]) {
        if !settings.is_empty() {
            self.change(
                format!("settings of {of}"),
                format!("LUS uses its own values instead of {}", settings.join(", ")),
            );
        }
    }

    /// Whether there is nothing at all.
    pub(super) fn is_empty(&self) -> bool {
        self.targets.is_empty() && self.disks.is_empty() && self.logins.is_empty() && self.left.is_empty()
    }

    /// Adds a target; gives its name as LUS writes it.
    pub(super) fn target(&mut self, name: &str, open: bool) -> Option<Iqn> {
        let what = format!("target '{name}'");
        match name.parse::<Iqn>() {
            Ok(iqn) if self.targets.contains_key(&iqn) => {
                self.leave(what, "it comes twice: capital letters make no other name")
            }
            Ok(iqn) => {
                self.targets.insert(iqn.clone(), open);
                return Some(iqn);
            }
            Err(bad) => self.leave(what, format!("{bad}; make one with another name: lus target create IQN")),
        }
        None
    }

    /// Lets an initiator log in to a target; gives its name as LUS writes it.
    pub(super) fn host(&mut self, target: &Iqn, name: &str) -> Option<Iqn> {
        let host = name.parse::<Iqn>().map_err(|bad| {
            let why = format!(
                "{bad}; name the host otherwise, then: {}",
                lus_map::command!("lus host add {} INITIATOR_IQN", target)
            );
            self.leave(format!("host '{name}' of target '{target}'"), why);
        });
        let host = host.ok()?;
        self.hosts.insert((target.clone(), host.clone()));
        Some(host)
    }

    /// Adds a disk; gives its image.
    pub(super) fn disk(&mut self, image: ImageSpec, disk: Disk) -> Option<ImageSpec> {
        let what = format!("disk {image}");
        if self.disks.contains_key(&image) {
            self.leave(what, "another disk has the same image: map that one with lus lun map");
        } else if let Some(other) = self.wwns.get(&disk.wwn) {
            let why = format!(
                "{other} has the same WWN; as a disk of its own: {}",
                lus_map::command!("lus lu add {}", image)
            );
            self.leave(what, why);
        } else {
            self.wwns.insert(disk.wwn.clone(), image.clone());
            self.disks.insert(image.clone(), disk);
            return Some(image);
        }
        None
    }

    /// Gives a disk a number, for one host of a target or for all. Those for all come first.
    pub(super) fn lun(&mut self, target: &Iqn, host: Option<&Iqn>, number: u64, image: &ImageSpec) {
        let whose = host.map(|host| format!(" for host '{host}'")).unwrap_or_default();
        let what = format!("LUN {number} of target '{target}'{whose}, {image}");
        let Some(lun) = u16::try_from(number).ok().and_then(Lun::new) else {
            let option = host.map(|host| lus_map::command!(" --host {}", host)).unwrap_or_default();
            let highest = lus_map::LUN_MAX;
            let why = format!(
                "{highest} is the highest number; for another one: {}{option}",
                lus_map::command!("lus lun map {} {}", target, image)
            );
            return self.leave(what, why);
        };
        for scope in BTreeSet::from([None, host]) {
            let scope = scope.cloned();
            let of_number = self.luns.get(&(target.clone(), scope.clone(), lun));
            let of_image = self.numbers.get(&(target.clone(), scope, image.clone()));
            let why = match (of_number, of_image) {
                (None, None) => continue,
                (Some(other), _) if other == image => return,
                (Some(other), _) => format!("{other} has this number"),
                (None, Some(other)) => format!("it is LUN {other} there"),
            };
            return self.leave(what, why);
        }
        self.luns.insert((target.clone(), host.cloned(), lun), image.clone());
        self.numbers.insert((target.clone(), host.cloned(), image.clone()), lun);
    }

    /// Records a LUN whose disk is not imported, with the command that restores the same access.
    pub(super) fn lun_without_disk(
        &mut self,
        target: &Iqn,
        host: Option<&Iqn>,
        number: u64,
        disk: &str,
        read_only: bool,
    ) {
        let whose = host.map(|host| format!(" for host '{host}'")).unwrap_or_default();
        let access = match (host, read_only) {
            (Some(host), true) => lus_map::command!(" --host {} --read-only", host),
            (Some(host), false) => lus_map::command!(" --host {}", host),
            (None, true) => " --host HOST --read-only".to_owned(),
            (None, false) => String::new(),
        };
        self.leave(
            format!("LUN {number} of target '{target}'{whose}"),
            format!(
                "its disk {disk} is not imported; after adding that: {}{access}",
                lus_map::command!("lus lun map {} POOL/IMAGE --lun {}", target, number)
            ),
        );
    }

    /// The same for one host that may only read it, while others write it.
    pub(super) fn lun_to_read(&mut self, target: &Iqn, host: &Iqn, number: u64, image: &ImageSpec) {
        let lun = u16::try_from(number).ok().and_then(Lun::new);
        if let Some(lun) = lun.filter(|lun| self.luns.contains_key(&(target.clone(), None, *lun))) {
            let what = format!("read-only LUN {lun} of target '{target}' for host '{host}', {image}");
            return self.leave(what, "every host of the target has this number, and may write there");
        }
        self.lun(target, Some(host), number, image);
        let key = lun.map(|lun| (target.clone(), Some(host.clone()), lun));
        self.readers.extend(key.filter(|key| self.luns.get(key) == Some(image)));
    }

    /// Makes a group of hosts that are there already with their disks. Without hosts, the numbers of the disks are those that come with them.
    pub(super) fn group(
        &mut self,
        target: &Iqn,
        name: &str,
        members: &[String],
        disks: &[(&ImageSpec, Option<u64>)],
    ) {
        let what = format!("host group '{name}' of target '{target}'");
        let name: GroupName = match name.parse() {
            Ok(name) => name,
            Err(bad) => {
                let why = format!(
                    "{bad}; its hosts keep their disks. To make one: {}",
                    lus_map::command!("lus host group add {} GROUP", target)
                );
                return self.leave(what, why);
            }
        };
        let mut group = Group::default();
        for member in members {
            let host =
                member.parse().ok().filter(|host| self.hosts.contains(&(target.clone(), Iqn::clone(host))));
            let Some(host) = host else { continue };
            let of_target = |((of, _), _): &(&(Iqn, GroupName), &Group)| of == target;
            if self.groups.iter().filter(of_target).any(|(_, other)| other.hosts.contains(&host)) {
                let why = "it is in another group already, and keeps its disks";
                self.leave(format!("host '{host}' of {what}"), why);
            } else {
                group.hosts.insert(host);
            }
        }
        for (image, given) in disks {
            if group.hosts.is_empty() {
                match self.number_for_nobody(target, &group, image, *given) {
                    Ok(lun) => drop(group.luns.insert(lun, ImageSpec::clone(image))),
                    Err(why) => {
                        let map = lus_map::command!("lus lun map {} {} --group {}", target, image, name);
                        self.leave(format!("{image} of {what}"), format!("{why}; for hosts to come: {map}"));
                    }
                }
                continue;
            }
            let number =
                |host| self.numbers.get(&(target.clone(), Some(Iqn::clone(host)), ImageSpec::clone(image)));
            let numbers: BTreeSet<Option<&Lun>> = group.hosts.iter().map(number).collect();
            match Vec::from_iter(numbers)[..] {
                [Some(lun)] => drop(group.luns.insert(*lun, ImageSpec::clone(image))),
                _ => self.leave(
                    format!("{image} of {what}"),
                    "its hosts do not have it under one number; each keeps what it has",
                ),
            }
        }
        self.groups.insert((target.clone(), name), group);
    }

    /// The number under which a group without hosts has a disk.
    fn number_for_nobody(
        &self,
        target: &Iqn,
        group: &Group,
        image: &ImageSpec,
        given: Option<u64>,
    ) -> Result<Lun, String> {
        let given = given.ok_or("its number is not known")?;
        let lun = u16::try_from(given).ok().and_then(Lun::new);
        let lun = lun.ok_or_else(|| format!("{} is the highest number", lus_map::LUN_MAX))?;
        let of_all = self.luns.get(&(target.clone(), None, lun));
        if let Some(other) = of_all.or_else(|| group.luns.get(&lun)) {
            return Err(format!("{other} has its number, {lun}"));
        }
        match self.numbers.get(&(target.clone(), None, image.clone())) {
            Some(lun) => Err(format!("every host of the target has it, as LUN {lun}")),
            None => Ok(lun),
        }
    }

    /// Has a subject show who it is, as before. What cannot be taken over shuts it out: nobody gets in without a secret who needed one.
    pub(super) fn login(&mut self, subject: Subject, given: &Given<'_>) {
        let Some(secret) = given.secret else {
            return self.shut(subject, given.name, "its secret is encrypted; to keep it, see doc/migrate.md");
        };
        let initiator =
            Secret::new(secret.as_bytes()).and_then(|secret| Credentials::new(given.name, secret));
        let initiator = match initiator {
            Ok(initiator) => initiator,
            Err(refusal) => return self.shut(subject, given.name, &refusal.to_string()),
        };
        let target = match (given.own_name, given.own_secret) {
            ("", Some("") | None) | (_, Some("")) => None,
            (_, None) => {
                self.one_way(&subject, "the target's secret is encrypted; to keep it, see doc/migrate.md");
                None
            }
            (name, Some(secret)) => {
                let own = Secret::new(secret.as_bytes()).and_then(|secret| Credentials::new(name, secret));
                own.map_err(|refusal| self.one_way(&subject, &refusal.to_string())).ok()
            }
        };
        let login = Login::Kept { initiator, target };
        match self.logins.get(&subject) {
            Some(other) if *other != login => {
                self.leave(format!("a second secret of {subject}"), "the first one counts");
            }
            _ => drop(self.logins.insert(subject, login)),
        }
    }

    /// Lets nobody in until there is a new secret.
    pub(super) fn shut(&mut self, subject: Subject, name: &str, why: &str) {
        let name = Some(name).filter(|name| !name.is_empty() && !name.contains('\''));
        let option = name.map(|name| format!(" --chap-name '{name}'")).unwrap_or_default();
        let set = auth_command(&subject, "set");
        self.leave(
            format!("the secret of {subject}"),
            format!("{why}; nobody gets in before: {set}{option} -i FILE"),
        );
        self.logins.insert(subject, Login::Shut);
    }

    fn one_way(&mut self, subject: &Subject, why: &str) {
        let why = format!(
            "{why}; hosts that ask for it are refused before: {} --mutual -i FILE",
            auth_command(subject, "set")
        );
        self.leave(format!("the target's own secret for {subject}"), why);
    }

    /// Takes a disk out again, with its LUNs.
    pub(super) fn without(&mut self, image: &ImageSpec, why: impl Into<String>) {
        self.disks.remove(image);
        self.luns.retain(|_, other| other != image);
        self.readers.retain(|key| self.luns.contains_key(key));
        self.groups.values_mut().for_each(|group| group.luns.retain(|_, other| other != image));
        self.leave(format!("disk {image}"), why);
    }

    /// Drops what is no way to show who one is: a target's secret that is a host's too (RFC 7143 9.2.1).
    #[must_use]
    pub(super) fn finished(mut self) -> Self {
        let secret_of = |login: &Login| match login {
            Login::Kept { initiator, .. } => Some(initiator.secret().expose().to_vec()),
            Login::Shut => None,
        };
        let of_hosts: BTreeSet<Vec<u8>> = self.logins.values().filter_map(secret_of).collect();
        let mut both = Vec::new();
        for (subject, login) in &mut self.logins {
            let Login::Kept { target, .. } = login else { continue };
            if target.as_ref().is_some_and(|own| of_hosts.contains(own.secret().expose())) {
                *target = None;
                both.push(subject.clone());
            }
        }
        for subject in both {
            self.one_way(&subject, "a host has the same secret and could show it back");
        }
        // Portal groups of one target say the same.
        let mut said = HashSet::new();
        self.left.retain(|left| said.insert(left.clone()));
        self.changes.retain(|change| said.insert(change.clone()));
        self
    }
}

/// `lus ... auth set` or `rm`, for a subject.
pub(super) fn auth_command(subject: &Subject, verb: &str) -> String {
    match subject {
        Subject::Discovery => lus_map::command!("lus discovery auth {}", verb),
        Subject::Target(target) => lus_map::command!("lus target auth {} {}", verb, target),
        Subject::Host(target, host) => lus_map::command!("lus host auth {} {} {}", verb, target, host),
    }
}

/// The image that `POOL/IMAGE` or `POOL/NAMESPACE/IMAGE` names.
///
/// # Errors
/// Why it names none.
pub(super) fn image(text: &str) -> Result<ImageSpec, String> {
    if text.contains('@') {
        return Err("it is a snapshot; make an image of it with: rbd clone".to_owned());
    }
    match text.parse() {
        Ok(LuName::Rbd(image)) => Ok(image),
        Ok(_) => Err(format!("'{text}' is no image")),
        Err(bad) => Err(bad.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_know_the_disk_again() {
        // As LIO and tcmu-runner report these serials (VPD 83h).
        for (serial, wwn) in [
            ("0b7c2a55-91f3-4f0e-a6d4-3d1c5b7e9f20", "60014050b7c2a5591f34f0ea6d43d1c5"),
            ("disk", "6001405d000000000000000000000000"),
            ("ABCDEF", "6001405abcdef0000000000000000000"),
        ] {
            let disk = Disk::new(serial, "TCMU device").unwrap();
            assert_eq!((disk.wwn.as_str(), disk.serial.as_str()), (wwn, serial));
        }
        assert!(Disk::new("", "x").is_err() && Disk::new(&"a".repeat(65), "x").is_err());
    }

    #[test]
    fn no_host_sees_two_disks_under_a_number() {
        let mut plan = Plan::default();
        let target = plan.target("iqn.2026-11.com.example:Store", false).unwrap();
        let host = plan.host(&target, "iqn.1994-05.com.redhat:web1").unwrap();
        let [one, two] = ["rbd/one", "rbd/two"].map(|name| image(name).unwrap());
        plan.lun(&target, None, 0, &one);
        plan.lun(&target, Some(&host), 0, &one);
        assert!(plan.left.is_empty() && plan.luns.len() == 1);
        plan.lun(&target, Some(&host), 0, &two);
        plan.lun(&target, Some(&host), 1, &one);
        plan.lun(&target, Some(&host), 16_384, &two);
        assert_eq!((plan.left.len(), plan.luns.len()), (3, 1), "{:?}", plan.left);
        plan.lun(&target, Some(&host), 1, &two);
        assert_eq!(plan.luns.len(), 2);
        plan.without(&one, "it is gone");
        assert_eq!(plan.luns.len(), 1);
    }

    #[test]
    fn who_needed_a_secret_needs_one() {
        let host = |n: u32| {
            let [target, host] =
                [format!("iqn.2026-11.com.example:{n}"), format!("iqn.1994-05.com.redhat:{n}")];
            Subject::Host(target.parse().unwrap(), host.parse().unwrap())
        };
        let mut plan = Plan::default();
        let given = |secret, own_secret| Given { name: "web", secret, own_name: "disk", own_secret };
        plan.login(host(1), &given(Some("secret-of-web1"), Some("secret-of-disk")));
        assert!(plan.left.is_empty());
        plan.login(host(2), &given(None, Some("")));
        plan.login(host(3), &given(Some("short"), Some("")));
        assert_eq!((&plan.logins[&host(2)], &plan.logins[&host(3)]), (&Login::Shut, &Login::Shut));
        assert!(plan.left[1].why.contains("lus host auth set iqn.2026-11.com.example:3"), "{:?}", plan.left);
        plan.login(host(4), &given(Some("secret-of-web4"), Some("secret-of-web1")));
        let plan = plan.finished();
        assert!(matches!(plan.logins[&host(4)], Login::Kept { target: None, .. }), "it could be shown back");
        assert!(matches!(plan.logins[&host(1)], Login::Kept { target: Some(_), .. }));
        assert_eq!(plan.left.len(), 3);
    }
}
