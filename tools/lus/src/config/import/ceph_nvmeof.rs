//! Plans the import of a ceph-nvmeof gateway group from its state object in RADOS.

mod fernet;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::path::Path;

use lus_map::limits::{BANDWIDTH_MIN, IOPS_MIN};
use lus_map::nvme::{NAMESPACES_MAX, NSID_MAX, is_nqn};
use lus_map::tls::{NAMES_BYTES_MAX, TlsKey};
use lus_map::{
    BlockSize, Credentials, DhchapKey, ImageSpec, Iqn, Limits, PRODUCT_DEFAULT, Secret, SecretsChangeError,
    Subject, SubsystemIdentity, VENDOR_DEFAULT, command,
};
use lusd_ceph::{Errno, Pool};
use ring::digest;
use uuid::Uuid;

use self::fernet::Key;
use self::state::{Entries, Host, Namespace, Qos, State, Subsystem};
use super::plan::{self, ChapSetting, Disk, Plan};
use crate::cli::error::{Failure, Result as CommandResult};
use crate::cli::text;
use crate::cluster::image;
use crate::cluster::session::Session;

/// The model number of a subsystem that has none of its own.
const MODEL: &str = "Ceph bdev Controller";
/// The host entry that opens a subsystem to all hosts.
const ANY_HOST: &str = "*";
/// The image metadata in which the gateways keep reservations.
const RESERVATION_KEY: &str = "reservation_key";
/// Maximum size of the file with the encryption key. A 4096-bit RSA key has about 3 KiB.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;

/// Reads the state object `source`, given as `POOL/OBJECT`, and plans its import.
///
/// # Errors
/// ENOENT for a missing object; EINVAL for a damaged entry or key file; EBUSY while a gateway runs, except in a dry run.
pub(super) async fn read(
    session: &Session,
    source: &str,
    key_file: Option<&Path>,
    is_dry_run: bool,
) -> CommandResult<Plan> {
    let Some((pool_name, object)) =
        source.split_once('/').filter(|(pool, object)| !["", ".", ".."].contains(pool) && !object.is_empty())
    else {
        return Err(Failure::invalid(
            "ceph-nvmeof's state is read from RADOS, not from a file; name the gateways' state object as \
             POOL/nvmeof.GROUP.state",
        ));
    };
    let key = key_file.map(read_key).transpose()?;
    let missing = |error: lusd_ceph::Error| match error.is_not_found() {
        true => Failure::not_found(format!(
            "no object {source}; to find the gateways' state: {} | grep ^nvmeof",
            command!("rados -p {} ls", pool_name)
        )),
        false => error.into(),
    };
    let pool = session.cluster.pool(pool_name, None).await.map_err(missing)?;
    let mut state = State::default();
    for (name, value) in pool.snapshot(object, "").await.map_err(missing)?.omap {
        state
            .add(&name, &value)
            .map_err(|why| Failure::invalid(format!("{source}: entry '{name}': {why}")))?;
    }
    if state.subsystems.is_empty() {
        return Err(Failure::invalid(format!("{source} has no subsystems")));
    }
    // Each running gateway watches the object.
    let gateways = if is_dry_run { Vec::new() } else { pool.list_watchers(object).await? };
    if !gateways.is_empty() {
        let why = format!(
            "gateways still use {source} ({}), and LUS would take their images' locks; stop them first. A killed gateway is listed for 30 s",
            gateways.join(", ")
        );
        return Err(Failure::new(Errno::EBUSY, why));
    }
    Ok(plan(&state, key.as_ref()))
}

fn read_key(path: &Path) -> CommandResult<Key> {
    let raw = text::read_file_or_stdin(path, KEY_FILE_BYTES_MAX)?;
    Key::from_pem(&String::from_utf8_lossy(&raw))
        .ok_or_else(|| Failure::invalid(format!("{} is not a PEM private key", path.display())))
}

/// Notes that the reservations of a namespace's image are lost.
pub(super) async fn report_reservations(plan: &mut Plan, pool: &Pool, spec: &ImageSpec) -> CommandResult<()> {
    let image = image::open_read_only(pool, spec).await?;
    let stored = image.metadata(RESERVATION_KEY).await;
    image.close().await?;
    if stored?.is_some() {
        plan.skip(
            format!("reservations of disk {spec}"),
            "hosts must register again, and a fenced host can write until then; stop their cluster software first",
        );
    }
    Ok(())
}

fn plan(state: &State, key: Option<&Key>) -> Plan {
    let mut plan = Plan::default();
    for (nqn, entries) in &state.subsystems {
        let Some(subsystem) = entries.subsystem.as_ref().filter(|_| is_nqn(nqn)) else {
            plan.skip(format!("entries of '{nqn}'"), "the state has no such subsystem");
            continue;
        };
        let is_open = entries.hosts.iter().any(|host| host.host_nqn == ANY_HOST);
        if let Some(target) = plan.target(nqn, is_open) {
            Import { plan: &mut plan, target, subsystem, entries, key }.run();
        }
    }
    for name in &state.unknown {
        plan.skip(format!("entry '{name}'"), "LUS has no such setting");
    }
    state.ignored.report(&mut plan);
    plan.finish()
}

/// The import of one subsystem.
struct Import<'a> {
    plan: &'a mut Plan,
    target: Iqn,
    subsystem: &'a Subsystem,
    entries: &'a Entries,
    key: Option<&'a Key>,
}

impl Import<'_> {
    fn run(mut self) {
        let Subsystem { serial_number, model_name, .. } = self.subsystem;
        match SubsystemIdentity::new(serial_number, if model_name.is_empty() { MODEL } else { model_name }) {
            Ok(identity) => drop(self.plan.identities.insert(self.target.clone(), identity)),
            Err(bad) => self.plan.change(
                format!("serial number and model of subsystem '{}'", self.target),
                format!("{bad}; both get LUS's defaults, which renames links in /dev/disk/by-id"),
            ),
        }
        self.report_listeners();
        let entries = self.entries;
        entries.hosts.iter().for_each(|host| self.add_host(host));
        let mut namespaces = Vec::from_iter(&entries.namespaces);
        namespaces.sort_by_key(|namespace| namespace.nsid);
        let before = self.plan.disks.len();
        for namespace in namespaces {
            let added = match self.plan.disks.len() - before < NAMESPACES_MAX as usize {
                true => self.add_namespace(namespace),
                false => Err(format!("a subsystem has at most {NAMESPACES_MAX} namespaces")),
            };
            if let Err(why) = added {
                self.plan.skip(self.name_of(namespace), why);
            }
        }
    }

    fn name_of(&self, namespace: &Namespace) -> String {
        format!("namespace {} of subsystem '{}', {}", namespace.nsid, self.target, image_name(namespace))
    }

    fn report_listeners(&mut self) {
        let listeners = self.entries.listeners.iter();
        let mut places: BTreeSet<String> =
            listeners.map(|at| format!("{} port {}", at.traddr, at.trsvcid)).collect();
        let masks = &self.subsystem.network_mask;
        let masks = masks.as_array().into_iter().flatten().chain([masks]).filter_map(|mask| mask.as_str());
        places.extend(masks.filter(|mask| !mask.is_empty()).map(str::to_owned));
        if self.subsystem.use_group_config_network_masks {
            places.insert("the networks of the gateways' configuration".to_owned());
        }
        if places.is_empty() {
            return self.plan.admit_no_address(&self.target, "it had no listener, so no host could connect");
        }
        let before = format!("hosts connect to {}", Vec::from_iter(places).join(", "));
        self.plan.change(
            format!("listeners of subsystem '{}'", self.target),
            format!("{before}. LUS serves the subsystem at every daemon's lus_nvme_portals"),
        );
    }

    /// Whether no host could connect without TLS.
    fn requires_tls(&self) -> bool {
        let listeners = &self.entries.listeners;
        (self.subsystem.secure_listeners || !listeners.is_empty())
            && listeners.iter().all(|listener| listener.secure)
    }

    fn admit(&mut self, name: &str) -> Option<Iqn> {
        if !is_nqn(name) {
            self.plan.skip(format!("host '{name}' of subsystem '{}'", self.target), "the name is not an NQN");
            return None;
        }
        self.plan.host(&self.target, name)
    }

    /// Adds a host with its keys. A host that needed a key of any kind cannot connect without one.
    fn add_host(&mut self, host: &Host) {
        let subject = if host.host_nqn == ANY_HOST {
            Subject::Target(self.target.clone())
        } else {
            let Some(name) = self.admit(&host.host_nqn) else { return };
            Subject::Host(self.target.clone(), name)
        };
        let used_tls = !host.psk.is_empty() || self.requires_tls();
        let loses_tls = used_tls && host.host_nqn == ANY_HOST;
        if loses_tls {
            self.plan.skip(
                format!("TLS of {subject}"),
                "only listed hosts can have TLS keys, so the data of others will travel unencrypted",
            );
        } else if let (true, Subject::Host(_, name)) = (used_tls, &subject) {
            let key = self.tls_key(host).inspect_err(|why| {
                let set = command!("lus host tls set {} {} -i FILE", self.target, name);
                self.plan.skip(
                    format!("the TLS key of {subject}"),
                    format!("{why}; the host cannot connect until you run: {set}"),
                );
            });
            self.plan.tls.insert((self.target.clone(), name.clone()), key.ok());
        }
        match self.keys(host) {
            Ok(Some(keys)) => drop(self.plan.chap.insert(subject, keys)),
            Ok(None) if loses_tls => self.plan.lock_out(subject, "", "TLS was the only authentication"),
            Ok(None) => {}
            Err(why) => self.plan.lock_out(subject, "", &why),
        }
    }

    fn tls_key(&self, host: &Host) -> Result<TlsKey, String> {
        let names = self.target.as_str().len() + host.host_nqn.len();
        if names > NAMES_BYTES_MAX {
            return Err(SecretsChangeError::TlsNames(names).to_string());
        }
        if host.psk.is_empty() {
            return Err("all listeners required TLS, but the host had no key".to_owned());
        }
        self.decrypt(&host.psk, host.psk_encrypted)?.trim().parse::<TlsKey>().map_err(|bad| bad.to_string())
    }

    fn decrypt(&self, stored: &str, is_encrypted: bool) -> Result<String, &'static str> {
        // A gateway without an encryption key stores plain text, whatever the flag says.
        if !is_encrypted || stored.starts_with("DHHC-1:") || stored.starts_with("NVMeTLSkey-1:") {
            return Ok(stored.to_owned());
        }
        let key = self.key.ok_or("the key is encrypted; to keep it, import again with --encryption-key")?;
        key.decrypt(stored).ok_or("--encryption-key does not decrypt the key")
    }

    fn keys(&self, host: &Host) -> Result<Option<ChapSetting>, String> {
        let Some(initiator) = self.credentials(&host.host_nqn, &host.dhchap_key, host.key_encrypted)? else {
            return Ok(None);
        };
        let nqn = self.target.as_str();
        let target = match self.credentials(nqn, &host.dhchap_ctrlr_key, host.ctrlr_key_encrypted)? {
            None => self.credentials(nqn, &self.subsystem.dhchap_key, self.subsystem.key_encrypted)?,
            own => own,
        };
        Ok(Some(ChapSetting::Kept { initiator, target }))
    }

    /// Decrypts and validates a key. The credentials get the name that `lus host auth set` would give them.
    fn credentials(
        &self,
        nqn: &str,
        stored: &str,
        is_encrypted: bool,
    ) -> Result<Option<Credentials>, String> {
        if stored.is_empty() {
            return Ok(None);
        }
        let plain = self.decrypt(stored, is_encrypted)?;
        plain.parse::<DhchapKey>().map_err(|bad| bad.to_string())?;
        let credentials = Secret::new(plain.as_bytes()).and_then(|secret| Credentials::new(nqn, secret));
        credentials.map(Some).map_err(|bad| bad.to_string())
    }

    fn add_namespace(&mut self, namespace: &Namespace) -> Result<(), String> {
        if !namespace.encryption_entries.is_empty() {
            return Err("LUS cannot open encrypted images; copy the data into a plain image".to_owned());
        }
        if !(1..=u64::from(NSID_MAX)).contains(&namespace.nsid) {
            return Err(format!(
                "namespace ids are 1 to {NSID_MAX}; use lus lu add and lus lun map to give it another"
            ));
        }
        let image = plan::image(&image_name(namespace))?;
        let uuid = Uuid::try_parse(&namespace.uuid).ok().filter(|uuid| !uuid.is_nil());
        let uuid = uuid.ok_or("hosts would not recognize it without a valid UUID")?;
        let disk = disk(namespace, uuid)?;
        if self.plan.disks.contains_key(&image) {
            return Err("another namespace has the same image, and a disk has only one UUID".to_owned());
        }
        if let Some(other) = self.plan.image_with_wwn(&disk.wwn) {
            return Err(format!("{other} has the same UUID"));
        }
        self.plan.disk(image.clone(), disk);
        self.plan.uuids.insert(image.clone(), uuid);
        if let Some(qos) = self.entries.limits.get(&namespace.nsid) {
            self.add_limits(&image, qos);
        }
        let settings = [
            (!namespace.location.is_empty()).then(|| format!("location={}", namespace.location)),
            namespace.trash_image.then(|| "trash_image=true".to_owned()),
            namespace.disable_auto_resize.then(|| "disable_auto_resize=true".to_owned()),
        ];
        self.plan.settings(format!("disk {image}"), &Vec::from_iter(settings.into_iter().flatten()));
        if namespace.no_auto_visible {
            self.map_masked(namespace, &image);
        } else {
            self.plan.lun(&self.target, None, namespace.nsid, &image);
        }
        Ok(())
    }

    /// Maps a masked namespace to those of its hosts that may connect to the subsystem.
    fn map_masked(&mut self, namespace: &Namespace, image: &ImageSpec) {
        let (entries, what) = (self.entries, self.name_of(namespace));
        let Some(names) = entries.masks.get(&namespace.nsid) else {
            let map = command!("lus lun map {} {} --lun {} --host HOST", self.target, image, namespace.nsid);
            return self.plan.change(what, format!("no host sees it, so it has no id until you run: {map}"));
        };
        for name in names {
            if !entries.hosts.iter().any(|host| host.host_nqn == *name || host.host_nqn == ANY_HOST) {
                self.plan
                    .skip(format!("{what}, for host '{name}'"), "the subsystem does not admit that host");
            } else if let Some(host) = self.admit(name) {
                self.plan.lun(&self.target, Some(&host), namespace.nsid, image);
            }
        }
    }

    fn add_limits(&mut self, image: &ImageSpec, qos: &Qos) {
        let with_minimum = |iops_min: u64, bandwidth_min: u64| {
            let at_least = |limit: u64, min: u64| NonZeroU64::new(limit).and(NonZeroU64::new(limit.max(min)));
            let bandwidth = |mib: u64| at_least(mib.saturating_mul(1 << 20), bandwidth_min);
            Limits {
                iops: at_least(qos.rw_ios_per_second, iops_min),
                bandwidth: bandwidth(qos.rw_mbytes_per_second),
                read_bandwidth: bandwidth(qos.r_mbytes_per_second),
                write_bandwidth: bandwidth(qos.w_mbytes_per_second),
                ..Limits::default()
            }
        };
        let limits = with_minimum(IOPS_MIN, BANDWIDTH_MIN);
        if limits != with_minimum(0, 0) {
            self.plan.change(format!("limits of disk {image}"), format!("raised to LUS's minimum: {limits}"));
        }
        self.plan.limits.insert(image.clone(), limits);
    }
}

fn image_name(namespace: &Namespace) -> String {
    let Namespace { rbd_pool_name: pool, rados_namespace_name: space, rbd_image_name: image, .. } = namespace;
    if space.is_empty() { format!("{pool}/{image}") } else { format!("{pool}/{space}/{image}") }
}

/// NVMe hosts see no WWN. Deriving it from the UUID lets the import recognize a disk that was renamed or removed since.
fn disk(namespace: &Namespace, uuid: Uuid) -> Result<Disk, String> {
    let bytes = namespace.block_size;
    let block_size = BlockSize::new(bytes).ok_or_else(|| format!("LUS has no blocks of {bytes} bytes"))?;
    // A WWN has too few digits for a UUID, and UUIDs that an administrator chose may differ only at the end.
    let hash = digest::digest(&digest::SHA256, uuid.as_bytes());
    let serial: String = hash.as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
    let disk = Disk::new(&serial, PRODUCT_DEFAULT, block_size)?;
    Ok(Disk { vendor: VENDOR_DEFAULT.to_owned(), read_only: namespace.read_only, ..disk })
}
