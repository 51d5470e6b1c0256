//! The import plan: the objects to create, built from another gateway's configuration without any I/O.
//!
//! Invariant: every item in a plan can be added to the LUS map, unless the item conflicts with an existing object.
//! Items that the map would reject are listed in [`Plan::skipped`].

use std::collections::{BTreeMap, BTreeSet, HashSet};

use lus_map::change::{group::GROUPS_MAX, host::HOSTS_MAX, lu::LUS_MAX, lun::LUNS_MAX, target::TARGETS_MAX};
use lus_map::tls::TlsKey;
use lus_map::{
    BlockSize, Credentials, Designators, GroupName, ImageSpec, Iqn, Limits, LuName, Lun, LusMap, Network,
    PhysicalBlockSize, Secret, Subject, SubsystemIdentity, Wwn,
};
use uuid::Uuid;

/// The warning for a disk on the `rbd` backstore, which exists only in SUSE and PetaSAN kernels.
pub(super) const SUSE_BACKSTORE_NOTE: &str = "SUSE's and PetaSAN's targets may show one block more than the image has: follow doc/migrate.md before hosts log in";

/// The INQUIRY vendor identification that LIO and tcmu-runner report.
const VENDOR: &str = "LIO-ORG";
/// Number of hex digits of the serial number that LIO and tcmu-runner put into a WWN.
const WWN_DIGITS: usize = 25;
/// Maximum length of an imported serial number in bytes.
const SERIAL_BYTES_MAX: usize = lus_map::SERIAL_BYTES_MAX;
/// Maximum total size of the notes in bytes: several for each LU that the map can hold.
const NOTES_BYTES_MAX: usize = 32 << 20;

/// The objects that an import creates, and notes on the items that are skipped or will behave differently.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The targets to create. The value is true if any initiator may log in.
    pub(super) targets: BTreeMap<Iqn, bool>,
    /// The address rules of the targets that have one. Each list is sorted and not empty.
    pub(super) allow: BTreeMap<Iqn, Vec<Network>>,
    /// The hosts to add, as pairs of target IQN and initiator IQN.
    pub(super) hosts: BTreeSet<(Iqn, Iqn)>,
    /// The LUs to add, keyed by RBD image.
    pub(super) disks: BTreeMap<ImageSpec, Disk>,
    /// The serial numbers and models of NVMe subsystems.
    pub(super) identities: BTreeMap<Iqn, SubsystemIdentity>,
    /// The UUIDs of the disks that are NVMe namespaces.
    pub(super) uuids: BTreeMap<ImageSpec, Uuid>,
    /// The QoS limits of the disks that have any.
    pub(super) limits: BTreeMap<ImageSpec, Limits>,
    /// The LUN mappings, keyed by target, host (`None` for all hosts) and LUN.
    pub(super) luns: BTreeMap<(Iqn, Option<Iqn>, Lun), ImageSpec>,
    /// The keys of `luns` that are mapped read-only.
    pub(super) read_only_luns: BTreeSet<(Iqn, Option<Iqn>, Lun)>,
    /// The host groups, keyed by target and group name.
    pub(super) groups: BTreeMap<(Iqn, GroupName), Group>,
    /// The CHAP settings of targets, hosts and discovery.
    pub(super) chap: BTreeMap<Subject, ChapSetting>,
    /// The elements of `hosts` that must use TLS, each with its key if that can be imported.
    pub(super) tls: BTreeMap<(Iqn, Iqn), Option<TlsKey>>,
    /// Items that cannot be imported.
    pub(super) skipped: Vec<ImportNote>,
    /// Items that are imported, but behave differently than on the old gateway.
    pub(super) changes: Vec<ImportNote>,
    /// The day, as `YYYYMMDD`, on which the old gateway registered a disk, if the file says so.
    pub(super) registered: BTreeMap<ImageSpec, String>,
    /// The images that would get the identity and the hosts of a disk that was deleted from LUS.
    pub(super) successors: Vec<ImageSpec>,
    /// The total size of the notes, including those that were dropped beyond [`NOTES_BYTES_MAX`].
    notes_bytes: usize,
    /// The elements of `hosts` that are in a group.
    grouped: BTreeSet<(Iqn, Iqn)>,
    /// Index of the disks by WWN, to detect duplicates.
    wwns: BTreeMap<Wwn, ImageSpec>,
    /// Reverse index of `luns`: the LUN of each image, by target and host.
    numbers: BTreeMap<(Iqn, Option<Iqn>, ImageSpec), Lun>,
}

/// A host group and its shared LUNs.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) hosts: BTreeSet<Iqn>,
    pub(super) luns: BTreeMap<Lun, ImageSpec>,
}

/// The SCSI identity and geometry that hosts saw on the old gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Disk {
    pub(super) wwn: Wwn,
    /// The other designators of a disk from tgt.
    pub(super) designators: Option<Designators>,
    pub(super) serial: String,
    pub(super) vendor: String,
    pub(super) product: String,
    pub(super) block_size: BlockSize,
    pub(super) physical_block_size: PhysicalBlockSize,
    pub(super) read_only: bool,
    /// The capacity that the old gateway reported, if its configuration has one.
    pub(super) size_bytes: Option<u64>,
}

impl Disk {
    /// Creates a writable disk of LIO, deriving its WWN from `serial`. The physical block size equals the logical one,
    /// as tcmu-runner, the kernel's RBD driver and LIO's file backstore report it.
    ///
    /// # Errors
    /// LUS cannot report this serial number, so hosts would not recognize the disk.
    pub(super) fn new(serial: &str, product: &str, block_size: BlockSize) -> Result<Self, String> {
        let printable = serial.bytes().all(|byte| (0x20..=0x7e).contains(&byte));
        if serial.is_empty() || serial.len() > SERIAL_BYTES_MAX || !printable {
            return Err(format!("its serial '{serial}' is not 1 to {SERIAL_BYTES_MAX} printable characters"));
        }
        Ok(Self {
            wwn: wwn(serial),
            designators: None,
            serial: serial.to_owned(),
            vendor: VENDOR.to_owned(),
            product: product.to_owned(),
            block_size,
            physical_block_size: PhysicalBlockSize::new(block_size.bytes()).unwrap_or_default(),
            read_only: false,
            size_bytes: None,
        })
    }

    /// The `lus lu add` options that reproduce this disk's SCSI identity, block sizes and read-only setting.
    pub(super) fn options(&self) -> String {
        let (bytes, access) = (self.block_size.bytes(), if self.read_only { " --read-only" } else { "" });
        let names = lus_map::command!(
            "--wwn {} --serial {} --vendor {} --product {}",
            self.wwn,
            self.serial,
            self.vendor,
            self.product
        );
        format!(
            "{names} --block-size {bytes} --physical-block-size {}{access}",
            self.physical_block_size.bytes()
        )
    }
}

/// Derives the WWN from a serial number as LIO and tcmu-runner do: NAA type 6, company ID 001405h, then the serial's
/// hex digits.
fn wwn(serial: &str) -> Wwn {
    let digits: String = serial.chars().filter(char::is_ascii_hexdigit).take(WWN_DIGITS).collect();
    format!("6001405{digits:0<WWN_DIGITS$}").parse().expect("32 hex digits, the first one a 6")
}

/// The imported CHAP setting of a target, a host or discovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ChapSetting {
    /// The credentials of the old gateway are preserved.
    Kept { initiator: Credentials, target: Option<Credentials> },
    /// The secret could not be imported. Logins fail until an administrator sets a new one.
    LockedOut,
}

/// CHAP names and secrets as found in the old configuration. Unset values are empty.
#[derive(Debug, Default)]
pub(super) struct RawCredentials<'a> {
    pub(super) name: &'a str,
    /// The initiator's secret, or `None` if it is encrypted.
    pub(super) secret: Option<&'a str>,
    pub(super) mutual_name: &'a str,
    /// The target's secret for mutual CHAP, or `None` if it is encrypted.
    pub(super) mutual_secret: Option<&'a str>,
}

/// A note about an item that is not imported or that behaves differently afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Hash, serde::Serialize)]
pub(super) struct ImportNote {
    /// The affected item.
    pub(super) what: String,
    /// The reason and the remedy.
    pub(super) why: String,
}

impl Plan {
    /// Records an item that cannot be imported.
    pub(super) fn skip(&mut self, what: impl Into<String>, why: impl Into<String>) {
        let note = self.note(what.into(), why.into());
        self.skipped.extend(note);
    }

    /// Records a difference from the old gateway in something that is imported.
    pub(super) fn change(&mut self, what: impl Into<String>, why: impl Into<String>) {
        let note = self.note(what.into(), why.into());
        self.changes.extend(note);
    }

    fn note(&mut self, what: String, why: String) -> Option<ImportNote> {
        self.notes_bytes += size_of::<ImportNote>() + what.len() + why.len();
        (self.notes_bytes <= NOTES_BYTES_MAX).then_some(ImportNote { what, why })
    }

    /// Checks that the plan can fit into a map, and that no note was dropped.
    ///
    /// # Errors
    /// A message that names the limit.
    pub(super) fn check_limits(&self) -> Result<(), String> {
        let counts = [
            (self.targets.len(), TARGETS_MAX, "targets"),
            (self.hosts.len(), HOSTS_MAX, "hosts"),
            (self.groups.len(), GROUPS_MAX, "host groups"),
            (self.disks.len(), LUS_MAX, "disks"),
            (self.luns.len(), LUNS_MAX, "LUNs"),
            (self.notes_bytes, NOTES_BYTES_MAX, "bytes of differences to report"),
        ];
        match counts.into_iter().find(|(count, limit, _)| count > limit) {
            Some((_, limit, what)) => Err(format!("the configuration has more than {limit} {what}")),
            None => Ok(()),
        }
    }

    /// Notes that an imported target will be served on all portals, not only on the old gateway's `addresses`. An empty
    /// `addresses` means that the target had no portal.
    pub(super) fn portals(&mut self, target: &Iqn, addresses: &BTreeSet<String>) {
        if addresses.is_empty() {
            return self.admit_no_address(target, "it had no portal, so no host could log in");
        }
        let before =
            format!("hosts could log in only at {}", Vec::from_iter(addresses.iter().cloned()).join(", "));
        let after = "LUS serves it at every portal of every daemon (lus_portal); to restrict a host";
        self.change(
            format!("portals of target '{target}'"),
            format!("{before}. {after}: {}", lus_map::command!("lus host portals {} HOST NETWORK", target)),
        );
    }

    /// Gives `target` an address rule that matches no host, because the old gateway admitted none. Its hosts, secrets and
    /// LUNs are still imported.
    pub(super) fn admit_no_address(&mut self, target: &Iqn, why: &str) {
        self.allow.insert(target.clone(), vec!["0.0.0.0".parse().expect("an address")]);
        let allow = lus_map::command!("lus target allow {} NETWORK...", target);
        self.change(
            format!("access to target '{target}'"),
            format!("{why}. Logins fail until you run: {allow}"),
        );
    }

    /// Records that LUS spells the name `given` of a target or host as `name`.
    pub(super) fn report_spelling(&mut self, kind: &str, given: &str, name: &str) {
        if given != name {
            let why = match kind {
                "target" => "discovery lists it as",
                _ => "it can log in with either spelling, and lus lists it as",
            };
            self.change(format!("name of {kind} '{given}'"), format!("{why} '{name}'"));
        }
    }

    /// Records that the disks lose the names that udev derives from LIO's T10 and vendor-specific designators.
    pub(super) fn lio_device_names(&mut self) {
        if !self.disks.is_empty() {
            self.change(
                "device names on Linux hosts",
                "/dev/disk/by-id/scsi-0* and scsi-1* do not stay, nor does /dev/disk/by-path; \
                 in /etc/fstab and elsewhere, use /dev/disk/by-id/wwn-* instead",
            );
        }
    }

    /// Records settings of the old gateway, as `NAME=VALUE`, that LUS does not import.
    pub(super) fn settings(&mut self, of: String, settings: &[String]) {
        if !settings.is_empty() {
            self.change(
                format!("settings of {of}"),
                format!("LUS uses its own values instead of {}", settings.join(", ")),
            );
        }
    }

    /// The address rule of `target`. An empty list means any address.
    pub(super) fn allowed(&self, target: &Iqn) -> &[Network] {
        self.allow.get(target).map_or(&[], Vec::as_slice)
    }

    /// Whether the configuration had no targets, disks, secrets or skipped items.
    pub(super) fn is_empty(&self) -> bool {
        self.targets.is_empty() && self.disks.is_empty() && self.chap.is_empty() && self.skipped.is_empty()
    }

    /// Adds a target. Returns its normalized IQN, or `None` if the target is skipped.
    pub(super) fn target(&mut self, name: &str, open: bool) -> Option<Iqn> {
        let what = format!("target '{name}'");
        match name.parse::<Iqn>() {
            Ok(iqn) if self.targets.contains_key(&iqn) => {
                self.skip(what, "it is a duplicate: iSCSI names are case-insensitive")
            }
            Ok(iqn) => {
                self.report_spelling("target", name, iqn.as_str());
                self.targets.insert(iqn.clone(), open);
                return Some(iqn);
            }
            Err(bad) => {
                self.skip(what, format!("{bad}; create a target with another name: lus target create IQN"))
            }
        }
        None
    }

    /// Adds a host to a target. Returns its normalized IQN, or `None` if the name is invalid.
    pub(super) fn host(&mut self, target: &Iqn, name: &str) -> Option<Iqn> {
        let host = name.parse::<Iqn>().map_err(|bad| {
            let why = format!(
                "{bad}; rename the host, then: {}",
                lus_map::command!("lus host add {} INITIATOR_IQN", target)
            );
            self.skip(format!("host '{name}' of target '{target}'"), why);
        });
        let host = host.ok()?;
        self.report_spelling("host", name, host.as_str());
        self.hosts.insert((target.clone(), host.clone()));
        Some(host)
    }

    /// Adds a disk. Returns its image, or `None` if another disk has the same image or WWN.
    pub(super) fn disk(&mut self, image: ImageSpec, disk: Disk) -> Option<ImageSpec> {
        let what = format!("disk {image}");
        if self.disks.contains_key(&image) {
            self.skip(what, "another disk has the same image: map that one with lus lun map");
        } else if let Some(other) = self.wwns.get(&disk.wwn) {
            let why = format!(
                "{other} has the same WWN; to add it as a separate disk: {}",
                lus_map::command!("lus lu add {}", image)
            );
            self.skip(what, why);
        } else {
            self.wwns.insert(disk.wwn.clone(), image.clone());
            self.disks.insert(image.clone(), disk);
            return Some(image);
        }
        None
    }

    /// The image of the disk that has `wwn`.
    pub(super) fn image_with_wwn(&self, wwn: &Wwn) -> Option<&ImageSpec> {
        self.wwns.get(wwn)
    }

    /// Replaces the serials and drops the second WWNs that an earlier disk or another LU in `map` already has. tgt allows
    /// such duplicates, and hosts tell the disks apart by their WWNs.
    pub(super) fn resolve_duplicates(&mut self, map: &LusMap) {
        let mut serials: BTreeMap<String, LuName> =
            map.lus().map(|lu| (lu.serial.clone(), lu.name())).collect();
        let wwns: BTreeMap<&Wwn, LuName> =
            map.lus().flat_map(|lu| lu.assigned_wwns().map(|wwn| (wwn, lu.name()))).collect();
        let mut notes = Vec::new();
        for (image, disk) in self.disks.iter_mut().filter(|(_, disk)| disk.designators.is_some()) {
            let name = LuName::Rbd(image.clone());
            let holder = serials.entry(disk.serial.clone()).or_insert_with(|| name.clone());
            if *holder != name {
                let why = format!("{holder} has the same one, so it becomes {}; the WWN stays", disk.wwn);
                notes.push((format!("serial of disk {image}"), why));
                disk.serial = disk.wwn.to_string();
            }
            let second_wwn = disk.designators.as_ref().and_then(Designators::second_wwn);
            if let Some((wwn, holder)) =
                second_wwn.and_then(|wwn| wwns.get_key_value(wwn)).filter(|(_, holder)| **holder != name)
            {
                let why =
                    format!("{holder} also has {wwn}, so hosts lose the link scsi-3{wwn}; the WWN stays");
                notes.push((format!("second WWN of disk {image}"), why));
                disk.designators = disk.designators.take().map(Designators::without_second_wwn);
            }
        }
        notes.into_iter().for_each(|(what, why)| self.change(what, why));
    }

    /// Maps a disk to a LUN for one host of a target, or for all hosts. Callers must add the LUNs for all hosts first.
    pub(super) fn lun(&mut self, target: &Iqn, host: Option<&Iqn>, number: u64, image: &ImageSpec) {
        let whose = host.map(|host| format!(" for host '{host}'")).unwrap_or_default();
        let what = format!("LUN {number} of target '{target}'{whose}, {image}");
        let Some(lun) = u16::try_from(number).ok().and_then(Lun::new) else {
            let option = host.map(|host| lus_map::command!(" --host {}", host)).unwrap_or_default();
            let highest = lus_map::LUN_MAX;
            let why = format!(
                "{highest} is the highest LUN; to map it to another LUN: {}{option}",
                lus_map::command!("lus lun map {} {}", target, image)
            );
            return self.skip(what, why);
        };
        for scope in BTreeSet::from([None, host]) {
            let scope = scope.cloned();
            let of_number = self.luns.get(&(target.clone(), scope.clone(), lun));
            let of_image = self.numbers.get(&(target.clone(), scope, image.clone()));
            let why = match (of_number, of_image) {
                (None, None) => continue,
                (Some(other), _) if other == image => return,
                (Some(other), _) => format!("{other} already uses this LUN"),
                (None, Some(other)) => format!("it is already mapped as LUN {other}"),
            };
            return self.skip(what, why);
        }
        self.luns.insert((target.clone(), host.cloned(), lun), image.clone());
        self.numbers.insert((target.clone(), host.cloned(), image.clone()), lun);
    }

    /// Adds a note for the user that a LUN is skipped because its disk is not imported. The note gives the command that
    /// recreates the mapping later.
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
        self.skip(
            format!("LUN {number} of target '{target}'{whose}"),
            format!(
                "its disk {disk} is not imported; after adding that: {}{access}",
                lus_map::command!("lus lun map {} POOL/IMAGE --lun {}", target, number)
            ),
        );
    }

    /// Maps a disk read-only for one host, while other hosts may write to it.
    pub(super) fn read_only_lun(&mut self, target: &Iqn, host: &Iqn, number: u64, image: &ImageSpec) {
        let lun = u16::try_from(number).ok().and_then(Lun::new);
        if let Some(lun) = lun.filter(|lun| self.luns.contains_key(&(target.clone(), None, *lun))) {
            let what = format!("read-only LUN {lun} of target '{target}' for host '{host}', {image}");
            return self.skip(what, "this LUN is already mapped read-write to every host of the target");
        }
        self.lun(target, Some(host), number, image);
        let key = lun.map(|lun| (target.clone(), Some(host.clone()), lun));
        self.read_only_luns.extend(key.filter(|key| self.luns.get(key) == Some(image)));
    }

    /// Adds a host group to the import plan. The members and their LUNs must already be in the plan. A group without
    /// members takes its LUNs from `disks`.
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
                    "{bad}; its hosts keep their disks. To create a group: {}",
                    lus_map::command!("lus host group add {} GROUP", target)
                );
                return self.skip(what, why);
            }
        };
        let mut group = Group::default();
        for member in members {
            let host =
                member.parse().ok().filter(|host| self.hosts.contains(&(target.clone(), Iqn::clone(host))));
            let Some(host) = host.filter(|host| !group.hosts.contains(host)) else { continue };
            if !self.grouped.insert((target.clone(), host.clone())) {
                let why = "it is in another group already, and keeps its disks";
                self.skip(format!("host '{host}' of {what}"), why);
            } else {
                group.hosts.insert(host);
            }
        }
        let mut seen = HashSet::new();
        for (image, given) in disks.iter().filter(|(image, _)| seen.insert(*image)) {
            if group.hosts.is_empty() {
                match self.lun_for_empty_group(target, &group, image, *given) {
                    Ok(lun) => drop(group.luns.insert(lun, ImageSpec::clone(image))),
                    Err(why) => {
                        let map = lus_map::command!("lus lun map {} {} --group {}", target, image, name);
                        self.skip(
                            format!("{image} of {what}"),
                            format!("{why}; to map it for future members: {map}"),
                        );
                    }
                }
                continue;
            }
            let number =
                |host| self.numbers.get(&(target.clone(), Some(Iqn::clone(host)), ImageSpec::clone(image)));
            let mut numbers = group.hosts.iter().map(number);
            match numbers.next().flatten() {
                Some(lun) if numbers.all(|other| other == Some(lun)) => {
                    drop(group.luns.insert(*lun, ImageSpec::clone(image)))
                }
                _ => self.skip(
                    format!("{image} of {what}"),
                    "its hosts use different LUNs for it; each host keeps its own mapping",
                ),
            }
        }
        self.groups.insert((target.clone(), name), group);
    }

    /// Returns the LUN for a disk of a host group without members. `given` is the LUN from the imported file, and must
    /// be present, in range and unused.
    fn lun_for_empty_group(
        &self,
        target: &Iqn,
        group: &Group,
        image: &ImageSpec,
        given: Option<u64>,
    ) -> Result<Lun, String> {
        let given = given.ok_or("its LUN is unknown")?;
        let lun = u16::try_from(given).ok().and_then(Lun::new);
        let lun = lun.ok_or_else(|| format!("{} is the highest LUN", lus_map::LUN_MAX))?;
        let of_all = self.luns.get(&(target.clone(), None, lun));
        if let Some(other) = of_all.or_else(|| group.luns.get(&lun)) {
            return Err(format!("{other} already uses LUN {lun}"));
        }
        match self.numbers.get(&(target.clone(), None, image.clone())) {
            Some(lun) => Err(format!("it is already mapped to every host of the target as LUN {lun}")),
            None => Ok(lun),
        }
    }

    /// Imports the CHAP credentials of `subject` (a host, a target or discovery). If the credentials are unusable,
    /// blocks the subject's logins, so that a host that needed a secret cannot log in without one.
    pub(super) fn add_chap(&mut self, subject: Subject, given: &RawCredentials<'_>) {
        let Some(secret) = given.secret else {
            return self.lock_out(
                subject,
                given.name,
                "its secret is encrypted; to keep it, see doc/migrate.md",
            );
        };
        let initiator =
            Secret::new(secret.as_bytes()).and_then(|secret| Credentials::new(given.name, secret));
        let initiator = match initiator {
            Ok(initiator) => initiator,
            Err(refusal) => {
                if !given.mutual_name.is_empty() && given.mutual_secret != Some("") {
                    self.skip_mutual_chap(&subject, "it is imported only with the initiator's secret");
                }
                return self.lock_out(subject, given.name, &refusal.to_string());
            }
        };
        let target = match (given.mutual_name, given.mutual_secret) {
            ("", Some("") | None) | (_, Some("")) => None,
            (_, None) => {
                self.skip_mutual_chap(
                    &subject,
                    "the target's secret is encrypted; to keep it, see doc/migrate.md",
                );
                None
            }
            (name, Some(secret)) => {
                let own = Secret::new(secret.as_bytes()).and_then(|secret| Credentials::new(name, secret));
                own.map_err(|refusal| self.skip_mutual_chap(&subject, &refusal.to_string())).ok()
            }
        };
        let login = ChapSetting::Kept { initiator, target };
        match self.chap.get(&subject) {
            Some(other) if *other != login => {
                self.skip(format!("a second secret of {subject}"), "only the first one is imported");
            }
            _ => drop(self.chap.insert(subject, login)),
        }
    }

    /// Blocks logins for `subject` (a host, a target or discovery) until an administrator sets a new CHAP secret.
    pub(super) fn lock_out(&mut self, subject: Subject, name: &str, why: &str) {
        let name = Some(name).filter(|name| !name.is_empty() && !name.contains('\''));
        let option = name.map(|name| format!(" --chap-name '{name}'")).unwrap_or_default();
        let set = auth_command(&subject, "set");
        self.skip(
            format!("the secret of {subject}"),
            format!("{why}; logins fail until you run: {set}{option} -i FILE"),
        );
        self.chap.insert(subject, ChapSetting::LockedOut);
    }

    /// Records that the target's own secret for `subject` cannot be imported.
    pub(super) fn skip_mutual_chap(&mut self, subject: &Subject, why: &str) {
        let why = format!(
            "{why}; hosts that require mutual CHAP cannot log in until you run: {} --mutual -i FILE",
            auth_command(subject, "set")
        );
        self.skip(format!("the target's own secret for {subject}"), why);
    }

    /// Removes disks and their LUNs from the plan, and records the reasons.
    pub(super) fn remove_disks(&mut self, disks: Vec<(ImageSpec, String)>) {
        for (image, why) in disks {
            self.disks.remove(&image);
            self.uuids.remove(&image);
            self.skip(format!("disk {image}"), why);
        }
        self.luns.retain(|_, image| self.disks.contains_key(image));
        self.read_only_luns.retain(|key| self.luns.contains_key(key));
        self.groups
            .values_mut()
            .for_each(|group| group.luns.retain(|_, image| self.disks.contains_key(image)));
    }

    /// Finalizes the plan. Drops any mutual CHAP secret that is also an initiator's secret (RFC 7143 9.2.1), and
    /// removes duplicate notes.
    #[must_use]
    pub(super) fn finish(mut self) -> Self {
        let secret_of = |login: &ChapSetting| match login {
            ChapSetting::Kept { initiator, .. } => Some(initiator.secret().expose().to_vec()),
            ChapSetting::LockedOut => None,
        };
        let of_hosts: BTreeSet<Vec<u8>> = self.chap.values().filter_map(secret_of).collect();
        let mut both = Vec::new();
        for (subject, login) in &mut self.chap {
            let ChapSetting::Kept { target, .. } = login else { continue };
            if target.as_ref().is_some_and(|own| of_hosts.contains(own.secret().expose())) {
                *target = None;
                both.push(subject.clone());
            }
        }
        for subject in both {
            self.skip_mutual_chap(&subject, "a host has the same secret, which allows a reflection attack");
        }
        // Several portal groups of one target can produce the same note for the user, so drop duplicates.
        let mut seen = HashSet::new();
        self.skipped.retain(|left| seen.insert(left.clone()));
        self.changes.retain(|change| seen.insert(change.clone()));
        self
    }
}

/// The day, as `YYYYMMDD`, of a time that is written from the year downwards.
pub(super) fn day(time: &str) -> String {
    time.chars().filter(char::is_ascii_digit).take("YYYYMMDD".len()).collect()
}

/// The `lus ... auth set` or `lus ... auth rm` command line for `subject`.
pub(super) fn auth_command(subject: &Subject, verb: &str) -> String {
    match subject {
        Subject::Discovery => lus_map::command!("lus discovery auth {}", verb),
        Subject::Target(target) => lus_map::command!("lus target auth {} {}", verb, target),
        Subject::Host(target, host) => lus_map::command!("lus host auth {} {} {}", verb, target, host),
    }
}

/// Parses `POOL/IMAGE` or `POOL/NAMESPACE/IMAGE`.
///
/// # Errors
/// A message that explains why `text` is not an image name.
pub(super) fn image(text: &str) -> Result<ImageSpec, String> {
    if text.contains('@') {
        return Err("it is a snapshot; create an image from it with: rbd clone".to_owned());
    }
    match text.parse() {
        Ok(LuName::Rbd(image)) => Ok(image),
        Ok(_) => Err(format!("'{text}' is not an image")),
        Err(bad) => Err(bad.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imported_disk_keeps_its_lio_wwn_and_serial() {
        // The WWNs that LIO and tcmu-runner derive from these serials (VPD page 83h).
        for (serial, wwn) in [
            ("0b7c2a55-91f3-4f0e-a6d4-3d1c5b7e9f20", "60014050b7c2a5591f34f0ea6d43d1c5"),
            ("disk", "6001405d000000000000000000000000"),
            ("ABCDEF", "6001405abcdef0000000000000000000"),
        ] {
            let disk = Disk::new(serial, "TCMU device", BlockSize::B512).unwrap();
            assert_eq!((disk.wwn.as_str(), disk.serial.as_str()), (wwn, serial));
        }
        assert!(
            Disk::new("", "x", BlockSize::B512).is_err()
                && Disk::new(&"a".repeat(65), "x", BlockSize::B512).is_err()
        );
    }

    #[test]
    fn import_skips_a_lun_if_its_number_is_taken_or_too_high_or_the_host_already_sees_its_disk() {
        let mut plan = Plan::default();
        let target = plan.target("iqn.2026-11.com.example:Store", false).unwrap();
        let host = plan.host(&target, "iqn.1994-05.com.redhat:web1").unwrap();
        let [one, two] = ["rbd/one", "rbd/two"].map(|name| {
            plan.disk(image(name).unwrap(), Disk::new(name, "x", BlockSize::B512).unwrap()).unwrap()
        });
        plan.lun(&target, None, 0, &one);
        plan.lun(&target, Some(&host), 0, &one);
        assert!(plan.skipped.is_empty() && plan.luns.len() == 1);
        plan.lun(&target, Some(&host), 0, &two);
        plan.lun(&target, Some(&host), 1, &one);
        plan.lun(&target, Some(&host), 16_384, &two);
        assert_eq!((plan.skipped.len(), plan.luns.len()), (3, 1), "{:?}", plan.skipped);
        plan.lun(&target, Some(&host), 1, &two);
        assert_eq!(plan.luns.len(), 2);
        plan.remove_disks(vec![(one, "it is gone".to_owned())]);
        assert_eq!(plan.luns.len(), 1);
    }

    #[test]
    fn missing_or_short_secret_locks_the_host_out_and_a_reused_mutual_secret_is_dropped() {
        let host = |n: u32| {
            let [target, host] =
                [format!("iqn.2026-11.com.example:{n}"), format!("iqn.1994-05.com.redhat:{n}")];
            Subject::Host(target.parse().unwrap(), host.parse().unwrap())
        };
        let mut plan = Plan::default();
        let given = |secret, mutual_secret| RawCredentials {
            name: "web",
            secret,
            mutual_name: "disk",
            mutual_secret,
        };
        plan.add_chap(host(1), &given(Some("secret-of-web1"), Some("secret-of-disk")));
        assert!(plan.skipped.is_empty());
        plan.add_chap(host(2), &given(None, Some("")));
        plan.add_chap(host(3), &given(Some("short"), Some("")));
        assert_eq!(
            (&plan.chap[&host(2)], &plan.chap[&host(3)]),
            (&ChapSetting::LockedOut, &ChapSetting::LockedOut)
        );
        assert!(
            plan.skipped[1].why.contains("lus host auth set iqn.2026-11.com.example:3"),
            "{:?}",
            plan.skipped
        );
        plan.add_chap(host(4), &given(Some("secret-of-web4"), Some("secret-of-web1")));
        let plan = plan.finish();
        assert!(
            matches!(plan.chap[&host(4)], ChapSetting::Kept { target: None, .. }),
            "the mutual secret would allow a reflection attack"
        );
        assert!(matches!(plan.chap[&host(1)], ChapSetting::Kept { target: Some(_), .. }));
        assert_eq!(plan.skipped.len(), 3);
    }
}
