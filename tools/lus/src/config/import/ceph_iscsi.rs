//! Parser for ceph-iscsi's configuration object `gateway.conf`, versions 1 to 11.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use lus_map::{ImageSpec, Iqn, Subject};
use serde::de::value::MapAccessDeserializer;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::fields::{Format, Ignored};
use super::json::{self, Entries, Scalar, parse};
use super::plan::{Disk, Plan, RawCredentials, SUSE_BACKSTORE_NOTE, day, image};

/// The newest supported configuration version.
const VERSION_MAX: u64 = 11;
/// The INQUIRY product identification that tcmu-runner reports.
const PRODUCT: &str = "TCMU device";
/// The longest secret that ceph-iscsi accepts. A longer value must be encrypted.
const SECRET_LEN_MAX: usize = 16;

const CLIENT_FIELDS: &str = "auth luns group_name created updated";
const GROUP_FIELDS: &str = "members disks created updated";
const AUTH_FIELDS: &str = "chap chap_mutual username password password_encryption_enabled mutual_username mutual_password \
    mutual_password_encryption_enabled";
/// The fields of all versions. `gateways` and `portals` describe the old nodes.
const FORMAT: &Format = &[
    (
        "",
        "version disks targets discovery_auth gateways gateways_upgraded clients controls groups epoch created updated",
    ),
    ("/discovery_auth", AUTH_FIELDS),
    (
        "/disks/*",
        "pool pool_id image wwn backstore backstore_object_name controls owner allocating_host created updated",
    ),
    ("/clients/*", CLIENT_FIELDS),
    ("/clients/*/auth", AUTH_FIELDS),
    ("/clients/*/luns/*", "lun_id"),
    ("/groups/*", GROUP_FIELDS),
    ("/targets/*", "acl_enabled controls ip_list portals auth disks clients groups created updated"),
    ("/targets/*/auth", AUTH_FIELDS),
    ("/targets/*/disks/*", "lun_id"),
    ("/targets/*/clients/*", CLIENT_FIELDS),
    ("/targets/*/clients/*/auth", AUTH_FIELDS),
    ("/targets/*/clients/*/luns/*", "lun_id"),
    ("/targets/*/groups/*", GROUP_FIELDS),
    ("/targets/*/groups/*/disks/*", "lun_id"),
];

/// The top-level fields that identify the file format.
#[derive(Deserialize)]
struct FormatProbe {
    version: Option<u64>,
    disks: Option<IgnoredAny>,
    storage_objects: Option<IgnoredAny>,
    #[serde(default)]
    gateways: Entries<IgnoredAny>,
}

#[derive(Deserialize)]
struct Config {
    version: u64,
    disks: Entries<ConfigDisk>,
    #[serde(default)]
    targets: Entries<Target>,
    #[serde(default)]
    discovery_auth: Auth,
    /// The gateways. Up to configuration version 3, which supports only one target, this object also holds the target's
    /// IQN.
    #[serde(default)]
    gateways: Gateways,
    /// The target's clients (hosts) in configuration versions up to 3, which support only one target.
    #[serde(default)]
    clients: Entries<Client>,
    /// The target's controls (tuning options) in configuration versions up to 3, which support only one target.
    #[serde(default)]
    controls: Entries<Scalar>,
    /// The target's host groups in configuration versions up to 3, which support only one target.
    #[serde(default)]
    groups: Entries<Group>,
}

#[derive(Default, Deserialize)]
struct Gateways {
    iqn: Option<String>,
    ip_list: Option<BTreeSet<String>>,
}

/// Formats ceph-iscsi's controls, the tuning options that an administrator changed with `gwcli`'s `reconfigure`, as
/// `NAME=VALUE`.
fn settings(controls: &Entries<Scalar>) -> Vec<String> {
    controls.0.iter().map(|(name, Scalar(value))| format!("{name}={value}")).collect()
}

#[derive(Deserialize)]
struct ConfigDisk {
    pool: Option<String>,
    image: Option<String>,
    wwn: Option<String>,
    backstore: Option<String>,
    /// As `YYYY/MM/DD HH:MM:SS`, in UTC.
    created: Option<String>,
    #[serde(default)]
    controls: Entries<Scalar>,
}

#[derive(Deserialize)]
struct Target {
    #[serde(default = "yes", deserialize_with = "json::switch")]
    acl_enabled: bool,
    #[serde(default)]
    controls: Entries<Scalar>,
    /// The target's portal addresses.
    ip_list: Option<BTreeSet<String>>,
    #[serde(default)]
    auth: Auth,
    /// Versions up to 3 do not list the target's disks.
    disks: Option<TargetDisks>,
    #[serde(default)]
    clients: Entries<Client>,
    #[serde(default)]
    groups: Entries<Group>,
}

impl Target {
    /// Whether any initiator may log in. ceph-iscsi turns ACLs on whenever it defines a client.
    fn is_open(&self) -> bool {
        !self.acl_enabled && self.clients.0.is_empty()
    }
}

fn yes() -> bool {
    true
}

#[derive(Deserialize)]
struct Client {
    #[serde(default)]
    auth: Auth,
    #[serde(default)]
    luns: Entries<Number>,
}

#[derive(Deserialize)]
struct Group {
    #[serde(default)]
    members: Vec<String>,
    #[serde(default)]
    disks: GroupDisks,
}

/// The disks of a host group: an object with attributes per disk or, up to version 10, a list of names.
#[derive(Deserialize)]
#[serde(untagged)]
enum GroupDisks {
    Names(Vec<String>),
    Known(BTreeMap<String, Option<GroupDisk>>),
}

#[derive(Deserialize)]
struct GroupDisk {
    #[serde(default)]
    lun_id: Scalar,
}

impl Default for GroupDisks {
    fn default() -> Self {
        Self::Names(Vec::new())
    }
}

impl GroupDisks {
    /// The disk names, each with its LUN if the file has one.
    fn all(&self) -> Vec<(&String, Option<u64>)> {
        match self {
            Self::Names(names) => names.iter().map(|name| (name, None)).collect(),
            Self::Known(disks) => disks
                .iter()
                .map(|(name, known)| (name, known.as_ref().and_then(|it| json::as_number(&it.lun_id.0))))
                .collect(),
        }
    }
}

#[derive(Deserialize)]
struct Number {
    #[serde(deserialize_with = "json::number")]
    lun_id: u64,
}

/// The disks of a target with their LUNs. ceph-iscsi configuration versions up to 10 do not store the LUNs.
struct TargetDisks(Vec<(String, Option<u64>)>);

impl<'de> Deserialize<'de> for TargetDisks {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = TargetDisks;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("disks with their LUNs")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<TargetDisks, A::Error> {
                let mut disks = Vec::new();
                while let Some(name) = seq.next_element()? {
                    disks.push((name, None));
                }
                Ok(TargetDisks(disks))
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<TargetDisks, A::Error> {
                let disks: Entries<Number> = Entries::deserialize(MapAccessDeserializer::new(map))?;
                Ok(TargetDisks(
                    disks.0.into_iter().map(|(name, number)| (name, Some(number.lun_id))).collect(),
                ))
            }
        }
        deserializer.deserialize_any(Either)
    }
}

/// CHAP names and secrets in a ceph-iscsi configuration: one `name/secret` string up to version 7, separate fields
/// since.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Auth {
    /// The CHAP credentials as one `name/secret` string, used up to configuration version 7.
    chap: Option<String>,
    chap_mutual: Option<String>,
    username: Option<String>,
    password: Option<String>,
    #[serde(deserialize_with = "json::switch")]
    password_encryption_enabled: bool,
    mutual_username: Option<String>,
    mutual_password: Option<String>,
    #[serde(deserialize_with = "json::switch")]
    mutual_password_encryption_enabled: bool,
}

impl Auth {
    /// The CHAP credentials, or `None` if none are set. Incomplete ones count as set, so that they block logins.
    fn credentials(&self) -> Option<RawCredentials<'_>> {
        let (name, secret) =
            name_and_secret(&self.username, &self.password, self.password_encryption_enabled, &self.chap);
        let (mutual_name, mutual_secret) = name_and_secret(
            &self.mutual_username,
            &self.mutual_password,
            self.mutual_password_encryption_enabled,
            &self.chap_mutual,
        );
        let is_damaged = self.chap.as_ref().is_some_and(|old| !old.is_empty() && !old.contains('/'));
        (!name.is_empty() || secret != Some("") || is_damaged).then_some(RawCredentials {
            name,
            secret,
            mutual_name,
            mutual_secret,
        })
    }
}

/// Extracts a CHAP name and secret from the separate fields or from the `old` `name/secret` string. The secret is
/// `None` if it is encrypted. An export with decrypted secrets still has the encryption flag set, so only a secret
/// longer than `SECRET_LEN_MAX` counts as encrypted.
fn name_and_secret<'a>(
    name: &'a Option<String>,
    secret: &'a Option<String>,
    encrypted: bool,
    old: &'a Option<String>,
) -> (&'a str, Option<&'a str>) {
    let (name, secret, encrypted) = match old.as_deref().and_then(|old| old.split_once('/')) {
        Some((name, secret)) => (name, secret, true),
        None => (name.as_deref().unwrap_or_default(), secret.as_deref().unwrap_or_default(), encrypted),
    };
    (name, Some(secret).filter(|secret| !encrypted || secret.len() <= SECRET_LEN_MAX))
}

/// Parses a ceph-iscsi configuration into an import plan.
///
/// # Errors
/// A message that explains why `text` is not a supported configuration.
pub(super) fn plan(text: &str) -> Result<Plan, String> {
    let kind: FormatProbe = parse(text)?;
    match kind {
        FormatProbe { storage_objects: Some(_), .. } => {
            return Err("this is a LIO saveconfig.json; import it with: lus import lio FILE".to_owned());
        }
        FormatProbe { version: None, .. } | FormatProbe { disks: None, .. } => {
            return Err("not a ceph-iscsi configuration: 'version' and 'disks' are missing".to_owned());
        }
        FormatProbe { version: Some(1..=VERSION_MAX), .. } => {}
        FormatProbe { version: Some(version), .. } => {
            return Err(format!("unsupported version {version}; versions 1 to {VERSION_MAX} are supported"));
        }
    }
    let mut config: Config = parse(text)?;
    if kind.gateways.0.iter().any(|(name, _)| name == crate::api::GATEWAY) {
        // Reject a configuration that was exported from LUS's own ceph-iscsi-compatible API (`lus api`): its `wwn`
        // field means something else than in ceph-iscsi, and it lacks block sizes.
        return Err(
            "this is an export of `lus api`, not of ceph-iscsi; copy a LUS map with: lus map backup FILE"
                .to_owned(),
        );
    }
    let mut plan = Plan::default();
    let images = disks(&mut plan, &config.disks);
    if config.version <= 3
        && let Some(name) = config.gateways.iqn.take()
    {
        let target = Target {
            acl_enabled: true,
            controls: std::mem::take(&mut config.controls),
            ip_list: config.gateways.ip_list.take(),
            auth: Auth::default(),
            disks: None,
            clients: std::mem::take(&mut config.clients),
            groups: std::mem::take(&mut config.groups),
        };
        config.targets.0.push((name, target));
    }
    for (name, found) in &config.targets.0 {
        if let Some(iqn) = plan.target(name, found.is_open()) {
            target(&mut plan, &images, &iqn, found);
        }
    }
    if let Some(given) = config.discovery_auth.credentials() {
        plan.add_chap(Subject::Discovery, &given);
    }
    plan.lio_device_names();
    Ignored::of(FORMAT, text).report(&mut plan);
    Ok(plan.finish())
}

/// Adds the disks to the plan. Returns their images, keyed by the disk names used in the file.
fn disks(plan: &mut Plan, disks: &Entries<ConfigDisk>) -> HashMap<String, ImageSpec> {
    let mut images = HashMap::new();
    for (name, disk) in &disks.0 {
        if disk.backstore.as_deref() == Some("rbd") {
            plan.skip(format!("size, vendor and product of disk {name}"), SUSE_BACKSTORE_NOTE);
        }
        let spec = match (&disk.pool, &disk.image) {
            (Some(pool), Some(image)) => ImageSpec::new(pool, "", image).map_err(|bad| bad.to_string()),
            _ => image(name),
        };
        let known = disk
            .wwn
            .as_deref()
            .filter(|wwn| !wwn.is_empty())
            .ok_or("it has no WWN because its creation never finished".to_owned());
        match spec.and_then(|spec| Ok((spec, Disk::new(known?, PRODUCT, lus_map::BlockSize::B512)?))) {
            Ok((spec, imported)) => {
                if let Some(image) = plan.disk(spec, imported) {
                    plan.settings(format!("disk {image}"), &settings(&disk.controls));
                    plan.registered.extend(disk.created.as_ref().map(|time| (image.clone(), day(time))));
                    images.insert(name.clone(), image);
                }
            }
            Err(why) => plan.skip(
                format!("disk {name}"),
                format!("{why}; to add it as a new disk: lus lu add POOL/IMAGE"),
            ),
        }
    }
    images
}

fn target(plan: &mut Plan, images: &HashMap<String, ImageSpec>, iqn: &Iqn, found: &Target) {
    plan.settings(format!("target '{iqn}'"), &settings(&found.controls));
    if let Some(addresses) = &found.ip_list {
        plan.portals(iqn, addresses);
    }
    if let Some(given) = found.auth.credentials() {
        plan.add_chap(Subject::Target(iqn.clone()), &given);
    }
    if !found.acl_enabled && !found.is_open() {
        let why = "ceph-iscsi enables the ACLs of a target that has clients, so only those may log in";
        plan.skip(format!("acl_enabled=false of target '{iqn}'"), why);
    }
    let listed = || found.disks.iter().flat_map(|disks| &disks.0);
    if found.is_open() {
        let mut disks: Vec<_> = listed().collect();
        disks.sort();
        if disks.iter().any(|(_, number)| number.is_none()) {
            let why = "this configuration version does not store them; compare `targetcli ls` on a gateway with: lus lun ls";
            plan.skip(format!("the LUN numbers of target '{iqn}'"), format!("{why} {iqn}"));
        }
        for (index, (name, number)) in disks.into_iter().enumerate() {
            // Old configuration versions store no LUNs. Use the disk's position in the list, as ceph-iscsi does when it
            // upgrades such a configuration.
            let number = number.unwrap_or(index as u64);
            match images.get(name) {
                Some(image) => plan.lun(iqn, None, number, image),
                None => plan.lun_without_disk(iqn, None, number, name, false),
            }
        }
    }
    // Once the target or any of its hosts has a CHAP secret, LIO rejects all logins to that target without CHAP.
    let closed = found.auth.credentials().is_some()
        || found.clients.0.iter().any(|(_, client)| client.auth.credentials().is_some());
    let of_target: HashMap<&String, Option<u64>> = listed().map(|(name, lun)| (name, *lun)).collect();
    for (name, client) in &found.clients.0 {
        let Some(host) = plan.host(iqn, name) else { continue };
        let subject = Subject::Host(iqn.clone(), host.clone());
        match client.auth.credentials() {
            Some(given) => plan.add_chap(subject, &given),
            None if closed => plan.lock_out(
                subject,
                "",
                "the host has no secret, so it could not log in to a target that uses CHAP",
            ),
            None => {}
        }
        for (disk, number) in &client.luns.0 {
            match images.get(disk) {
                Some(image) if found.disks.is_some() && !of_target.contains_key(disk) => {
                    let map = lus_map::command!(
                        "lus lun map {} {} --lun {} --host {}",
                        iqn,
                        image,
                        number.lun_id,
                        host
                    );
                    plan.skip(
                        format!("LUN {} of target '{iqn}' for host '{host}', {image}", number.lun_id),
                        format!("ceph-iscsi maps only the disks of the target, and this is not one; to map it: {map}"),
                    );
                }
                Some(image) => plan.lun(iqn, Some(&host), number.lun_id, image),
                None => plan.lun_without_disk(iqn, Some(&host), number.lun_id, disk, false),
            }
        }
    }
    for (name, group) in &found.groups.0 {
        let numbered = |(name, number): (&String, Option<u64>)| {
            Some((images.get(name)?, number.or_else(|| *of_target.get(name)?)))
        };
        let disks: Vec<(&ImageSpec, Option<u64>)> =
            group.disks.all().into_iter().filter_map(numbered).collect();
        plan.group(iqn, name, &group.members, &disks);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::import::plan::ChapSetting;

    const NEWEST: &str = include_str!("samples/ceph-iscsi-11.json");
    const OLD: &str = include_str!("samples/ceph-iscsi-3.json");

    /// Formats each LUN of `plan` as `HOST LUN IMAGE`, where the host `*` means all hosts.
    fn luns(plan: &Plan) -> Vec<String> {
        let luns = plan.luns.iter().map(|((_, host, lun), image)| {
            let host = host.as_ref().map_or("*", |host| host.as_str().rsplit(':').next().unwrap());
            format!("{host} {lun} {image}")
        });
        luns.collect()
    }

    /// The CHAP names and secrets that hosts must present.
    fn initiators(plan: &Plan) -> Vec<(&str, &[u8])> {
        plan.chap
            .values()
            .filter_map(|login| match login {
                ChapSetting::Kept { initiator, .. } => Some((initiator.name(), initiator.secret().expose())),
                ChapSetting::LockedOut => None,
            })
            .collect()
    }

    #[test]
    fn version_11_config_is_imported_completely() {
        let plan = plan(NEWEST).unwrap();
        assert_eq!(luns(&plan), ["mail1 0 rbd/mail", "mail1 5 rbd/files", "esx1-4f2a 1 rbd/files"]);
        let disk = &plan.disks[&image("rbd/mail").unwrap()];
        assert_eq!(disk.wwn.as_str(), "60014050b7c2a5591f34f0ea6d43d1c5");
        assert_eq!(disk.serial, "0b7c2a55-91f3-4f0e-a6d4-3d1c5b7e9f20");
        assert_eq!(
            initiators(&plan),
            [("mailhost1", &b"from-mail-host1"[..]), ("esxhost1", b"from-esx-host-1")]
        );
        assert!(plan.skipped.is_empty(), "{:?}", plan.skipped);
        let ((_, name), group) = plan.groups.first_key_value().unwrap();
        assert_eq!((name.as_str(), group.hosts.len()), ("esx", 1));
        assert_eq!(group.luns, [(lus_map::Lun::new(1).unwrap(), image("rbd/files").unwrap())].into());
    }

    #[test]
    fn import_grants_nothing_through_a_target_without_portals_or_disks_and_reports_unknown_fields() {
        let changed = |field: &str, value| {
            let mut config: serde_json::Value = serde_json::from_str(NEWEST).unwrap();
            config["targets"]["iqn.2024-03.com.example:ceph-igw"][field] = value;
            plan(&config.to_string()).unwrap()
        };
        assert_eq!(luns(&changed("disks", serde_json::json!({}))), [""; 0]);
        assert_eq!(
            Vec::from_iter(changed("ip_list", serde_json::json!([])).allow.into_values().flatten()),
            ["0.0.0.0".parse().unwrap()]
        );
        let ignored = |plan: Plan| {
            Vec::from_iter(
                plan.changes.into_iter().filter(|it| it.what.starts_with("ignored")).map(|it| it.why),
            )
        };
        assert_eq!(ignored(changed("read_only", true.into())), ["LUS does not read read_only"]);
        assert_eq!(ignored(plan(OLD).unwrap()), [""; 0]);
    }

    #[test]
    fn disk_with_the_suse_backstore_is_skipped_with_a_note() {
        let plan = plan(&NEWEST.replacen("\"user:rbd\"", "\"rbd\"", 1)).unwrap();
        assert!(matches!(&plan.skipped[..], [left] if left.why == SUSE_BACKSTORE_NOTE), "{:?}", plan.skipped);
    }

    #[test]
    fn host_group_without_hosts_is_imported_with_its_luns() {
        let members = "\"members\": [\"iqn.1998-01.com.vmware:esx1-4f2a\"]";
        let text = NEWEST.replace(members, "\"members\": []");
        // Older versions of ceph-iscsi list a group's disks without LUN numbers, which they store only in the target.
        let older =
            text.replace("{\"disks\": {\"rbd/files\": {\"lun_id\": 1}}", "{\"disks\": [\"rbd/files\"]");
        assert!(text != NEWEST && older != text);
        for text in [text, older] {
            let plan = plan(&text).unwrap();
            assert!(plan.skipped.is_empty(), "{:?}", plan.skipped);
            let (_, group) = plan.groups.first_key_value().unwrap();
            assert!(group.hosts.is_empty());
            assert_eq!(group.luns, [(lus_map::Lun::new(1).unwrap(), image("rbd/files").unwrap())].into());
        }
    }

    #[test]
    fn version_3_config_with_dotted_image_names_is_imported() {
        let plan = plan(OLD).unwrap();
        assert_eq!(luns(&plan), ["mail1 3 rbd/mail.2018"]);
        assert_eq!(initiators(&plan), [("mailhost1", &b"from-mail/host1"[..])]);
        assert!(plan.skipped.is_empty() && plan.targets.len() == 1);
    }

    #[test]
    fn config_versions_1_to_11_are_accepted() {
        for version in 1..=11 {
            for text in [NEWEST, OLD] {
                let number = if text == OLD { 3 } else { 11 };
                if (number <= 3) != (version <= 3) {
                    continue;
                }
                let text =
                    text.replace(&format!("\"version\": {number}"), &format!("\"version\": {version}"));
                assert!(!plan(&text).unwrap().luns.is_empty(), "{version}");
            }
        }
    }

    #[test]
    fn encrypted_secret_is_skipped_and_not_printed() {
        let text = NEWEST.replacen(
            "\"password_encryption_enabled\": false",
            "\"password_encryption_enabled\": true",
            9,
        );
        assert_eq!(initiators(&plan(&text).unwrap()).len(), 2, "exported with decrypted secrets");
        let cipher = "Zm9v".repeat(86);
        let locked_out = plan(&text.replace("from-esx-host-1", &cipher)).unwrap();
        assert_eq!(initiators(&locked_out).len(), 1);
        assert!(
            locked_out.skipped.iter().any(|left| left.why.contains("lus host auth set")),
            "{:?}",
            locked_out.skipped
        );
        assert!(!format!("{:?}", locked_out.skipped).contains(&cipher));
    }

    #[test]
    fn import_locks_out_a_host_without_a_chap_secret_if_other_hosts_have_one() {
        let text = NEWEST.replace("\"esxhost1\"", "\"\"").replace("from-esx-host-1", "");
        let plan = plan(&text).unwrap();
        assert_eq!(plan.chap.values().filter(|login| **login == ChapSetting::LockedOut).count(), 1);
    }

    #[test]
    fn target_with_acls_disabled_is_imported_as_open_to_all_hosts_only_if_it_lists_no_clients() {
        let text = NEWEST.replace("\"acl_enabled\": true", "\"acl_enabled\": false");
        let with_clients = plan(&text).unwrap();
        assert!(with_clients.targets.values().all(|open| !open) && with_clients.skipped.len() == 1);
        assert_eq!(luns(&with_clients), luns(&plan(NEWEST).unwrap()));
        let text = text.replace("\"clients\"", "\"ignored\"");
        let numbered = plan(&text).unwrap();
        assert!(numbered.targets.values().all(|open| *open));
        assert_eq!(luns(&numbered)[..2], ["* 0 rbd/mail", "* 1 rbd/files"]);
        let list = text
            .replace(
                "\"disks\": {\"rbd/mail\": {\"lun_id\": 0}, \"rbd/files\": {\"lun_id\": 1}}",
                "\"disks\": [\"rbd/mail\", \"rbd/files\"]",
            )
            .replace("\"version\": 11", "\"version\": 10");
        let listed = plan(&list).unwrap();
        assert_eq!(luns(&listed)[..2], ["* 0 rbd/files", "* 1 rbd/mail"]);
        assert!(listed.skipped.iter().any(|left| left.why.contains("lus lun ls")), "{:?}", listed.skipped);
    }

    #[test]
    fn incomplete_chap_credentials_lock_the_host_out() {
        for text in
            [NEWEST.replace("mailhost1", "").replace("esxhost1", ""), OLD.replace("/from-mail/host1", "")]
        {
            let plan = plan(&text).unwrap();
            assert_eq!(
                Vec::from_iter(plan.chap.into_values()),
                vec![ChapSetting::LockedOut; plan.hosts.len()]
            );
        }
    }

    #[test]
    fn client_lun_is_skipped_if_the_target_does_not_list_its_disk() {
        let plan =
            plan(&NEWEST.replace("\"disks\": {\"rbd/mail\": {\"lun_id\": 0}, ", "\"disks\": {")).unwrap();
        assert_eq!(luns(&plan), ["mail1 5 rbd/files", "esx1-4f2a 1 rbd/files"]);
        assert_eq!(plan.skipped.len(), 1);
    }

    #[test]
    fn error_for_an_invalid_ceph_iscsi_config_names_the_defect() {
        for (text, expected) in [
            ("", "empty"),
            ("\n", "empty"),
            ("{", "truncated"),
            (&NEWEST[..NEWEST.len() / 2], "truncated"),
            ("[]", "not a JSON object"),
            ("{}", "'version'"),
            ("[global]\nfsid = 1", "not a JSON object"),
            (include_str!("samples/lio.json"), "lus import lio"),
            (&NEWEST.replace("\"version\": 11", "\"version\": 12"), "unsupported version 12"),
            (&NEWEST.replace("\"version\": 11", "\"version\": 0"), "unsupported version 0"),
            (&NEWEST.replace("\"version\": 11", "\"version\": NaN"), "invalid JSON"),
            (&NEWEST.replace("\"lun_id\": 5", "\"lun_id\": -5"), "-5"),
            (&NEWEST.replace("{\"lun_id\": 5}", "{}"), "lun_id"),
            (&NEWEST.replace("\"rbd/files\": {", "\"rbd/mail\": {"), "duplicate key 'rbd/mail'"),
        ] {
            let why = plan(text).unwrap_err();
            assert!(why.contains(expected), "{expected}: {why}");
        }
    }

    #[test]
    fn import_notes_list_the_portal_addresses_and_tuning_settings_that_are_not_kept() {
        let changes = |text: &str| format!("{:?}", plan(text).unwrap().changes);
        let newest = changes(&NEWEST.replace(
            "\"controls\": {},\n            \"created\": \"2024/03/05 08:11",
            "\"controls\": {\"cmdsn_depth\": 8}, \"created\": \"",
        ));
        for part in ["qfull_timeout=18", "cmdsn_depth=8", "only at 192.0.2.11, 192.0.2.12", "scsi-1*"] {
            assert!(newest.contains(part), "{part}: {newest}");
        }
        assert!(changes(OLD).contains("only at 192.0.2.11, 192.0.2.12"));
    }

    #[test]
    fn import_accepts_a_lun_number_written_as_a_json_string() {
        let text = NEWEST.replace("\"lun_id\": 5", "\"lun_id\": \"5\"");
        assert_eq!(luns(&plan(&text).unwrap()), luns(&plan(NEWEST).unwrap()));
    }

    #[test]
    fn config_exported_by_lus_api_is_refused_as_an_import() {
        assert!(plan(&NEWEST.replace("gw1.example.com", "lus.cluster")).unwrap_err().contains("lus api"));
    }
}
