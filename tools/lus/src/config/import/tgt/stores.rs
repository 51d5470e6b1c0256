//! The stores of a tgt target: their LUNs, and the RBD images behind them.

use std::collections::{BTreeMap, BTreeSet};

use lus_map::{ImageSpec, Iqn, command};

use super::identity::Attributes;
use super::syntax::Block;
use super::{LUN_DIRECTIVES, Replacements, STORE_KINDS, number, report_ignored};
use crate::config::import::plan::{Disk, Plan, image};

/// Path prefix of the udev symlinks for kernel RBD devices.
const KRBD_PREFIX: &str = "/dev/rbd/";
/// The `bsopts` that select Ceph's default cluster.
const DEFAULT_CLUSTER: [&str; 2] = ["conf=/etc/ceph/ceph.conf", "cluster=ceph"];

/// A store that tgt served.
pub(super) struct Store<'a> {
    pub(super) path: &'a str,
    lun: u32,
    /// The image and the disk as hosts saw it, or the reason why the store cannot be imported.
    disk: Result<(ImageSpec, Disk), String>,
    /// The settings that LUS does not import, as `NAME=VALUE`.
    settings: Vec<String>,
}

/// One `backing-store` or `direct-store`. A store on a single line has an empty block.
struct Entry<'a> {
    path: &'a str,
    is_direct: bool,
    own: &'a Block,
    target: &'a Block,
}

/// Lists the stores that tgt-admin creates for `target`, whose ID is `tid`.
///
/// # Errors
/// tgt-admin or tgtd would reject the target.
pub(super) fn of_target<'a>(
    plan: &mut Plan,
    target: &'a Block,
    tid: u32,
    replacements: &Replacements,
) -> Result<Vec<Store<'a>>, String> {
    let lun_of = |block: &Block| block.one("lun")?.map(|value| number(value, "lun")).transpose();
    let empty = Block { at: target.at.clone(), ..Block::default() };
    let listed = list(target)?;
    if listed.len() > usize::from(lus_map::LUN_MAX) {
        return Err(format!("{}: this target has more than {} stores", target.at, lus_map::LUN_MAX));
    }
    let reserved = listed.iter().filter_map(|(_, _, own)| lun_of((*own)?).transpose());
    let reserved = reserved.collect::<Result<BTreeSet<u32>, _>>()?;
    let mut free = (1..).filter(|lun| !reserved.contains(lun));
    // tgt-admin skips a path that is not a file, unless the *target* has a network back end.
    let has_files = !target.one("bs-type")?.is_some_and(|kind| ["rbd", "glfs"].contains(&&kind.text[..]));
    let defaults = Attributes::of(target)?;
    let (mut stores, mut paths) = (Vec::new(), BTreeMap::new());
    for (kind, path, own) in listed {
        let entry = Entry { path, is_direct: kind == "direct-store", own: own.unwrap_or(&empty), target };
        report_ignored(plan, entry.own, &[LUN_DIRECTIVES, "block-size"], &[], "in a store");
        if has_files && !path.starts_with('/') {
            let why =
                "tgt-admin skipped it, because it is not a file; an image needs bs-type rbd in its target";
            plan.skip(format!("{kind} {path} at {}", entry.own.at), why);
            continue;
        }
        // The target's lun overrides the store's.
        let lun = lun_of(target)?.or(lun_of(entry.own)?).or_else(|| free.next()).unwrap_or_default();
        if let Some(other) = paths.insert(lun, path) {
            return Err(format!(
                "{}: {other} and {path} both have LUN {lun}; tgtd rejects that",
                entry.own.at
            ));
        }
        let attributes = Attributes::of(entry.own)?.with_defaults(&defaults);
        let disk = entry.disk(&attributes, tid, lun, replacements.get(path))?;
        stores.push(Store { path, lun, disk, settings: attributes.dropped() });
    }
    Ok(stores)
}

/// A store's kind, its path, and its block if it has one.
type Listed<'a> = (&'static str, &'a str, Option<&'a Block>);

/// The stores of `target`, in tgt-admin's order.
fn list(target: &Block) -> Result<Vec<Listed<'_>>, String> {
    let mut listed = Vec::new();
    for kind in STORE_KINDS {
        let lines = target.all(kind);
        let mut stores: BTreeMap<_, _> = target.nested(kind).map(|(path, own)| (path, Some(own))).collect();
        if let Some(line) = lines.first().filter(|_| !stores.is_empty()) {
            return Err(format!("{}: tgt-admin rejects {kind} lines beside <{kind}> blocks", line.at));
        }
        stores.extend(lines.iter().map(|line| (&line.text[..], None)));
        if stores.contains_key("") {
            return Err(format!("{}: a {kind} of this target has no path", target.at));
        }
        listed.extend(stores.into_iter().map(|(path, own)| (kind, path, own)));
    }
    Ok(listed)
}

impl Entry<'_> {
    /// The value of a directive in the store, or else in its target.
    fn setting(&self, name: &str) -> Result<Option<&str>, String> {
        Ok(self.own.one(name)?.or(self.target.one(name)?).map(|value| &value.text[..]))
    }

    /// The outer error rejects the file, and the inner one skips this store.
    fn disk(
        &self,
        attributes: &Attributes<'_>,
        tid: u32,
        lun: u32,
        replacement: Option<&ImageSpec>,
    ) -> Result<Result<(ImageSpec, Disk), String>, String> {
        // Unlike the other directives, block-size has no default in the target.
        let block_size = self.own.one("block-size")?.map(|value| &value.text[..]);
        let (backend, options) = (self.setting("bs-type")?, self.setting("bsopts")?);
        if let Some(kind) = self.setting("device-type")?.filter(|kind| *kind != "disk") {
            return Ok(Err(format!("its device-type is {kind}; LUS serves only disks")));
        }
        let is_rbd = backend == Some("rbd");
        let is_ceph = is_rbd || self.path.starts_with("/dev/rbd");
        // tgt-admin copies these values from a SCSI device. An RBD device has none, so the defaults apply.
        if self.is_direct && !is_ceph && !(block_size.is_some() && attributes.has_inquiry_data()) {
            return Ok(Err(
                "a direct-store takes its identity from the device; add the vendor_id, product_id, scsi_sn \
                 and block-size that hosts see to its <direct-store> block"
                    .to_owned(),
            ));
        }
        Ok(attributes.disk(tid, lun, block_size).and_then(|mut disk| {
            disk.read_only |= is_ceph && self.path.contains('@');
            let image = match replacement {
                Some(image) => image.clone(),
                None => self.image(is_rbd, options.unwrap_or_default()).map_err(|why| {
                    format!("{why}, then import again with {}=POOL/IMAGE", command!("--store {}", self.path))
                })?,
            };
            Ok((image, disk))
        }))
    }

    /// The image that the store's path names.
    fn image(&self, is_rbd: bool, options: &str) -> Result<ImageSpec, String> {
        let name = match self.path.strip_prefix(KRBD_PREFIX) {
            _ if is_rbd => {
                let options = options.replace(['"', '\'', '\\'], "");
                let selects_cluster =
                    |option: &&str| option.starts_with("conf=") || option.starts_with("cluster=");
                let mut clusters = options.split(';').map(str::trim).filter(selects_cluster);
                if let Some(option) = clusters.find(|option| !DEFAULT_CLUSTER.contains(option)) {
                    return Err(format!(
                        "it is in the cluster of {option}; check that lus uses that cluster"
                    ));
                }
                match self.path.matches('/').count() {
                    0 => format!("rbd/{}", self.path),
                    1 => self.path.to_owned(),
                    _ => {
                        return Err(
                            "tgt has no namespaces, so the image's name has a slash; rename it".to_owned()
                        );
                    }
                }
            }
            Some(name) => name.to_owned(),
            None if self.path.starts_with("/dev/rbd") => {
                return Err("find its image with `rbd device list` on the tgt server".to_owned());
            }
            None => return Err("it is not an RBD image; copy its data into one with `rbd import`".to_owned()),
        };
        image(&name)
    }
}

impl Store<'_> {
    /// Adds the disk to the plan, and maps it for all hosts of `target`.
    pub(super) fn import(self, plan: &mut Plan, target: &Iqn) {
        let what = format!("LUN {} of target '{target}', {}", self.lun, self.path);
        let (image, disk) = match self.disk {
            Ok(found) => found,
            Err(why) => return plan.skip(what, why),
        };
        match (plan.disks.get(&image), plan.image_with_wwn(&disk.wwn)) {
            (Some(first), _) if first.read_only != disk.read_only || first.block_size != disk.block_size => {
                return plan
                    .skip(what, "another LUN has the same image, with another access mode or block size");
            }
            (Some(first), _) if first.wwn != disk.wwn => {
                let map = command!("lus lun map {} {} --lun {}", target, image, self.lun);
                let why = "another LUN has the same image under another WWN, and a disk has only one";
                return plan.skip(what, format!("{why}; to map it with that WWN: {map}"));
            }
            (Some(_), _) => {}
            (None, Some(other)) => {
                let why = format!("tgt derived the same WWN for {other}; give one of them another scsi_id");
                return plan.skip(what, format!("{why}, which renames it on its hosts"));
            }
            (None, None) => {
                plan.settings(format!("disk {image}"), &self.settings);
                plan.disk(image.clone(), disk);
            }
        }
        plan.lun(target, None, self.lun.into(), &image);
    }
}
