//! `lus import`: converts the configuration of another gateway into targets, hosts, LUs, LUNs and CHAP secrets.
//!
//! ```text
//!   FILE ──parse──► Plan ──check the images──► steps of `lus apply` ──executor──► LUS map
//!                    └── skipped: items that cannot be imported, with remedies
//! ```
//!
//! Invariants:
//! - The whole import is validated before anything is changed.
//! - Secrets are written first, so a host that needed CHAP can never log in without it.
//! - The import is idempotent: existing objects are kept and missing ones are added.

mod ceph_iscsi;
mod ceph_nvmeof;
mod credentials;
mod existing;
mod fields;
mod includes;
mod json;
mod lio;
mod plan;
mod steps;
mod tgt;

use std::collections::HashMap;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use lus_map::access::{Access, Ended, ended, is_returning_limit};
use lus_map::change::lu::{AddLu, DiskSettings};
use lus_map::{
    Backend, Credentials, ImageSpec, Iqn, Lu, LuId, LuName, LusMap, Network, PhysicalBlockSize, Refusal,
    Secrets, Subject, Timestamp, change,
};
use lus_spec::Cause;
use lusd_ceph::{Errno, Image, Pool, ReadOp};
use serde_json::{Value, json};
use uuid::Uuid;

use self::credentials::{missing_credentials, withdrawn_keys};
use self::plan::{ChapSetting, Disk, Plan};
use self::steps::steps;
use super::executor::{Executor, Source};
use crate::cli::confirm::{Confirmation, Findings, Risk};
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, Column, table};
use crate::cli::text;
use crate::cluster::protection;
use crate::cluster::session::Session;
use crate::cluster::stored_chap::uses_stored_chap;
use crate::cluster::{caps, image};
use crate::lu::create;
use crate::lu::create::provenance::Provenance;

const EXAMPLES: &str = "\
Examples:
    rados -p rbd get gateway.conf gateway.json
    lus import ceph-iscsi gateway.json --dry-run
    lus import ceph-iscsi gateway.json
    lus import lio /etc/target/saveconfig.json
    lus import tgt /etc/tgt/targets.conf --store /srv/disk.img=rbd/old1
    lus import ceph-nvmeof rbd/nvmeof.group1.state --encryption-key key.pem

Targets, hosts, LUNs, CHAP secrets, WWNs, namespace UUIDs, serial numbers and block sizes are preserved, so hosts recognize their disks. Anything that changes or cannot be \
imported is reported with a remedy. Images are used in place. Stop the old gateways first, because they would break LUS's exclusive locks on the images.

See doc/migrate.md for the full procedure.";

/// Maximum size of a configuration file. 10,000 disks need about a tenth of this.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// The omap key of the creation time in an image's header. The value starts with the seconds: 4 bytes, little endian.
const CREATED_KEY: &str = "create_timestamp";
/// The first bytes of a gzip file.
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";

/// The gateway that wrote the configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// ceph-iscsi's gateway.conf, a RADOS object
    CephIscsi,
    /// targetcli's saveconfig.json
    Lio,
    /// tgt's targets.conf, with the files that it includes
    Tgt,
    /// ceph-nvmeof's state object, which is read from RADOS
    CephNvmeof,
}

/// Arguments of `lus import`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct ImportArgs {
    /// Format of the configuration: ceph-iscsi's gateway.conf, LIO's saveconfig.json, tgt's targets.conf or ceph-nvmeof's state
    #[arg(value_name = "KIND")]
    kind: Kind,
    /// Configuration file, at most 32 MiB (- for stdin). For ceph-nvmeof: POOL/nvmeof.GROUP.state
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Show what would be imported without changing anything
    #[arg(long)]
    dry_run: bool,
    /// For tgt: serve the backing-store PATH from this image, such as a copy made with `rbd import`. May be repeated
    #[arg(long, value_name = "PATH=POOL/IMAGE", value_parser = store)]
    store: Vec<(String, ImageSpec)>,
    /// For ceph-nvmeof: the gateways' encryption_key, which decrypts the hosts' keys
    #[arg(long, value_name = "FILE")]
    encryption_key: Option<PathBuf>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Parses the value of `--store`.
fn store(text: &str) -> std::result::Result<(String, ImageSpec), String> {
    let (path, image) = text.rsplit_once('=').ok_or("the form is PATH=POOL/IMAGE")?;
    Ok((path.to_owned(), plan::image(image)?))
}

impl ImportArgs {
    /// Runs the import.
    ///
    /// # Errors
    /// EINVAL if the file is not a valid configuration of this kind. Also fails if the images, the map or the secrets
    /// reject the import.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let mut plan = self.read(session).await?;
        plan.check_limits().map_err(Failure::invalid)?;
        let map = match session.map_if_any().await? {
            Some(map) => (*map).clone(),
            None => empty_map(session)?,
        };
        plan.resolve_duplicates(&map);
        // Stores of tgt that are not imported are not in the plan. Do not create only their empty targets.
        let disks = plan.disks.len() + usize::from(self.kind == Kind::Tgt);
        existing::skip_renamed(&mut plan, &map);
        let units = prepare_lus(session, &map, &mut plan).await?;
        if units.is_empty() && (disks > 0 || plan.targets.is_empty()) {
            let reasons: Vec<String> =
                plan.skipped.iter().map(|left| format!("{}: {}", left.what, left.why)).collect();
            return Err(Failure::invalid(format!(
                "nothing can be imported:\n    {}",
                reasons.join("\n    ")
            )));
        }
        let secrets = match session.secrets().await {
            // A user who may not read secrets can still import a file that has none.
            Err(failure)
                if plan.chap.is_empty()
                    && plan.tls.is_empty()
                    && matches!(failure.errno, Errno::EPERM | Errno::EACCES) =>
            {
                None
            }
            secrets => secrets?,
        };
        existing::merge(&mut plan, &map)?;
        let tls_keys = existing::missing_tls_keys(&mut plan, &map, secrets.as_ref());
        existing::report_secrets(&mut plan, &map, secrets.as_ref());
        plan.check_limits().map_err(Failure::invalid)?;
        let targets: Vec<Iqn> = plan.targets.keys().cloned().collect();
        let logins = session.logins(&targets).await?;
        if self.kind == Kind::Tgt {
            existing::check_no_lockout(&plan, &map, secrets.as_ref())?;
        }
        // Apply the whole import to a copy of the map first, so that nothing is changed if any part is rejected.
        let checked =
            lus_spec::check_as_reported(&steps(&plan, units), &map, &session.store().origin(), &logins);
        let (batches, next) = checked.map_err(explain_refusal)?;
        let chap = missing_credentials(session, &plan, secrets.as_ref())?;
        let stored = secrets.clone().unwrap_or_else(|| Secrets::new(Default::default()));
        let with_chap = if chap.is_empty() { stored.clone() } else { stored.with_changes(&chap)? };
        let returning = secrets.map(|it| withdrawn_keys(session, &it, &with_chap, &tls_keys)).transpose()?;
        let after = Access::new(&next, Some(&with_chap));
        let before = Access::new(&map, Some(&stored));
        let (limits, mut ends): (Vec<_>, Vec<_>) = ended(&before, &after, &session.remembered().await?)
            .into_iter()
            .partition(|it| is_returning_limit(&before, &after, it));
        let mut warning = self.confirm(&plan, &ends, returning.flatten())?;
        ends.retain(|it| !it.restriction.denies());
        warning.extend(protection::warning(&ends, &map, &next));
        warning.extend(protection::kept(&limits));
        let report = |reply| warning.iter().fold(add_notes(reply, &plan), Reply::note);
        let content = format!(
            "{}, {}, {}, {}",
            count(plan.targets.len(), "target"),
            count(plan.hosts.len(), "host"),
            count(plan.disks.len(), "logical unit"),
            count(plan.luns.len(), "LUN"),
        );
        let content = match plan.groups.len() {
            0 => content,
            groups => format!("{content}, {}", count(groups, "host group")),
        };
        if self.dry_run {
            let reply = Reply::data(table(&COLUMNS, rows(&plan)), self.json(&plan));
            return Ok(report(reply).note(format!("nothing was changed; would import {content}")));
        }
        let source = Source::Import(&self.file);
        let executor = Executor {
            source,
            chap: &chap,
            uses_stored_chap: uses_stored_chap(&stored, &map, &next),
            tls_keys: &tls_keys,
            removed_later: Vec::new(),
            limits: &limits,
        };
        let made = executor.run(session, batches).await?.modified;
        let mut reply = report(Reply::data("", self.json(&plan)));
        let map = session.map().await?;
        for spec in plan.disks.keys() {
            let pool = image::pool(&session.cluster, spec).await?;
            for lock in create::foreign_locks(session, &pool, &map, &LuName::Rbd(spec.clone())).await? {
                reply = reply.note(lock);
            }
        }
        Ok(reply.note(if made {
            format!("imported: {content}")
        } else {
            format!("already imported: {content}")
        }))
    }

    /// A file asks for its hosts and LUNs, but not for the end of a restriction that LUS has, for the `returning` keys,
    /// or for a new image in the place of a deleted disk.
    /// Returns the warning for a confirmed import or a dry run.
    fn confirm(&self, plan: &Plan, ended: &[Ended], returning: Option<String>) -> Result<Vec<String>> {
        let mut risks = Findings::new(&self.confirmation);
        risks.add_if_any(Risk::WiderAccess, protection::list_ended("the import widens access", ended));
        let successors = Vec::from_iter(plan.successors.iter().map(ImageSpec::to_string)).join(", ");
        let why =
            "these images would get the WWN and the hosts of a deleted disk, although they are not its image";
        risks.add_if_any(Risk::WiderAccess, (!successors.is_empty()).then(|| format!("{why}: {successors}")));
        risks.add_if_any(Risk::WithdrawnKeys, returning);
        let mut notes = risks.messages();
        notes.extend(risks.needed_options().map(|it| format!("without --dry-run, this needs {it}")));
        risks.refusal("correct the file, or").filter(|_| !self.dry_run).map_or(Ok(notes), Err)
    }

    async fn read(&self, session: &Session) -> Result<Plan> {
        let stores: tgt::Replacements = self.store.iter().cloned().collect();
        if stores.len() < self.store.len() || (self.kind != Kind::Tgt && !stores.is_empty()) {
            return Err(Failure::invalid("--store applies only to tgt, and only once to each path"));
        }
        if self.kind == Kind::CephNvmeof {
            return ceph_nvmeof::read(
                session,
                &self.file.to_string_lossy(),
                self.encryption_key.as_deref(),
                self.dry_run,
            )
            .await;
        }
        if self.encryption_key.is_some() {
            return Err(Failure::invalid("--encryption-key applies only to ceph-nvmeof"));
        }
        let raw = text::read_file_or_stdin(&self.file, FILE_BYTES_MAX)?;
        if self.kind == Kind::Tgt {
            let (name, mut files) = (includes::name(&self.file), includes::Files::beside(&self.file));
            return tgt::plan(&name, &includes::decoded(&raw), &mut files, &stores).map_err(Failure::invalid);
        }
        plan(self.kind, &raw).map_err(|why| Failure::invalid(format!("{}: {why}", self.file.display())))
    }

    fn json(&self, plan: &Plan) -> Value {
        let targets: Vec<Value> = plan
            .targets
            .iter()
            .map(|(iqn, open)| json!({"iqn": iqn, "open": open, "allow": plan.allowed(iqn)}))
            .collect();
        let hosts: Vec<Value> =
            plan.hosts.iter().map(|(target, host)| json!({"target": target, "host": host})).collect();
        let lus = plan.disks.iter().map(|(image, disk)| {
            json!({
                "lu": image, "wwn": disk.wwn, "serial": disk.serial, "vendor": disk.vendor, "product": disk.product,
                "block_size": disk.block_size, "physical_block_size": disk.physical_block_size, "read_only": disk.read_only,
                "designators": disk.designators, "uuid": plan.uuids.get(image),
            })
        });
        let luns = plan.luns.iter().map(|(key, image)| {
            let (target, host, lun) = key;
            let read_only = plan.read_only_luns.contains(key);
            json!({"target": target, "lun": lun, "lu": image, "host": host, "read_only": read_only})
        });
        let auth = plan.chap.iter().map(|(subject, login)| {
            let (target, host) = match subject {
                Subject::Discovery => (None, None),
                Subject::Target(target) => (Some(target), None),
                Subject::Host(target, host) => (Some(target), Some(host)),
            };
            let (name, own_name) = names(login);
            json!({"target": target, "host": host, "name": name, "mutual_name": own_name})
        });
        let groups = plan.groups.iter().map(|((target, name), group)| {
            let luns: Vec<Value> =
                group.luns.iter().map(|(lun, image)| json!({"lun": lun, "lu": image})).collect();
            json!({"target": target, "group": name, "hosts": group.hosts, "luns": luns})
        });
        let tls = plan
            .tls
            .iter()
            .map(|((target, host), key)| json!({"target": target, "host": host, "has_key": key.is_some()}));
        json!({
            "dry_run": self.dry_run,
            "targets": targets,
            "hosts": hosts,
            "lus": lus.collect::<Vec<_>>(),
            "luns": luns.collect::<Vec<_>>(),
            "host_groups": groups.collect::<Vec<_>>(),
            "tls": tls.collect::<Vec<_>>(),
            "auth": auth.collect::<Vec<_>>(),
            "left": plan.skipped,
            "changes": plan.changes,
        })
    }
}

/// Parses a JSON configuration file into an import plan (the objects to create). The file may have a byte-order mark or be
/// UTF-16.
fn plan(kind: Kind, raw: &[u8]) -> std::result::Result<Plan, String> {
    if raw.starts_with(GZIP_MAGIC) {
        return Err("the file is compressed, like targetcli's backups; unpack it with gunzip".to_owned());
    }
    let text = text::decoded(raw);
    let text = std::str::from_utf8(&text)
        .map_err(|_| "the file is neither UTF-8 nor UTF-16; convert it to one of them".to_owned())?;
    let text = &json::document(text)?;
    let plan = if kind == Kind::Lio { lio::plan(text)? } else { ceph_iscsi::plan(text)? };
    if plan.is_empty() { Err("the file has neither targets nor disks".to_owned()) } else { Ok(plan) }
}

/// Creates an empty in-memory map, for validating an import into a cluster that has no map yet.
fn empty_map(session: &Session) -> Result<LusMap> {
    let unfit = |error: String| Failure::new(Errno::EIO, error);
    let fsid = Uuid::try_parse(session.cluster.fsid())
        .map_err(|error| unfit(format!("the cluster's fsid: {error}")))?;
    LusMap::create(&change::create(fsid, &session.store().origin())).map_err(|error| unfit(error.to_string()))
}

fn joined(networks: &[Network], separator: &str) -> String {
    Vec::from_iter(networks.iter().map(Network::to_string)).join(separator)
}

/// Builds an `AddLu` request for each image that exists and can be served. Removes the other disks from the plan.
async fn prepare_lus(session: &Session, map: &LusMap, plan: &mut Plan) -> Result<Vec<AddLu>> {
    let names = caps::PoolNames::read(session).await?;
    let lus: HashMap<LuName, &Lu> = map.lus().map(|lu| (lu.name(), lu)).collect();
    let (mut units, mut unfit) = (Vec::new(), Vec::new());
    let mut places = Vec::new();
    let mut provenance = Provenance::read(session, map).await?;
    for (spec, disk) in plan.disks.clone() {
        let existing = lus.get(&LuName::Rbd(spec.clone())).copied();
        let fit = async {
            let pool = image::pool(&session.cluster, &spec).await?;
            let fit = create::validate_image(session, &names, &pool, &spec, disk.block_size).await?;
            report_size(plan, &pool, &spec, disk.size_bytes).await?;
            if let (None, Backend::Rbd { image_id, .. }) = (existing, &fit.backend) {
                if let Some(why) = provenance.wwn_conflict(disk.wwn.as_str(), &pool, image_id).await? {
                    return Err(Failure::invalid(why));
                }
                if provenance.had_other_image(disk.wwn.as_str(), image_id) {
                    plan.successors.push(spec.clone());
                }
                report_age(plan, &pool, &spec, image_id).await?;
                if plan.uuids.contains_key(&spec) {
                    ceph_nvmeof::report_reservations(plan, &pool, &spec).await?;
                }
            }
            Ok::<_, Failure>(fit)
        };
        let fit = match fit.await {
            Ok(fit) => fit,
            Err(failure) if matches!(failure.errno, Errno::ENOENT | Errno::EINVAL | Errno::EROFS) => {
                unfit.push((spec, format!("{}; fix this and import again", failure.message)));
                continue;
            }
            Err(failure) => return Err(failure),
        };
        places.extend(fit.places.into_iter().filter(|place| !places.contains(place)).collect::<Vec<_>>());
        let limits = plan.limits.get(&spec).copied().unwrap_or_default();
        units.push(AddLu {
            block_size: disk.block_size,
            physical_block_size: physical_block_size(plan, existing, &spec, &disk),
            wwn: Some(disk.wwn.clone()),
            serial: Some(disk.serial.clone()),
            vendor: Some(disk.vendor.clone()),
            designators: disk.designators.clone(),
            product: Some(disk.product.clone()),
            pool_id: fit.pool_id,
            uuid: plan.uuids.get(&spec).copied(),
            settings: DiskSettings { read_only: disk.read_only, limits, ..DiskSettings::default() },
            ..AddLu::new(LuId(Uuid::new_v4()), fit.backend)
        });
    }
    plan.remove_disks(unfit);
    caps::require(session, map, &places).await?;
    Ok(units)
}

/// Adds a note to the import plan if the image size differs from the capacity that the old gateway reported.
async fn report_size(plan: &mut Plan, pool: &Pool, spec: &ImageSpec, before: Option<u64>) -> Result<()> {
    let Some(before) = before else { return Ok(()) };
    let image = image::open_read_only(pool, spec).await?;
    let now = image.size();
    image.close().await?;
    if now != before {
        plan.change(
            format!("size of disk {spec}"),
            format!("the old gateway reported {before} bytes; LUS reports the image's {now}"),
        );
    }
    Ok(())
}

/// Adds a note to the import plan if the image is newer than the old gateway's disk. That is no reason to refuse it,
/// because a migrated, mirrored or restored image is newer too.
async fn report_age(plan: &mut Plan, pool: &Pool, spec: &ImageSpec, image_id: &str) -> Result<()> {
    let Some(registered) = plan.registered.get(spec) else { return Ok(()) };
    let header =
        pool.read(&Image::header_object_of(image_id), ReadOp::new().omap_vals_by_keys([CREATED_KEY])).await?;
    let Some(seconds) = header.omap.get(CREATED_KEY).and_then(|raw| raw.first_chunk()) else { return Ok(()) };
    let created = Timestamp(u64::from(u32::from_le_bytes(*seconds)) * 1_000_000);
    if plan::day(&created.to_string()) > *registered {
        plan.change(
            format!("image of disk {spec}"),
            format!("it was created {created}, after the file's disk; before hosts log in, check that it has that disk's data"),
        );
    }
    Ok(())
}

/// The physical block size to request for an imported disk, or `None` to leave an existing LU as it is. An existing LU
/// may differ: LUS 0.2 imported kernel RBD devices with the default physical block size, and repeating such an import
/// must still succeed.
fn physical_block_size(
    plan: &mut Plan,
    existing: Option<&Lu>,
    spec: &ImageSpec,
    disk: &Disk,
) -> Option<PhysicalBlockSize> {
    let Some(lu) = existing else {
        return Some(disk.physical_block_size);
    };
    if lu.physical_block_size != disk.physical_block_size {
        let (before, now) = (disk.physical_block_size.bytes(), lu.physical_block_size.bytes());
        plan.change(
            format!("physical block size of disk {spec}"),
            format!("it was {before} bytes; the existing logical unit keeps {now}"),
        );
    }
    None
}

/// Converts a rejected map change into a command failure. Adds the remedy if the LU already exists with different
/// attributes.
fn explain_refusal(error: lus_spec::Error) -> Failure {
    let refusal = match error.cause {
        Cause::Invalid(why) => return Failure::invalid(why),
        Cause::Refused(refusal) => *refusal,
    };
    let hint = match &refusal {
        Refusal::LuDiffers { lu, .. } => {
            format!(
                "; if its image has the data of the file's disk, run {}, then import again",
                lus_map::command!("lus lu rm {} --keep-image", lu)
            )
        }
        Refusal::WwnTaken { .. } => {
            "; the file may be out of date. If the disk is from a second tgt server, give it another scsi_id, which renames it on its hosts".to_owned()
        }
        _ => String::new(),
    };
    let failure = Failure::from(refusal);
    Failure::new(failure.errno, failure.message + &hint)
}

/// Adds a message to `reply` for each item that behaves differently after the import or is not imported.
fn add_notes(reply: Reply, plan: &Plan) -> Reply {
    let changes = plan.changes.iter().map(|change| ("changes", change));
    let left = plan.skipped.iter().map(|left| ("not imported", left));
    changes
        .chain(left)
        .fold(reply, |reply, (kind, note)| reply.note(format!("{kind}: {}: {}", note.what, note.why)))
}

/// The initiator's and the target's CHAP name.
fn names(login: &ChapSetting) -> (Option<&str>, Option<&str>) {
    match login {
        ChapSetting::Kept { initiator, target } => {
            (Some(initiator.name()), target.as_ref().map(Credentials::name))
        }
        ChapSetting::LockedOut => (None, None),
    }
}

const COLUMNS: [Column; 3] = [("WHAT", Align::Left), ("NAME", Align::Left), ("DETAILS", Align::Left)];

fn rows(plan: &Plan) -> Vec<Vec<String>> {
    let row =
        |what: &str, name: &dyn ToString, details: String| vec![what.to_owned(), name.to_string(), details];
    let chap = |subject: &Subject| match plan.chap.get(subject).map(names) {
        None => String::new(),
        Some((None, _)) => ", without a secret yet".to_owned(),
        Some((Some(name), None)) => format!(", CHAP as {name}"),
        Some((Some(name), Some(own))) => format!(", CHAP as {name}, the target as {own}"),
    };
    let mut rows = Vec::new();
    for (iqn, open) in &plan.targets {
        let access = if *open { "for any initiator" } else { "for its hosts" };
        let from =
            plan.allow.get(iqn).map(|allow| format!(" from {}", joined(allow, " or "))).unwrap_or_default();
        rows.push(row("target", iqn, format!("{access}{from}{}", chap(&Subject::Target(iqn.clone())))));
    }
    for (target, host) in &plan.hosts {
        let chap = chap(&Subject::Host(target.clone(), host.clone()));
        let tls = if plan.tls.contains_key(&(target.clone(), host.clone())) { ", TLS" } else { "" };
        rows.push(row("host", host, format!("of {target}{chap}{tls}")));
    }
    for (image, disk) in &plan.disks {
        let access = if disk.read_only { ", read-only" } else { "" };
        let identity = match plan.uuids.get(image) {
            Some(uuid) => format!("UUID {uuid}"),
            None => format!("WWN {}, serial {}", disk.wwn, disk.serial.trim_start()),
        };
        rows.push(row(
            "lu",
            image,
            format!("{identity}, blocks of {} bytes{access}", disk.block_size.bytes()),
        ));
    }
    for (key, image) in &plan.luns {
        let (target, host, lun) = key;
        let host = host.as_ref().map_or("all hosts", |host| host.as_str());
        let access = if plan.read_only_luns.contains(key) { ", read-only" } else { "" };
        rows.push(row("lun", lun, format!("{image} for {host} of {target}{access}")));
    }
    for ((target, name), group) in &plan.groups {
        let details = format!(
            "{} and {} of {target}",
            count(group.hosts.len(), "host"),
            count(group.luns.len(), "LUN")
        );
        rows.push(row("host group", name, details));
    }
    if plan.chap.contains_key(&Subject::Discovery) {
        let chap = chap(&Subject::Discovery);
        rows.push(row("discovery", &"-", chap.trim_start_matches(", ").to_owned()));
    }
    rows
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use lus_map::{Change, Logins};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::testing::{empty, origin};

    const SAMPLES: [(Kind, &str); 3] = [
        (Kind::CephIscsi, include_str!("import/samples/ceph-iscsi-11.json")),
        (Kind::CephIscsi, include_str!("import/samples/ceph-iscsi-3.json")),
        (Kind::Lio, include_str!("import/samples/lio.json")),
    ];

    /// Imports `plan` into an empty map, with made-up image IDs.
    pub(super) fn made(plan: &Plan) -> LusMap {
        imported(plan, empty()).unwrap()
    }

    pub(super) fn imported(plan: &Plan, mut map: LusMap) -> lus_spec::Result<LusMap> {
        let units = plan.disks.iter().enumerate().map(|(n, (image, disk))| AddLu {
            wwn: Some(disk.wwn.clone()),
            serial: Some(disk.serial.clone()),
            product: Some(disk.product.clone()),
            designators: disk.designators.clone(),
            ..AddLu::new(
                LuId(Uuid::from_u128(n as u128 + 1)),
                Backend::Rbd { image: image.clone(), image_id: format!("a{n}") },
            )
        });
        let logins = Logins::default();
        for batch in lus_spec::check_as_reported(&steps(plan, units.collect()), &map, &origin(), &logins)?.0 {
            if let Change::Make { increment, .. } = batch.change(&map, &origin(), &logins, "import").unwrap()
            {
                map = map.apply(&increment).unwrap();
            }
        }
        Ok(map)
    }

    #[test]
    fn address_rule_and_tls_are_atomic_with_their_target_and_host_and_an_existing_rule_stays() {
        let mut plan = Plan::default();
        let target = plan.target("nqn.2026-11.com.example:store", false).unwrap();
        let host = plan.host(&target, "nqn.2026-11.com.example:web").unwrap();
        plan.tls.insert((target.clone(), host.clone()), None);
        plan.allow.insert(target.clone(), vec!["192.0.2.0/25".parse().unwrap()]);
        assert_eq!(Vec::from_iter(steps(&plan, Vec::new()).changes.iter().map(Vec::len)), [2, 2]);
        let map = made(&plan);
        assert!(map.host(&target, &host).unwrap().tls);
        assert_eq!(map.target(&target).unwrap().allow, plan.allowed(&target));
        plan.allow.insert(target, vec!["192.0.2.0/24".parse().unwrap()]);
        assert_eq!(imported(&plan, map.clone()).unwrap().epoch(), map.epoch());
    }

    #[test]
    fn import_over_a_limit_on_json_values_string_length_targets_or_reported_differences_is_refused() {
        let with = |rest: String| {
            plan(Kind::CephIscsi, format!(r#"{{"version": 11, "disks": {{}}, {rest}}}"#).as_bytes())?
                .check_limits()
        };
        let keys = |count, prefix: &str| {
            Vec::from_iter((0..count).map(|n| format!(r#""{prefix}{n}": {{"lun_id": 0}}"#))).join(",")
        };
        let name = format!("iqn.2026-11.com.example:{}", "x".repeat(190));
        for (rest, expected) in [
            (format!(r#""x": [{}0]"#, "0,".repeat(2_000_000)), "2000000 values"),
            (format!(r#""x": [{}0]"#, "{},".repeat(400_000)), "400000 objects"),
            (format!(r#""x": "{}""#, r#"\""#.repeat(2049)), "longer than 4096"),
            (format!(r#""targets": {{{}}}"#, keys(4097, &name)), "4096 targets"),
            (
                format!(
                    r#""targets": {{"{name}": {{"clients": {{"{name}": {{"luns": {{{}}}}}}}}}}}"#,
                    keys(40_000, "")
                ),
                "differences",
            ),
        ] {
            assert!(with(rest).unwrap_err().contains(expected), "{expected}");
        }
    }

    #[test]
    fn import_is_committed_in_one_epoch() {
        for (kind, text) in SAMPLES {
            let plan = plan(kind, text.as_bytes()).unwrap();
            let map = made(&plan);
            assert_eq!(map.epoch().0, 2);
            assert_eq!((map.all_luns().count(), map.lus().count()), (plan.luns.len(), plan.disks.len()));
        }
    }

    #[test]
    fn bom_crlf_and_utf16_are_accepted_but_truncation_is_not() {
        for (kind, text) in SAMPLES {
            let wanted = rows(&plan(kind, text.as_bytes()).unwrap());
            let windows = text.replace('\n', "\r\n");
            let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for raw in [format!("\u{feff}{windows}").into_bytes(), [b"\xff\xfe", &utf16[..]].concat()] {
                assert_eq!(rows(&plan(kind, &raw).unwrap()), wanted);
            }
            for end in 0..text.trim_end().len() {
                assert!(plan(kind, &text.as_bytes()[..end]).is_err(), "cut off at {end}");
            }
        }
        assert!(plan(Kind::Lio, b"\xff\x00\xfe").unwrap_err().contains("neither UTF-8"));
        assert!(plan(Kind::Lio, b"{\"storage_objects\": []}").unwrap_err().contains("neither"));
        assert!(plan(Kind::Lio, SAMPLES[0].1.as_bytes()).unwrap_err().contains("lus import ceph-iscsi"));
    }

    #[test]
    fn import_ignores_shell_prompts_and_gwcli_warnings_around_the_json() {
        const WARNING: &str =
            "\x1b[0;1;31mWarning: Could not load preferences file /root/.gwcli/prefs.bin.\n\x1b[0m";
        for (kind, text) in SAMPLES {
            let wanted = rows(&plan(kind, text.as_bytes()).unwrap());
            for output in
                [format!("{WARNING}{text}"), format!("[root@gw1 ~]# gwcli export\r\n{text}[root@gw1 ~]# ")]
            {
                assert_eq!(rows(&plan(kind, output.as_bytes()).unwrap()), wanted);
            }
            assert!(plan(kind, text.repeat(2).as_bytes()).unwrap_err().contains("more JSON follows"));
            assert!(plan(kind, format!("[\n{text}]").as_bytes()).is_err());
        }
        assert!(plan(Kind::Lio, b"warning\n{\n?}").unwrap_err().contains("line 3"));
        assert!(plan(Kind::Lio, b"\x1f\x8b\x08\0").unwrap_err().contains("gunzip"));
    }

    #[test]
    fn import_output_contains_no_chap_secret() {
        for (kind, text) in SAMPLES {
            let plan = plan(kind, text.as_bytes()).unwrap();
            let args = ImportArgs {
                kind,
                file: "x".into(),
                dry_run: true,
                store: Vec::new(),
                encryption_key: None,
                confirmation: Confirmation::default(),
            };
            let shown = format!("{:?}{}{:?}", rows(&plan), args.json(&plan), plan.skipped);
            assert!(shown.contains("CHAP as ") && !shown.contains("from-"), "{shown}");
        }
    }

    /// Generates a random ceph-iscsi configuration. Names come from small sets, so that duplicates and conflicts are
    /// common.
    fn config() -> impl Strategy<Value = Value> {
        let disk = || prop_oneof![Just("rbd/a"), Just("rbd/b"), Just("ssd/a"), Just("rbd/no@image")];
        let number = prop_oneof![0u64..3, Just(16_384)];
        let luns = prop::collection::btree_map(disk(), number.prop_map(|lun| json!({"lun_id": lun})), 0..4);
        let secret = prop_oneof![Just(""), Just("short"), Just("twelve-letters"), Just("other-letters")];
        let auth = (secret.clone(), secret).prop_map(|(password, mutual)| {
            let name = |secret: &str| if secret.is_empty() { "" } else { "somebody" };
            json!({"username": name(password), "password": password, "mutual_username": name(mutual), "mutual_password": mutual})
        });
        let host = prop_oneof![Just("iqn.1994-05.com.redhat:a"), Just("iqn.1994-05.com.redhat:A"), Just("b")];
        let client = (auth, luns.clone()).prop_map(|(auth, luns)| json!({"auth": auth, "luns": luns}));
        let clients = prop::collection::btree_map(host, client, 0..4);
        let members =
            || prop::collection::vec(prop_oneof![Just("iqn.1994-05.com.redhat:a"), Just("b")], 0..3);
        let group = (members(), prop::collection::btree_map(disk(), Just(json!({})), 0..3))
            .prop_map(|(members, disks)| json!({"members": members, "disks": disks}));
        let groups = prop::collection::btree_map(prop_oneof![Just("g"), Just("h"), Just("-")], group, 0..3);
        let target = (any::<bool>(), luns, clients, groups).prop_map(|(acl, disks, clients, groups)| {
            json!({"acl_enabled": acl, "disks": disks, "clients": clients, "groups": groups})
        });
        let name =
            prop_oneof![Just("iqn.2024-03.com.example:x"), Just("iqn.2024-03.com.example:X"), Just("y")];
        let targets = prop::collection::btree_map(name, target, 0..4);
        let wwn = prop_oneof![Just("1"), Just("2"), Just("g"), Just("")].prop_map(|wwn| json!({"wwn": wwn}));
        let disks = prop::collection::btree_map(disk(), wwn, 1..4);
        (disks, targets).prop_map(|(disks, targets): (BTreeMap<_, _>, BTreeMap<_, _>)| {
            json!({"version": 11, "disks": disks, "targets": targets})
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 128,
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(11),
            ..ProptestConfig::default()
        })]

        #[test]
        fn random_ceph_iscsi_config_imports_into_a_valid_map_with_all_planned_luns(config in config()) {
            let plan = plan(Kind::CephIscsi, config.to_string().as_bytes()).unwrap();
            let map = made(&plan);
            prop_assert_eq!(map.check(), Ok(()));
            prop_assert_eq!(map.all_luns().count(), plan.luns.len());
        }

        #[test]
        fn corrupt_input_gives_an_error_or_an_importable_plan(
            sample in 0..SAMPLES.len(), at in any::<prop::sample::Index>(), byte in any::<u8>(),
        ) {
            let (kind, text) = SAMPLES[sample];
            let mut raw = text.as_bytes().to_vec();
            *at.get_mut(&mut raw) = byte;
            if let Ok(plan) = plan(kind, &raw) {
                made(&plan);
            }
        }
    }
}
