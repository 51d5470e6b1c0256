//! Reads a [`Spec`] from YAML or JSON, and rejects one that contradicts itself.

use lus_map::{Designators, Wwn};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::num::{NonZeroU16, NonZeroU64};

use lus_map::{BlockSize, Iqn, Limits, LuId, LuName, Network, PhysicalBlockSize, Subject};

use crate::fields::{Fields, Parsed, boolean, bytes, name, number, or_none, scalar};
use crate::model::{
    Auth, Chap, Disk, DiskGroup, Host, HostGroup, ImageRef, Layout, Mapping, Pool, Portal, Schedule,
    Scheduled, SecretSource, Spec, State, Target,
};
use crate::yaml::{self, Node, Value};
use crate::{Error, Line, Result, keys};

/// The version of the format.
pub(crate) const VERSION: u64 = 1;

/// Parses a spec. The lists of several documents are joined.
///
/// # Errors
/// The first problem in the file.
pub fn parse(text: &str) -> Result<Spec> {
    let (mut spec, auth) = (Spec::default(), RefCell::new(Vec::new()));
    let mut documents = yaml::documents(text)?;
    documents.retain(|document| !matches!(document.value, Value::Null));
    // An empty file is usually the output of a command that failed, and with --prune it would remove everything.
    if documents.is_empty() {
        return Err(Error::invalid(
            1,
            "the file is empty; an empty configuration is written as 'version: 1'",
        ));
    }
    crate::counts::check(&documents)?;
    for document in &documents {
        let fields = Fields::of(document, &keys::SPEC)?;
        fields.optional("version", |text| match number(text) {
            Ok(VERSION) => Ok(()),
            _ => Err(format!("this version of lus reads only version {VERSION}")),
        })?;
        if let Some(node) = fields.node("discovery") {
            auth.borrow_mut().extend(chap(&Fields::of(node, &keys::DISCOVERY)?, Subject::Discovery)?);
        }
        spec.portals.extend(fields.list("portals", portal)?);
        spec.pools.extend(fields.list("pools", pool)?);
        spec.disks.extend(fields.list("disks", disk)?);
        spec.disk_groups.extend(fields.list("disk_groups", disk_group)?);
        spec.schedules.extend(fields.list("schedules", schedule)?);
        spec.targets.extend(fields.list("targets", |node| target(node, &auth))?);
    }
    spec.auth = auth.into_inner();
    spec.auth.retain(|auth| !crate::is_placeholder(&auth.subject));
    unique("this portal", spec.portals.iter().map(|it| (it.line, it.address.ip())))?;
    unique("this pool", spec.pools.iter().map(|it| (it.line, &it.name)))?;
    unique("this disk", spec.disks.iter().map(|it| (it.line, &it.name)))?;
    unique("this disk's id", spec.disks.iter().filter_map(|it| Some((it.line, it.id?))))?;
    unique("this disk's uuid", spec.disks.iter().filter_map(|it| Some((it.line, it.uuid?))))?;
    unique("this disk group", spec.disk_groups.iter().map(|it| (it.line, &it.name)))?;
    unique("this member of a disk group", spec.disk_groups.iter().flat_map(|it| it.disks.clone()))?;
    unique("this schedule", spec.schedules.iter().map(|it| (it.line, (&it.of, it.every))))?;
    unique("this target", spec.targets.iter().map(|it| (it.line, &it.name)))?;
    unique("this chap entry", spec.auth.iter().map(|it| (it.line, &it.subject)))?;
    spec.is_unframed_export = crate::frame::is_unframed_export(text, &spec.disks);
    forget_copied_images(&mut spec.disks);
    Ok(spec)
}

/// Drops an `image_id` that is left over from copying an exported entry to describe a new disk.
fn forget_copied_images(disks: &mut [Disk]) {
    let mut uses: HashMap<ImageRef, usize> = HashMap::new();
    for disk in disks.iter_mut() {
        disk.image.take_if(|it| {
            disk.id.is_none() && disk.wwn.is_none() && disk.uuid.is_none() && it.cluster.is_some()
        });
        if let Some(image) = &disk.image {
            *uses.entry(image.clone()).or_default() += 1;
        }
    }
    for disk in disks {
        disk.image.take_if(|image| uses[&*image] > 1);
    }
}

/// Fails at the first item that is equal to an earlier one.
pub(crate) fn unique<K: Hash + Eq>(what: &str, items: impl IntoIterator<Item = (Line, K)>) -> Result<()> {
    let mut lines = HashMap::new();
    items.into_iter().try_for_each(|(line, key)| match lines.insert(key, line) {
        Some(first) => Err(Error::invalid(line, format!("{what} is already listed in line {first}"))),
        None => Ok(()),
    })
}

fn daemon(text: &str) -> Parsed<lus_map::DaemonId> {
    name(text.strip_prefix("lus.").unwrap_or(text))
}

fn portal(node: &Node) -> Result<Portal> {
    let fields = Fields::of(node, &keys::PORTAL)?;
    let port = |text: &str| NonZeroU16::new(number(text)?).ok_or_else(|| "expected 1 to 65535".to_owned());
    Ok(Portal {
        line: node.line,
        address: fields.required("address", name)?,
        port: fields.optional("port", port)?,
        prefer: fields.optional("prefer", or_none(daemon))?,
        location: fields.optional("location", or_none(name))?,
    })
}

fn pool(node: &Node) -> Result<Pool> {
    let fields = Fields::of(node, &keys::POOL)?;
    Ok(Pool {
        line: node.line,
        name: fields.required("name", name)?,
        location: fields.optional("location", or_none(name))?,
    })
}

fn disk(node: &Node) -> Result<Disk> {
    let fields = Fields::of(node, &keys::DISK)?;
    let block = |text: &str| number(text).ok().or_else(|| u32::try_from(bytes(text).ok()?).ok());
    let state = fields.optional("state", |text| match text {
        "served" => Ok(Some(State::Served)),
        "released" => Ok(Some(State::Released)),
        "trashed" => Ok(None),
        _ => Err("expected served, released or trashed".to_owned()),
    })?;
    let disk = Disk {
        line: node.line,
        name: fields.required("name", name)?,
        size: fields.optional("size", bytes)?,
        read_only: fields.optional("read_only", boolean)?,
        detect_zeroes: fields.optional("detect_zeroes", boolean)?,
        limits: limits(&fields)?,
        pin: fields.optional("pin", or_none(daemon))?,
        location: fields.optional("location", or_none(name))?,
        id: fields.optional("id", |text| name(text).map(LuId))?,
        wwn: fields.optional("wwn", name)?,
        designators: designators(&fields, node.line)?,
        uuid: fields.optional("uuid", name)?,
        serial: fields.optional("serial", name)?,
        vendor: fields.optional("vendor", name)?,
        product: fields.optional("product", name)?,
        block_size: fields.optional("block_size", |text| {
            block(text).and_then(BlockSize::new).ok_or_else(|| "expected 512 or 4096".to_owned())
        })?,
        physical_block_size: fields.optional("physical_block_size", |text| {
            let why = || "expected a power of two from 512 to 65536".to_owned();
            block(text).and_then(PhysicalBlockSize::new).ok_or_else(why)
        })?,
        layout: layout(&fields)?,
        image: fields.optional("image_id", image_ref)?,
        state: match state.unwrap_or(Some(State::Served)) {
            Some(state) => state,
            None => State::Trashed { image_id: fields.required("image_id", image_ref)?.id },
        },
    };
    let needs_image = disk.layout != Layout::default() || disk.state != State::Served;
    if needs_image && !matches!(disk.name, LuName::Rbd(_)) {
        let why = format!(
            "{} is not an image, so it has no data_pool, object_size, striping, features or state",
            disk.name
        );
        return Err(Error::invalid(node.line, why));
    }
    Ok(disk)
}

fn image_ref(text: &str) -> Parsed<ImageRef> {
    let Some((id, cluster)) = text.split_once('@') else {
        return Ok(ImageRef { id: text.to_owned(), cluster: None });
    };
    let cluster: uuid::Uuid = cluster.parse().map_err(|_| "expected a Ceph cluster's fsid after the @")?;
    Ok(ImageRef { id: id.to_owned(), cluster: Some(cluster.to_string()) })
}

fn layout(fields: &Fields) -> Result<Layout> {
    let object_size = fields.optional("object_size", |text| match bytes(text)? {
        size if size.is_power_of_two() && (4 << 10..=32 << 20).contains(&size) => Ok(size),
        _ => Err("expected a power of two from 4K to 32M".to_owned()),
    })?;
    let striping = match (
        fields.optional("stripe_unit", bytes)?,
        fields.optional("stripe_count", number::<u64>)?,
    ) {
        (None, None) => None,
        (Some(unit @ 512..), Some(count @ 1..))
            if object_size.is_some_and(|size| size.is_multiple_of(unit)) =>
        {
            Some((unit, count))
        }
        _ => {
            let why = "striping needs an object_size, a stripe_unit of at least 512B that divides it, and a stripe_count";
            return Err(Error::invalid(fields.line, why));
        }
    };
    let features = fields.list("features", |item| scalar(item, "features", name))?;
    let features = fields.node("features").map(|_| features);
    Ok(Layout { data_pool: fields.optional("data_pool", name)?, object_size, striping, features })
}

fn designators(fields: &Fields, line: crate::Line) -> Result<Option<Designators>> {
    let second_wwn: Option<Wwn> = fields.optional("second_wwn", name)?;
    let parse = |text: &str| Designators::new(text, second_wwn.clone()).map_err(|error| error.to_string());
    match fields.optional("t10_id", parse)? {
        None if second_wwn.is_some() => Err(Error::invalid(line, "second_wwn needs t10_id")),
        found => Ok(found),
    }
}

fn limits(parent: &Fields) -> Result<Option<Limits>> {
    let Some(node) = parent.node("limits") else { return Ok(None) };
    if parent.is_none("limits") {
        return Ok(Some(Limits::default()));
    }
    let fields = Fields::of(node, &keys::LIMITS)?;
    let zero = || "0 would block all I/O; use none to remove the limit".to_owned();
    let iops = |text: &str| NonZeroU64::new(number(text)?).ok_or_else(zero);
    let iops = |key| fields.optional(key, or_none(iops)).map(Option::flatten);
    let bandwidth =
        |key| fields.optional(key, or_none(bytes)).map(|it| it.flatten().and_then(NonZeroU64::new));
    Ok(Some(Limits {
        iops: iops("iops")?,
        bandwidth: bandwidth("bandwidth")?,
        read_iops: iops("read_iops")?,
        write_iops: iops("write_iops")?,
        read_bandwidth: bandwidth("read_bandwidth")?,
        write_bandwidth: bandwidth("write_bandwidth")?,
        burst_s: fields
            .optional("burst", |text| number(text.strip_suffix('s').unwrap_or(text)))?
            .unwrap_or(0),
    }))
}

fn disk_group(node: &Node) -> Result<DiskGroup> {
    let fields = Fields::of(node, &keys::DISK_GROUP)?;
    let disks = fields.list("disks", |item| Ok((item.line, scalar(item, "disks", name)?)))?;
    Ok(DiskGroup { line: node.line, name: fields.required("name", name)?, disks })
}

fn schedule(node: &Node) -> Result<Schedule> {
    let fields = Fields::of(node, &keys::SCHEDULE)?;
    let of = match (fields.optional("disk", name)?, fields.optional("group", name)?) {
        (Some(disk), None) => Scheduled::Disk(disk),
        (None, Some(group)) => Scheduled::Group(group),
        _ => {
            return Err(Error::invalid(
                node.line,
                "a schedule needs either the key 'disk' or the key 'group'",
            ));
        }
    };
    let (every, keep) = (fields.required("every", name)?, fields.required("keep", number)?);
    Ok(Schedule { line: node.line, of, every, keep })
}

/// Reads a list of networks, sorted and without duplicates, as the map stores it.
fn networks(fields: &Fields, key: &str) -> Result<Option<Vec<Network>>> {
    let networks = fields.list(key, |item| scalar(item, key, name))?;
    Ok(fields.node(key).map(|_| BTreeSet::from_iter(networks).into_iter().collect()))
}

fn target(node: &Node, auth: &RefCell<Vec<Auth>>) -> Result<Target> {
    let fields = Fields::of(node, &keys::TARGET)?;
    let iqn: Iqn = fields.required("name", name)?;
    auth.borrow_mut().extend(chap(&fields, Subject::Target(iqn.clone()))?);
    let target = Target {
        line: node.line,
        open: fields.optional("open", boolean)?,
        serial: fields.optional("serial", name)?,
        model: fields.optional("model", name)?,
        copy: fields.optional("copy", boolean)?,
        allow: networks(&fields, "allow")?,
        luns: mappings(&fields)?,
        hosts: fields.list("hosts", |node| host(node, &iqn, auth))?.into_iter().flatten().collect(),
        groups: fields.list("groups", host_group)?,
        name: iqn,
    };
    unique("this host", target.hosts.iter().map(|it| (it.line, &it.name)))?;
    unique("this host group", target.groups.iter().map(|it| (it.line, &it.name)))?;
    unique("this member of a host group", target.groups.iter().flat_map(|it| it.hosts.clone()))?;
    Ok(target)
}

/// Returns `None` for an entry with `listed: false`.
fn host(node: &Node, target: &Iqn, auth: &RefCell<Vec<Auth>>) -> Result<Option<Host>> {
    let fields = Fields::of(node, &keys::HOST)?;
    let iqn: Iqn = fields.required("name", name)?;
    auth.borrow_mut().extend(chap(&fields, Subject::Host(target.clone(), iqn.clone()))?);
    if fields.optional("listed", boolean)? == Some(false) {
        return Fields::new(node, "a host with 'listed: false'", &["name", "chap", "listed"]).map(|_| None);
    }
    // These errors do not quote the value, which may be a key.
    let hint = "a spec holds no keys, so name a file with 'tls_key_file'";
    let tls = fields
        .optional("tls", |text| boolean(text).map_err(|_| format!("expected true or false; {hint}")))?;
    let tls_key_file = fields.optional("tls_key_file", |text| match tls {
        _ if text.contains("NVMeTLSkey-1:") => Err(hint.to_owned()),
        Some(false) => Err("a host with 'tls: false' has no key".to_owned()),
        _ => Ok(text.to_owned()),
    })?;
    Ok(Some(Host {
        tls: tls.or(tls_key_file.is_some().then_some(true)),
        tls_key_file,
        register_by_name: fields.optional("register_by_name", boolean)?,
        line: node.line,
        name: iqn,
        allow: networks(&fields, "allow")?,
        portals: networks(&fields, "portals")?,
        limits: limits(&fields)?,
        luns: mappings(&fields)?,
    }))
}

fn host_group(node: &Node) -> Result<HostGroup> {
    let fields = Fields::of(node, &keys::HOST_GROUP)?;
    Ok(HostGroup {
        line: node.line,
        name: fields.required("name", name)?,
        hosts: fields.list("hosts", |item| Ok((item.line, scalar(item, "hosts", name)?)))?,
        portals: networks(&fields, "portals")?,
        luns: mappings(&fields)?,
    })
}

fn mappings(parent: &Fields) -> Result<Vec<Mapping>> {
    let luns = parent.list("luns", |node| {
        let fields = Fields::of(node, &keys::LUN)?;
        Ok(Mapping {
            line: node.line,
            disk: fields.required("disk", name)?,
            lun: fields.optional("lun", |text| number::<u64>(text).and_then(|_| name(text)))?,
            read_only: fields.optional("read_only", boolean)?,
        })
    })?;
    unique("a LUN for this disk", luns.iter().map(|it| (it.line, &it.disk)))?;
    unique("this LUN number", luns.iter().filter_map(|it| Some((it.line, it.lun?))))?;
    Ok(luns)
}

fn chap(parent: &Fields, subject: Subject) -> Result<Option<Auth>> {
    let Some(node) = parent.node("chap") else { return Ok(None) };
    if parent.is_none("chap") {
        return Ok(Some(Auth {
            line: node.line,
            subject,
            chap: None,
            is_doubtful: parent.is_template_none("chap"),
        }));
    }
    let fields = Fields::of(node, &keys::CHAP)?;
    let missing =
        || Error::invalid(node.line, "chap needs 'secret: keep' or a 'secret_file'; 'chap: none' removes it");
    let chap = Chap {
        name: fields.optional("name", name)?,
        secret: secret(&fields, "secret")?.flatten().ok_or_else(missing)?,
        mutual_name: fields.optional("mutual_name", name)?,
        mutual_secret: secret(&fields, "mutual_secret")?,
    };
    Ok(Some(Auth {
        line: node.line,
        subject,
        chap: Some(chap),
        is_doubtful: fields.is_template_none("mutual_secret"),
    }))
}

/// Reads `key` or `key_file`. The error does not quote the value, which may be a secret.
fn secret(fields: &Fields, key: &str) -> Result<Option<Option<SecretSource>>> {
    let file_key = format!("{key}_file");
    let keep = |text: &str| match text {
        "keep" => Ok(SecretSource::Keep),
        _ => Err(format!("a spec holds no secrets; write 'keep', or name a file with '{file_key}'")),
    };
    match (fields.optional(key, or_none(keep))?, fields.optional(&file_key, name)?) {
        (Some(_), Some(_)) => {
            Err(Error::invalid(fields.line, format!("give either '{key}' or '{file_key}'")))
        }
        (word, file) => Ok(word.or(file.map(|path| Some(SecretSource::File(path))))),
    }
}
