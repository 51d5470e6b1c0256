//! Parser for `saveconfig.json`, the configuration of the Linux LIO target as written by targetcli and rtslib-fb.

mod access;
mod portal_groups;

use std::collections::{HashMap, HashSet};

use lus_map::{BlockSize, ImageSpec, Subject};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::fields::{Format, Ignored};
use super::json::{self, Entries, Scalar, parse};
use super::plan::{Disk, Plan, RawCredentials, SUSE_BACKSTORE_NOTE, image};

/// Path prefix of the udev symlinks for kernel RBD devices.
const KRBD_PREFIX: &str = "/dev/rbd/";
/// Prefix of a tcmu-runner config string that names an RBD image.
const TCMU_RBD_PREFIX: &str = "rbd/";
/// tcmu-runner's default Ceph configuration file.
const CEPH_CONF: &str = "/etc/ceph/ceph.conf";
/// With `emulate_model_alias`, LIO reports this many characters of the backstore name as the INQUIRY product
/// identification.
const ALIAS_LEN: usize = 15;

/// Maximum length of the INQUIRY vendor identification.
const VENDOR_LEN: usize = 8;
/// The ALUA group of a LUN that names none.
const DEFAULT_ALUA_GROUP: &str = "default_tg_pt_gp";
/// The fields of all versions of rtslib-fb. `alias` names a link in configfs.
const FORMAT: &Format = &[
    ("", "storage_objects targets fabric_modules"),
    (
        "/fabric_modules",
        "name discovery_enable_auth discovery_userid discovery_password discovery_mutual_userid discovery_mutual_password",
    ),
    ("/storage_objects", "name plugin dev config control size wwn vendor_id readonly attributes alua_tpgs"),
    (
        "/storage_objects/attributes",
        "block_size hw_block_size emulate_model_alias emulate_tpu emulate_tpws emulate_caw emulate_3pc emulate_pr",
    ),
    ("/storage_objects/alua_tpgs", "name alua_access_state"),
    ("/targets", "wwn fabric tpgs"),
    (
        "/targets/tpgs",
        "tag enable portals attributes parameters luns node_acls chap_userid chap_password chap_mutual_userid chap_mutual_password \
         userid password mutual_userid mutual_password",
    ),
    (
        "/targets/tpgs/attributes",
        "authentication generate_node_acls demo_mode_write_protect prod_mode_write_protect",
    ),
    (
        "/targets/tpgs/parameters",
        "AuthMethod HeaderDigest DataDigest MaxConnections ErrorRecoveryLevel InitialR2T ImmediateData MaxOutstandingR2T \
         MaxRecvDataSegmentLength FirstBurstLength MaxBurstLength",
    ),
    ("/targets/tpgs/portals", "ip_address port iser"),
    ("/targets/tpgs/luns", "index storage_object alua_tg_pt_gp_name alias"),
    (
        "/targets/tpgs/node_acls",
        "node_wwn attributes mapped_luns chap_userid chap_password chap_mutual_userid chap_mutual_password userid password \
         mutual_userid mutual_password",
    ),
    ("/targets/tpgs/node_acls/attributes", "authentication"),
    ("/targets/tpgs/node_acls/mapped_luns", "index tpg_lun write_protect alias"),
];

/// The top-level fields that identify the file format.
#[derive(Deserialize)]
struct FormatProbe {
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

/// LIO attributes: numbers and booleans, which may be written as strings.
#[derive(Default, Deserialize)]
#[serde(transparent)]
struct Attributes(Entries<Scalar>);

impl Attributes {
    fn get(&self, name: &str) -> Option<&Scalar> {
        self.0.0.iter().find(|(of, _)| of == name).map(|(_, value)| value)
    }

    fn number(&self, name: &str) -> Option<u64> {
        json::as_number(&self.get(name)?.0)
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.0.as_str()
    }

    fn is_on(&self, name: &str) -> bool {
        self.number(name).is_some_and(|number| number != 0)
    }
}

#[derive(Deserialize)]
struct Storage {
    name: String,
    plugin: String,
    /// The device or file path of a block or fileio backstore.
    dev: Option<String>,
    /// The config string of a tcmu-runner backstore.
    config: Option<String>,
    /// The tuning options of a tcmu-runner backstore, as `NAME=VALUE,...`.
    control: Option<String>,
    size: Option<Scalar>,
    wwn: Option<String>,
    /// The INQUIRY vendor identification. tcmu-runner ignores it.
    vendor_id: Option<String>,
    #[serde(default, deserialize_with = "json::switch")]
    readonly: bool,
    #[serde(default)]
    attributes: Attributes,
    #[serde(default)]
    alua_tpgs: Vec<AluaGroup>,
}

#[derive(Deserialize)]
struct AluaGroup {
    #[serde(default, deserialize_with = "json::text")]
    name: String,
    /// 0 and 1 are the active states.
    #[serde(default)]
    alua_access_state: Scalar,
}

impl Storage {
    /// The name by which LUNs refer to this object.
    fn path(&self) -> String {
        format!("/backstores/{}/{}", self.plugin, self.name)
    }

    /// The disk's logical block size. A tcmu-runner (`user`) backstore has no `block_size` attribute; rtslib saves its
    /// block size in `control`.
    fn block_size(&self) -> Result<BlockSize, String> {
        let mut controls = self.control.iter().flat_map(|control| control.split(','));
        let bytes = match controls.find_map(|control| control.trim().strip_prefix("hw_block_size=")) {
            Some(text) => text.to_owned(),
            None => {
                let attribute = |name| self.attributes.number(name);
                attribute("block_size").or_else(|| attribute("hw_block_size")).unwrap_or(512).to_string()
            }
        };
        bytes
            .parse()
            .ok()
            .and_then(BlockSize::new)
            .ok_or(format!("it has blocks of {bytes} bytes; LUS supports only 512 and 4096"))
    }

    /// The product identification that LIO reports in INQUIRY data.
    fn product(&self) -> String {
        match self.plugin.as_str() {
            "user" => "TCMU device".to_owned(),
            _ if self.attributes.is_on("emulate_model_alias") => self.name.chars().take(ALIAS_LEN).collect(),
            "fileio" => "FILEIO".to_owned(),
            "ramdisk" => "RAMDISK-MCP".to_owned(),
            _ => "IBLOCK".to_owned(),
        }
    }

    /// Lists the SCSI features that were disabled in LIO but that LUS always offers. Empty for tcmu-runner backstores,
    /// which ignore these attributes.
    fn disabled_features(&self) -> Vec<String> {
        let features = ["emulate_tpu", "emulate_tpws", "emulate_caw", "emulate_3pc", "emulate_pr"];
        let disabled =
            features.iter().filter(|name| self.plugin != "user" && self.attributes.number(name) == Some(0));
        disabled.map(|name| format!("{name}=0")).collect()
    }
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
    #[serde(default, deserialize_with = "json::number")]
    tag: u64,
    #[serde(default = "yes", deserialize_with = "json::switch")]
    enable: bool,
    portals: Option<Vec<Portal>>,
    #[serde(default)]
    attributes: Attributes,
    /// The iSCSI login keys.
    #[serde(default)]
    parameters: Attributes,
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
struct Portal {
    ip_address: String,
    #[serde(default)]
    port: Scalar,
    #[serde(default, deserialize_with = "json::switch")]
    iser: bool,
}

#[derive(Deserialize)]
struct Lun {
    #[serde(deserialize_with = "json::number")]
    index: u64,
    storage_object: String,
    alua_tg_pt_gp_name: Option<String>,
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
    #[serde(deserialize_with = "json::number")]
    index: u64,
    #[serde(deserialize_with = "json::number")]
    tpg_lun: u64,
    /// Without it, the portal group's `prod_mode_write_protect` applies.
    write_protect: Option<Switch>,
}

#[derive(Clone, Copy, Deserialize)]
struct Switch(#[serde(deserialize_with = "json::switch")] bool);

#[derive(Deserialize)]
struct Fabric {
    name: String,
    #[serde(default, deserialize_with = "json::switch")]
    discovery_enable_auth: bool,
    #[serde(flatten)]
    auth: Auth,
}

/// The CHAP names and secrets of a portal group, an ACL or discovery.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Auth {
    #[serde(alias = "discovery_userid", alias = "userid", deserialize_with = "json::text")]
    chap_userid: String,
    #[serde(alias = "discovery_password", alias = "password", deserialize_with = "json::text")]
    chap_password: String,
    #[serde(alias = "discovery_mutual_userid", alias = "mutual_userid", deserialize_with = "json::text")]
    chap_mutual_userid: String,
    #[serde(alias = "discovery_mutual_password", alias = "mutual_password", deserialize_with = "json::text")]
    chap_mutual_password: String,
}

impl Auth {
    /// The CHAP credentials, or `None` if no user name is set.
    fn credentials(&self) -> Option<RawCredentials<'_>> {
        (!self.chap_userid.is_empty()).then_some(RawCredentials {
            name: &self.chap_userid,
            secret: Some(&self.chap_password),
            mutual_name: &self.chap_mutual_userid,
            mutual_secret: Some(&self.chap_mutual_password),
        })
    }
}

/// Parses a LIO configuration into an import plan.
///
/// # Errors
/// A message that explains why `text` is not a valid configuration.
pub(super) fn plan(text: &str) -> Result<Plan, String> {
    match parse(text)? {
        FormatProbe { storage_objects: Some(_), .. } => {}
        FormatProbe { version: Some(_), .. } => {
            return Err(
                "this looks like a ceph-iscsi configuration; import it with: lus import ceph-iscsi FILE"
                    .to_owned(),
            );
        }
        FormatProbe { .. } => return Err("not a saveconfig.json: 'storage_objects' is missing".to_owned()),
    }
    let mut config: Config = parse(text)?;
    let mut plan = Plan::default();
    let mut images = HashMap::new();
    for storage in &config.storage_objects {
        let path = storage.path();
        match disk(storage) {
            Ok((image, disk)) => {
                let Some(image) = plan.disk(image, disk) else { continue };
                plan.settings(format!("disk {image}"), &storage.disabled_features());
                if images.insert(path.clone(), image).is_some() {
                    return Err(format!("duplicate storage object '{path}'"));
                }
            }
            Err(why) => plan.skip(format!("disk {path}"), why),
        }
    }
    drop_inactive_luns(&mut plan, &mut config);
    access::import(&mut plan, &images, &config.targets);
    let discovery =
        config.fabric_modules.iter().find(|fabric| fabric.name == "iscsi" && fabric.discovery_enable_auth);
    match discovery.map(|fabric| fabric.auth.credentials()) {
        Some(Some(given)) => plan.add_chap(Subject::Discovery, &given),
        Some(None) => plan.lock_out(Subject::Discovery, "", "LIO required a secret but had none"),
        None => {}
    }
    plan.lio_device_names();
    Ignored::of(FORMAT, text).report(&mut plan);
    Ok(plan.finish())
}

/// Removes the LUNs whose ALUA group was standby, unavailable or offline. LIO refused their I/O, and LUS has no such path.
fn drop_inactive_luns(plan: &mut Plan, config: &mut Config) {
    let mut inactive: HashMap<String, HashSet<&str>> = HashMap::new();
    for storage in &config.storage_objects {
        let groups = storage.alua_tpgs.iter().filter(|it| json::as_number(&it.alua_access_state.0) > Some(1));
        inactive.insert(storage.path(), groups.map(|group| &*group.name).collect());
    }
    let is_inactive = |lun: &mut Lun| {
        let group = lun.alua_tg_pt_gp_name.as_deref().unwrap_or(DEFAULT_ALUA_GROUP);
        inactive.get(&lun.storage_object).is_some_and(|groups| groups.contains(group))
    };
    for Target { wwn, tpgs, .. } in &mut config.targets {
        for group in tpgs.iter_mut().filter(|group| group.enable) {
            let mut dropped = HashSet::new();
            for Lun { index, storage_object, .. } in group.luns.extract_if(.., is_inactive) {
                plan.skip(
                    format!("LUN {index} of target '{wwn}' in portal group {}, {storage_object}", group.tag),
                    "its ALUA group was standby, unavailable or offline; import the file of the active gateway, or use lus lun map",
                );
                dropped.insert(index);
            }
            group
                .node_acls
                .iter_mut()
                .for_each(|acl| acl.mapped_luns.retain(|it| !dropped.contains(&it.tpg_lun)));
        }
    }
}

/// The RBD image behind a storage object, and the SCSI identity that hosts saw.
fn disk(storage: &Storage) -> Result<(ImageSpec, Disk), String> {
    if storage.plugin == "pscsi" {
        return Err("it passes a SCSI device through; LUS serves only RBD images".to_owned());
    }
    let serial = storage.wwn.as_deref().filter(|wwn| !wwn.is_empty());
    let serial = serial.ok_or("it has no WWN; regenerate the file with: targetcli saveconfig")?;
    let is_user = storage.plugin == "user";
    let mut disk = Disk {
        read_only: storage.readonly,
        size_bytes: storage.size.as_ref().and_then(|size| json::as_number(&size.0)),
        ..Disk::new(serial, &storage.product(), storage.block_size()?)?
    };
    if let Some(vendor) = storage.vendor_id.as_deref().map(str::trim).filter(|it| !is_user && !it.is_empty())
    {
        if vendor.len() > VENDOR_LEN || !vendor.bytes().all(|byte| (0x20..=0x7e).contains(&byte)) {
            return Err(format!("its vendor '{vendor}' is not 1 to {VENDOR_LEN} printable characters"));
        }
        vendor.clone_into(&mut disk.vendor);
    }
    let device = storage.dev.as_deref().unwrap_or_default();
    let config = storage.config.as_deref().unwrap_or_default();
    let name = if is_user { config.strip_prefix(TCMU_RBD_PREFIX) } else { device.strip_prefix(KRBD_PREFIX) };
    match name {
        Some(name) if is_user => {
            let mut parts = name.split(';');
            let name = parts.next().unwrap_or_default();
            match parts.find_map(|option| option.strip_prefix("conf=")).filter(|conf| *conf != CEPH_CONF) {
                Some(conf) => Err(format!("it is in the cluster of {conf}: import it there (lus -c FILE)")),
                None => Ok((image(name)?, disk)),
            }
        }
        Some(name) if storage.plugin == "block" => Ok((image(name)?, disk)),
        _ if storage.plugin == "rbd" => Err(SUSE_BACKSTORE_NOTE.to_owned()),
        _ if device.starts_with("/dev/rbd") => Err(format!(
            "{device} does not identify its image; find the image with `rbd device list` on the gateway, and write \
             {KRBD_PREFIX}POOL/IMAGE into a copy of the file"
        )),
        _ if storage.plugin == "block" => Err(format!(
            "it is not an RBD image; copy its data into one, take the physical block size from `{}`, then: {}{}",
            lus_map::command!("blockdev --getpbsz {}", device),
            lus_map::command!("lus lu add POOL/IMAGE "),
            disk.options()
        )),
        _ => Err(format!(
            "it is not an RBD image; copy its data into one, then: {}{}",
            lus_map::command!("lus lu add POOL/IMAGE "),
            disk.options()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::import::plan::ChapSetting;

    const SAMPLE: &str = include_str!("samples/lio.json");

    #[test]
    fn lio_saveconfig_imports_rbd_disks_luns_and_chap_and_skips_a_fileio_disk() {
        let plan = plan(SAMPLE).unwrap();
        let [backup, golden] = ["rbd/backup", "rbd/golden"].map(|name| image(name).unwrap());
        let disk = &plan.disks[&backup];
        assert_eq!(disk.wwn.as_str(), "60014059c41f7d055b24e639a0c1f2e3");
        assert_eq!((disk.product.as_str(), disk.read_only), ("backup-of-the-o", false));
        let disk = &plan.disks[&golden];
        assert_eq!(
            (disk.product.as_str(), disk.read_only),
            ("TCMU device", true),
            "no host has write access"
        );
        let luns: Vec<(u16, &ImageSpec)> =
            plan.luns.iter().map(|((_, _, lun), image)| (lun.number(), image)).collect();
        assert_eq!(luns, [(0, &backup), (7, &golden), (0, &backup)]);
        let readers: Vec<_> =
            plan.read_only_luns.iter().map(|(_, host, lun)| (host.clone(), lun.number())).collect();
        let reader = "iqn.1991-05.com.microsoft:reader".parse().unwrap();
        assert_eq!(readers, [(Some(reader), 0)], "the other host writes it");
        let left: Vec<&str> = plan.skipped.iter().map(|left| left.what.as_str()).collect();
        assert_eq!(left.len(), 3, "{:?}", plan.skipped);
        assert_eq!(left[0], "disk /backstores/fileio/old");
        assert!(plan.skipped[0].why.contains("lus lu add POOL/IMAGE --wwn 6001405e1f2a3b4c5d647898abcdef01"));
        assert!(
            plan.skipped[2].why.ends_with("--lun 8 --host iqn.1991-05.com.microsoft:office"),
            "{:?}",
            plan.skipped
        );
        assert!(left[1].contains("reader"), "{left:?}");
        assert!(plan.changes[0].why.contains("scsi-1*"), "{:?}", plan.changes);
        let ignored = plan.changes[1..].iter().map(|it| it.why.trim_start_matches("LUS does not read "));
        assert_eq!(Vec::from_iter(ignored), ["hw_max_sectors, write_back", "nopin_timeout", "offload"]);
        assert!(matches!(plan.chap[&Subject::Discovery], ChapSetting::Kept { .. }));
        assert_eq!(plan.chap.values().filter(|login| **login == ChapSetting::LockedOut).count(), 1);
    }

    #[test]
    fn vendor_of_a_kernel_backstore_is_kept() {
        let plan = plan(&SAMPLE.replace(r#""plugin""#, r#""vendor_id": "ACME", "plugin""#)).unwrap();
        assert_eq!(Vec::from_iter(plan.disks.values().map(|disk| &*disk.vendor)), ["ACME", "LIO-ORG"]);
    }

    #[test]
    fn lun_whose_alua_group_refused_io_is_not_mapped() {
        for (name, state, is_mapped) in [
            ("default_tg_pt_gp", 1, true),
            ("other", 2, true),
            ("default_tg_pt_gp", 2, false),
            ("default_tg_pt_gp", 14, false),
        ] {
            let groups = format!(r#""alua_tpgs": [{{"name": "{name}", "alua_access_state": {state}}}]"#);
            let plan = plan(&SAMPLE.replacen(r#""alua_tpgs": []"#, &groups, 1)).unwrap();
            assert_eq!(plan.luns.values().any(|image| image.image() == "backup"), is_mapped, "{groups}");
            assert_eq!(plan.skipped.iter().any(|it| it.why.contains("ALUA")), !is_mapped);
        }
    }

    #[test]
    fn lio_demo_mode_imports_as_an_open_target_without_bypassing_acls_or_required_chap() {
        let of = |from: &str, to: &str| {
            let text = SAMPLE.replace("\"generate_node_acls\": 0", "\"generate_node_acls\": \"1\"");
            assert!(text.contains(from));
            plan(&text.replace(from, to)).unwrap()
        };
        let open = of("\"demo_mode_write_protect\": 1", "\"demo_mode_write_protect\": 0");
        assert!(open.targets.values().all(|open| *open));
        assert_eq!(
            open.luns.keys().filter(|(_, host, _)| host.is_none()).count(),
            0,
            "an ACL restricts each"
        );
        let target = Subject::Target(open.targets.keys().next().unwrap().clone());
        assert_eq!(open.chap[&target], ChapSetting::LockedOut, "CHAP is required, but no secret is set");
        let without_auth = of("\"authentication\": 1", "\"authentication\": 0");
        assert!(!without_auth.chap.contains_key(&target));
    }

    #[test]
    fn unsupported_disks_are_skipped_with_a_reason() {
        for (from, to, expected) in [
            ("/dev/rbd/rbd/backup", "/dev/rbd0", "rbd device list"),
            ("/dev/rbd/rbd/backup", "/dev/rbd/rbd/backup@monday", "snapshot"),
            ("/dev/rbd/rbd/backup", "/dev/sdb", "not an RBD image"),
            ("rbd/rbd/golden", "glfs/volume@host/golden", "not an RBD image"),
            ("osd_op_timeout=30", "conf=/etc/ceph/other.conf", "/etc/ceph/other.conf"),
            ("\"block_size\": 512, \"emulate_model_alias\": 1", "\"block_size\": 1024", "1024 bytes"),
            ("9c41f7d0-55b2-4e63-9a0c-1f2e3d4c5b6a", "", "targetcli saveconfig"),
            ("27b8e6a1-0c9d-4f3e-8a75-6b5c4d3e2f10", "9c41f7d0-55b2-4e63-9a0c-1f2e3d4c5b6a", "same WWN"),
        ] {
            assert!(SAMPLE.contains(from), "{from}");
            let plan = plan(&SAMPLE.replace(from, to)).unwrap();
            assert_eq!(plan.disks.len(), 1, "{to}");
            assert!(plan.skipped.iter().any(|left| left.why.contains(expected)), "{to}: {:?}", plan.skipped);
        }
    }

    #[test]
    fn non_iscsi_and_disabled_targets_are_skipped() {
        let fc = plan(&SAMPLE.replace("\"fabric\": \"iscsi\"", "\"fabric\": \"tcm_fc\"")).unwrap();
        let off = plan(&SAMPLE.replace("\"enable\": true", "\"enable\": false")).unwrap();
        assert!(fc.targets.is_empty() && off.targets.is_empty());
        assert_eq!((fc.disks.len(), off.disks.len()), (2, 2), "the disks keep their names");
    }

    #[test]
    fn lio_import_keeps_each_disks_logical_and_physical_block_size() {
        let text = SAMPLE
            .replace("\"block_size\": 512, \"emulate_model_alias\": 0", "\"cmd_time_out\": 30")
            .replace("hw_block_size=512", "hw_block_size=4096")
            .replace("{\"block_size\": 512}", "{\"block_size\": 4096}");
        let plan = plan(&text).unwrap();
        let sizes = |name| {
            let disk = &plan.disks[&image(name).unwrap()];
            (disk.block_size.bytes(), disk.physical_block_size.bytes())
        };
        assert_eq!((sizes("rbd/golden"), sizes("rbd/backup")), ((4096, 4096), (512, 512)));
        let command = &plan.skipped[0].why;
        assert!(
            command.ends_with("--product FILEIO --block-size 4096 --physical-block-size 4096"),
            "{command}"
        );
    }

    #[test]
    fn lio_booleans_written_as_0_or_1_are_accepted() {
        let text = SAMPLE.replace("true", "1").replace("false", "0");
        let [plan, wanted] = [&text, SAMPLE].map(|text| plan(text).unwrap());
        assert_eq!(
            (plan.luns, plan.read_only_luns, plan.disks, plan.chap),
            (wanted.luns, wanted.read_only_luns, wanted.disks, wanted.chap)
        );
    }

    #[test]
    fn import_locks_hosts_out_of_discovery_if_lio_required_chap_with_incomplete_credentials() {
        let plan = plan(&SAMPLE.replace("\"everybody\"", "null")).unwrap();
        assert_eq!(plan.chap[&Subject::Discovery], ChapSetting::LockedOut);
    }
}
