//! The configuration of LIO, the target of Linux: `saveconfig.json`, as targetcli and rtslib-fb write it.

use std::collections::{HashMap, HashSet};

use lus_map::{BlockSize, ImageSpec, Iqn, PhysicalBlockSize, Subject};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::json::{Entries, parse};
use super::plan::{Disk, Given, OF_SUSE, Plan, image};

/// Where the kernel's images are, as udev names them.
const KERNEL_IMAGES: &str = "/dev/rbd/";
/// What tcmu-runner's images begin with.
const USER_IMAGES: &str = "rbd/";
/// The configuration file that tcmu-runner takes by itself.
const CEPH_CONF: &str = "/etc/ceph/ceph.conf";
/// Letters that the kernel takes of a disk's name for the product.
const ALIAS_LEN: usize = 15;

/// Enough of the file to know it.
#[derive(Deserialize)]
struct Kind {
    storage_objects: Option<IgnoredAny>,
    version: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct Config {
    storage_objects: Vec<Storage>,
    #[serde(default)]
    targets: Vec<Target>,
    #[serde(default)]
    fabric_modules: Vec<Fabric>,
}

/// Numbers and switches, which may be written as texts.
#[derive(Default, Deserialize)]
#[serde(transparent)]
struct Attributes(Entries<Value>);

impl Attributes {
    fn number(&self, name: &str) -> Option<u64> {
        match &self.0.0.iter().find(|(of, _)| of == name)?.1 {
            Value::Bool(on) => Some(u64::from(*on)),
            Value::String(text) => text.trim().parse().ok(),
            value => value.as_u64(),
        }
    }

    fn is_on(&self, name: &str) -> bool {
        self.number(name).is_some_and(|number| number != 0)
    }
}

#[derive(Deserialize)]
struct Storage {
    name: String,
    plugin: String,
    /// Of block devices and files.
    dev: Option<String>,
    /// Of tcmu-runner's.
    config: Option<String>,
    wwn: Option<String>,
    #[serde(default)]
    readonly: bool,
    #[serde(default)]
    attributes: Attributes,
}

#[derive(Deserialize)]
struct Target {
    wwn: String,
    fabric: String,
    #[serde(default)]
    tpgs: Vec<PortalGroup>,
}

#[derive(Deserialize)]
struct PortalGroup {
    #[serde(default = "yes")]
    enable: bool,
    #[serde(default)]
    attributes: Attributes,
    #[serde(default)]
    luns: Vec<Lun>,
    #[serde(default)]
    node_acls: Vec<Acl>,
    #[serde(flatten)]
    auth: Auth,
}

fn yes() -> bool {
    true
}

#[derive(Deserialize)]
struct Lun {
    index: u64,
    storage_object: String,
}

#[derive(Deserialize)]
struct Acl {
    node_wwn: String,
    #[serde(default)]
    attributes: Attributes,
    #[serde(default)]
    mapped_luns: Vec<MappedLun>,
    #[serde(flatten)]
    auth: Auth,
}

#[derive(Deserialize)]
struct MappedLun {
    index: u64,
    tpg_lun: u64,
    #[serde(default)]
    write_protect: bool,
}

#[derive(Deserialize)]
struct Fabric {
    name: String,
    #[serde(default)]
    discovery_enable_auth: bool,
    #[serde(flatten)]
    auth: Auth,
}

/// Names and secrets: of portal groups and hosts, and of discovery.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Auth {
    #[serde(alias = "discovery_userid", alias = "userid")]
    chap_userid: String,
    #[serde(alias = "discovery_password", alias = "password")]
    chap_password: String,
    #[serde(alias = "discovery_mutual_userid", alias = "mutual_userid")]
    chap_mutual_userid: String,
    #[serde(alias = "discovery_mutual_password", alias = "mutual_password")]
    chap_mutual_password: String,
}

impl Auth {
    /// What of it is set; none where nothing is.
    fn given(&self) -> Option<Given<'_>> {
        (!self.chap_userid.is_empty()).then_some(Given {
            name: &self.chap_userid,
            secret: Some(&self.chap_password),
            own_name: &self.chap_mutual_userid,
            own_secret: Some(&self.chap_mutual_password),
        })
    }
}

/// A LUN before it is known who else has the disk.
struct Seen {
    target: Iqn,
    host: Option<Iqn>,
    number: u64,
    image: ImageSpec,
    read_only: bool,
}

/// What the configuration says.
///
/// # Errors
/// Why it is none.
pub(super) fn plan(text: &str) -> Result<Plan, String> {
    match parse(text)? {
        Kind { storage_objects: Some(_), .. } => {}
        Kind { version: Some(_), .. } => {
            return Err(
                "it may be one of ceph-iscsi; import that with: lus import ceph-iscsi FILE".to_owned()
            );
        }
        Kind { .. } => return Err("it is no saveconfig.json: 'storage_objects' is missing".to_owned()),
    }
    let config: Config = parse(text)?;
    let mut plan = Plan::default();
    let mut images = HashMap::new();
    for storage in &config.storage_objects {
        let path = format!("/backstores/{}/{}", storage.plugin, storage.name);
        match disk(storage) {
            Ok((image, disk)) => {
                if let Some(image) = plan.disk(image, disk)
                    && images.insert(path.clone(), image).is_some()
                {
                    return Err(format!("'{path}' comes twice"));
                }
            }
            Err(why) => plan.leave(format!("disk {path}"), why),
        }
    }
    let mut seen = Vec::new();
    for found in &config.targets {
        if found.fabric != "iscsi" {
            plan.leave(format!("target '{}'", found.wwn), format!("LUS speaks iSCSI, not {}", found.fabric));
            continue;
        }
        let groups: Vec<&PortalGroup> = found.tpgs.iter().filter(|group| group.enable).collect();
        if groups.is_empty() {
            let why = "it was switched off; to have it all the same: lus target create";
            plan.leave(format!("target '{}'", found.wwn), format!("{why} {}", found.wwn));
            continue;
        }
        let open = groups.iter().any(|group| group.attributes.is_on("generate_node_acls"));
        if let Some(iqn) = plan.target(&found.wwn, open) {
            groups.iter().for_each(|group| portal_group(&mut plan, &images, &iqn, group, &mut seen));
        }
    }
    luns(&mut plan, seen);
    let discovery =
        config.fabric_modules.iter().find(|fabric| fabric.name == "iscsi" && fabric.discovery_enable_auth);
    if let Some(given) = discovery.and_then(|fabric| fabric.auth.given()) {
        plan.login(Subject::Discovery, &given);
    }
    Ok(plan.finished())
}

/// The image behind a storage object, and how hosts know it.
fn disk(storage: &Storage) -> Result<(ImageSpec, Disk), String> {
    let serial = storage.wwn.as_deref().filter(|wwn| !wwn.is_empty());
    let serial = serial.ok_or("it has no WWN; write the file anew with: targetcli saveconfig")?;
    let alias = storage.attributes.is_on("emulate_model_alias");
    let kernel_product =
        if alias { storage.name.chars().take(ALIAS_LEN).collect() } else { "IBLOCK".to_owned() };
    let is_user = storage.plugin == "user";
    let mut disk = Disk::new(serial, if is_user { "TCMU device" } else { &kernel_product })?;
    let bytes = storage.attributes.number("block_size").unwrap_or(512);
    disk.block_size = u32::try_from(bytes)
        .ok()
        .and_then(BlockSize::new)
        .ok_or(format!("it has blocks of {bytes} bytes; LUS has 512 and 4096"))?;
    disk.read_only = storage.readonly;
    let device = storage.dev.as_deref().unwrap_or_default();
    let config = storage.config.as_deref().unwrap_or_default();
    let name = if is_user { config.strip_prefix(USER_IMAGES) } else { device.strip_prefix(KERNEL_IMAGES) };
    match name {
        Some(name) if is_user => {
            disk.physical_block_size = PhysicalBlockSize::new(disk.block_size.bytes());
            let mut parts = name.split(';');
            let name = parts.next().unwrap_or_default();
            match parts.find_map(|option| option.strip_prefix("conf=")).filter(|conf| *conf != CEPH_CONF) {
                Some(conf) => Err(format!("it is in the cluster of {conf}: import it there (lus -c FILE)")),
                None => Ok((image(name)?, disk)),
            }
        }
        Some(name) if storage.plugin == "block" => Ok((image(name)?, disk)),
        _ if storage.plugin == "rbd" => Err(OF_SUSE.to_owned()),
        _ if device.starts_with("/dev/rbd") => Err(format!(
            "{device} does not say which image it is; `rbd device list` on its gateway does: write {KERNEL_IMAGES}POOL/IMAGE into a copy \
             of the file"
        )),
        _ => Err(format!(
            "it is no RBD image; copy its data into one, then: lus lu add POOL/IMAGE {}",
            disk.options()
        )),
    }
}

fn portal_group(
    plan: &mut Plan,
    images: &HashMap<String, ImageSpec>,
    target: &Iqn,
    group: &PortalGroup,
    seen: &mut Vec<Seen>,
) {
    let asks = group.attributes.is_on("authentication");
    let open = group.attributes.is_on("generate_node_acls");
    let disks: HashMap<u64, &ImageSpec> =
        group.luns.iter().filter_map(|lun| Some((lun.index, images.get(&lun.storage_object)?))).collect();
    if open {
        let read_only = group.attributes.number("demo_mode_write_protect") != Some(0);
        seen.extend(disks.iter().map(|(number, image)| Seen {
            target: target.clone(),
            host: None,
            number: *number,
            image: (*image).clone(),
            read_only,
        }));
        match group.auth.given() {
            Some(given) => plan.login(Subject::Target(target.clone()), &given),
            None if asks => plan.shut(Subject::Target(target.clone()), "", "it has none, but asks for one"),
            None => {}
        }
    }
    for acl in &group.node_acls {
        let Some(host) = plan.host(target, &acl.node_wwn) else { continue };
        let subject = Subject::Host(target.clone(), host.clone());
        // -1, and whatever else is no switch: as the portal group says.
        let asks = acl.attributes.number("authentication").map_or(asks, |asks| asks != 0);
        match acl.auth.given() {
            Some(given) => {
                if !asks {
                    let why = format!(
                        "LIO did not ask for it, LUS does; without: lus host auth rm {target} {host}"
                    );
                    plan.leave(format!("a login without the secret of {subject}"), why);
                }
                plan.login(subject, &given);
            }
            None if asks => plan.shut(subject, "", "it has none, and so could not log in"),
            None => {}
        }
        seen.extend(acl.mapped_luns.iter().filter_map(|lun| {
            let image = (*disks.get(&lun.tpg_lun)?).clone();
            let (target, host) = (target.clone(), Some(host.clone()));
            Some(Seen { target, host, number: lun.index, image, read_only: lun.write_protect })
        }));
    }
}

/// Adds the LUNs. A disk that nobody may write becomes a read-only one.
fn luns(plan: &mut Plan, mut seen: Vec<Seen>) {
    seen.sort_by(|a, b| (&a.target, &a.host, a.number).cmp(&(&b.target, &b.host, b.number)));
    let written: HashSet<ImageSpec> =
        seen.iter().filter(|lun| !lun.read_only).map(|lun| lun.image.clone()).collect();
    for Seen { target, host, number, image, read_only } in seen {
        if read_only && written.contains(&image) {
            match &host {
                Some(host) => plan.lun_to_read(&target, host, number, &image),
                None => plan.leave(
                    format!("LUN {number} of target '{target}'"),
                    format!(
                        "it was read-only for hosts without a name there, while others write {image}; for each that is to read it: lus lun \
                         map {target} {image} --lun {number} --read-only --host HOST"
                    ),
                ),
            }
            continue;
        }
        if read_only && let Some(disk) = plan.disks.get_mut(&image) {
            disk.read_only = true;
        }
        plan.lun(&target, host.as_ref(), number, &image);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::plan::Login;

    const SAMPLE: &str = include_str!("samples/lio.json");

    #[test]
    fn what_targetcli_saved() {
        let plan = plan(SAMPLE).unwrap();
        let [backup, golden] = ["rbd/backup", "rbd/golden"].map(|name| image(name).unwrap());
        let disk = &plan.disks[&backup];
        assert_eq!(disk.wwn.as_str(), "60014059c41f7d055b24e639a0c1f2e3");
        assert_eq!((disk.product.as_str(), disk.read_only), ("backup-of-the-o", false));
        let disk = &plan.disks[&golden];
        assert_eq!((disk.product.as_str(), disk.read_only), ("TCMU device", true), "nobody may write it");
        let luns: Vec<(u16, &ImageSpec)> =
            plan.luns.iter().map(|((_, _, lun), image)| (lun.number(), image)).collect();
        assert_eq!(luns, [(0, &backup), (7, &golden), (0, &backup)]);
        let readers: Vec<_> =
            plan.readers.iter().map(|(_, host, lun)| (host.clone(), lun.number())).collect();
        let reader = "iqn.1991-05.com.microsoft:reader".parse().unwrap();
        assert_eq!(readers, [(Some(reader), 0)], "the other host writes it");
        let left: Vec<&str> = plan.left.iter().map(|left| left.what.as_str()).collect();
        assert_eq!(left.len(), 2, "{:?}", plan.left);
        assert_eq!(left[0], "disk /backstores/fileio/old");
        assert!(plan.left[0].why.contains("lus lu add POOL/IMAGE --wwn 6001405e1f2a3b4c5d647898abcdef01"));
        assert!(left[1].contains("reader"), "{left:?}");
        assert!(matches!(plan.logins[&Subject::Discovery], Login::Kept { .. }));
        assert_eq!(plan.logins.values().filter(|login| **login == Login::Shut).count(), 1);
    }

    #[test]
    fn any_initiator() {
        let of = |from: &str, to: &str| {
            let text = SAMPLE.replace("\"generate_node_acls\": 0", "\"generate_node_acls\": \"1\"");
            assert!(text.contains(from));
            plan(&text.replace(from, to)).unwrap()
        };
        let open = of("\"demo_mode_write_protect\": 1", "\"demo_mode_write_protect\": 0");
        assert!(open.targets.values().all(|open| *open));
        assert_eq!(open.luns.keys().filter(|(_, host, _)| host.is_none()).count(), 2);
        let target = Subject::Target(open.targets.keys().next().unwrap().clone());
        assert_eq!(open.logins[&target], Login::Shut, "it asks for a secret that it does not have");
        let unasked = of("\"authentication\": 1", "\"authentication\": 0");
        assert!(!unasked.logins.contains_key(&target));
    }

    #[test]
    fn other_disks() {
        for (from, to, says) in [
            ("/dev/rbd/rbd/backup", "/dev/rbd0", "rbd device list"),
            ("/dev/rbd/rbd/backup", "/dev/rbd/rbd/backup@monday", "snapshot"),
            ("/dev/rbd/rbd/backup", "/dev/sdb", "no RBD image"),
            ("rbd/rbd/golden", "glfs/volume@host/golden", "no RBD image"),
            ("osd_op_timeout=30", "conf=/etc/ceph/other.conf", "/etc/ceph/other.conf"),
            ("\"block_size\": 512, \"emulate_model_alias\": 1", "\"block_size\": 1024", "1024 bytes"),
            ("9c41f7d0-55b2-4e63-9a0c-1f2e3d4c5b6a", "", "targetcli saveconfig"),
            ("27b8e6a1-0c9d-4f3e-8a75-6b5c4d3e2f10", "9c41f7d0-55b2-4e63-9a0c-1f2e3d4c5b6a", "same WWN"),
        ] {
            assert!(SAMPLE.contains(from), "{from}");
            let plan = plan(&SAMPLE.replace(from, to)).unwrap();
            assert_eq!(plan.disks.len(), 1, "{to}");
            assert!(plan.left.iter().any(|left| left.why.contains(says)), "{to}: {:?}", plan.left);
        }
    }

    #[test]
    fn other_fabrics_and_switched_off() {
        let fc = plan(&SAMPLE.replace("\"fabric\": \"iscsi\"", "\"fabric\": \"tcm_fc\"")).unwrap();
        let off = plan(&SAMPLE.replace("\"enable\": true", "\"enable\": false")).unwrap();
        assert!(fc.targets.is_empty() && off.targets.is_empty());
        assert_eq!((fc.disks.len(), off.disks.len()), (2, 2), "the disks keep their names");
    }
}
