//! Describes a map as a spec.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;

use lus_map::change::lu::DiskSettings;
use lus_map::size::UNITS;
use lus_map::{
    Backend, Iqn, Limits, Lu, LuId, Lun, LusMap, PRODUCT_DEFAULT, PhysicalBlockSize, Secrets, SnapshotScope,
    Subject, Target, VENDOR_DEFAULT,
};
use serde_json::{Value, json};

use crate::is_placeholder;
use crate::model::Layout;
use crate::parse::VERSION;
use crate::wwn_of;

/// The properties of a disk that are stored in its image.
#[derive(Debug, Clone)]
pub struct ImageFacts {
    /// The size in bytes.
    pub size: u64,
    /// The layout, without the striping and the features if they are the usual ones.
    pub layout: Layout,
}

/// Formats a size in the largest unit that divides it: `10G`, `1536M`.
pub fn exact_size(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() / 10).min(5) as usize;
    format!("{}{}", bytes >> (10 * power), &UNITS[power..=power])
}

/// Builds the spec of `map`. `images` describes the RBD images that could be read.
pub fn export(map: &LusMap, secrets: Option<&Secrets>, images: &HashMap<LuId, ImageFacts>) -> Value {
    let name_of = |id: &LuId| map.lu(id).map(Lu::name);
    let portals = map.floating_portals().map(|portal| {
        json!({
            "address": portal.address.to_string(),
            "port": portal.port,
            "prefer": portal.prefer.as_ref().map(daemon),
            "location": portal.location,
        })
    });
    let pools = map.meta().pool_locations.iter().map(|(name, at)| json!({"name": name, "location": at}));
    let disks: BTreeMap<_, _> = map.lus().map(|lu| (lu.name(), disk(map, lu, images.get(&lu.id)))).collect();
    let disk_groups = map.disk_groups().map(|group| {
        json!({"name": group.name, "disks": group.members.iter().filter_map(name_of).collect::<BTreeSet<_>>()})
    });
    let mut schedules: Vec<_> = map
        .schedules()
        .map(|schedule| match &schedule.scope {
            SnapshotScope::Group(name) => (None, Some(name), schedule.every, schedule.keep),
            SnapshotScope::Lu(id) => (name_of(id), None, schedule.every, schedule.keep),
        })
        .collect();
    schedules.sort();
    let schedules = schedules.iter().map(
        |(disk, group, every, keep)| json!({"disk": disk, "group": group, "every": every, "keep": keep}),
    );
    let mut with_secret: HashMap<&Iqn, Vec<&Iqn>> = HashMap::new();
    for (subject, _) in secrets.into_iter().flat_map(Secrets::iter) {
        if let Subject::Host(target, host) = subject
            && !is_placeholder(subject)
        {
            with_secret.entry(target).or_default().push(host);
        }
    }
    let targets =
        map.targets().map(|it| target(map, it, secrets, with_secret.remove(&it.iqn).unwrap_or_default()));
    let mut spec = json!({
        "version": VERSION,
        "discovery": {"chap": chap(secrets, &Subject::Discovery)},
        "portals": portals.collect::<Value>(),
        "pools": pools.collect::<Value>(),
        "disks": disks.into_values().collect::<Value>(),
        "disk_groups": disk_groups.collect::<Value>(),
        "schedules": schedules.collect::<Value>(),
        "targets": targets.collect::<Value>(),
    });
    drop_empty(&mut spec);
    spec
}

/// Removes the keys that have no value, are false or hold an empty collection. `open: false` stays, so that applying
/// an export closes a target that was opened since. Returns whether `value` is left.
fn drop_empty(value: &mut Value) -> bool {
    match value {
        Value::Object(entries) => {
            entries.retain(|key, value| drop_empty(value) || key == "listed" || key == "open");
            !entries.is_empty()
        }
        Value::Array(items) => {
            items.retain_mut(drop_empty);
            !items.is_empty()
        }
        other => !matches!(other, Value::Null | Value::Bool(false)),
    }
}

/// Names a daemon with its prefix, so that a daemon called `none` can be told from no daemon.
fn daemon(id: &lus_map::DaemonId) -> String {
    format!("lus.{id}")
}

fn disk(map: &LusMap, lu: &Lu, image: Option<&ImageFacts>) -> Value {
    let state = if lu.trashed.is_some() { Some("trashed") } else { lu.released.then_some("released") };
    let image_id = match &lu.backend {
        // Version 0.3 reads the id of a trashed image, and knows only the bare form.
        Backend::Rbd { image_id, .. } if lu.trashed.is_some() => Some(image_id.clone()),
        Backend::Rbd { image_id, .. } => Some(format!("{image_id}@{}", map.fsid())),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    };
    let Layout { data_pool, object_size, striping, features } =
        image.map(|it| it.layout.clone()).unwrap_or_default();
    // Schedules have their own section.
    let DiskSettings { read_only, limits: qos, detect_zeroes, schedules: _, location, pin } =
        DiskSettings::of(map, lu);
    json!({
        "name": lu.name(),
        "size": lu.backend.size_bytes().or(image.map(|it| it.size)).map(exact_size),
        "read_only": read_only,
        "detect_zeroes": detect_zeroes,
        "limits": limits(qos),
        "pin": pin.as_ref().map(daemon),
        "location": location,
        "id": lu.id,
        "wwn": wwn_of(&lu.id, lu.wwn.as_ref()),
        "t10_id": lu.designators.as_ref().map(|it| it.t10_id()),
        "second_wwn": lu.designators.as_ref().and_then(|it| it.second_wwn()),
        "uuid": lu.uuid,
        "serial": Some(&lu.serial).filter(|serial| **serial != lu.id.0.simple().to_string()),
        "vendor": Some(&lu.vendor).filter(|vendor| *vendor != VENDOR_DEFAULT),
        "product": Some(&lu.product).filter(|product| *product != PRODUCT_DEFAULT),
        "block_size": lu.block_size,
        "physical_block_size": Some(lu.physical_block_size).filter(|size| *size != PhysicalBlockSize::default()),
        "data_pool": data_pool,
        "object_size": object_size.map(exact_size),
        "stripe_unit": striping.map(|(unit, _)| exact_size(unit)),
        "stripe_count": striping.map(|(_, count)| count),
        "features": features,
        "state": state,
        "image_id": image_id,
    })
}

fn limits(limits: Limits) -> Value {
    let size = |bytes: Option<NonZeroU64>| bytes.map(|bytes| exact_size(bytes.get()));
    json!({
        "iops": limits.iops,
        "bandwidth": size(limits.bandwidth),
        "read_iops": limits.read_iops,
        "write_iops": limits.write_iops,
        "read_bandwidth": size(limits.read_bandwidth),
        "write_bandwidth": size(limits.write_bandwidth),
        "burst": Some(limits.burst_s).filter(|burst| *burst > 0),
    })
}

fn chap(secrets: Option<&Secrets>, subject: &Subject) -> Option<Value> {
    let chap = secrets?.chap(subject).filter(|_| !is_placeholder(subject))?;
    let mutual = chap.target.as_ref();
    Some(json!({
        "name": chap.initiator.name(),
        "secret": "keep",
        "mutual_name": mutual.map(|own| own.name()),
        "mutual_secret": mutual.map(|_| "keep"),
    }))
}

fn target(map: &LusMap, target: &Target, secrets: Option<&Secrets>, with_secret: Vec<&Iqn>) -> Value {
    let iqn = &target.iqn;
    let lun = |lun: Lun, lu: &LuId, read_only: bool| {
        map.lu(lu).map(|lu| json!({"lun": lun, "disk": lu.name(), "read_only": read_only}))
    };
    let mut luns: HashMap<Option<&Iqn>, Vec<Value>> = HashMap::new();
    for mapping in map.luns(iqn).filter(|mapping| mapping.group.is_none()) {
        luns.entry(mapping.host.as_ref()).or_default().extend(lun(
            mapping.lun,
            &mapping.lu,
            mapping.read_only,
        ));
    }
    let chap_of = |host: &Iqn| chap(secrets, &Subject::Host(iqn.clone(), host.clone()));
    let hosts = map.hosts(iqn).map(|host| {
        json!({
            "name": host.initiator,
            "allow": host.allow,
            "tls": host.tls.then_some(true),
            "register_by_name": host.register_by_name.then_some(true),
            "portals": host.portals,
            "limits": limits(host.limits),
            "chap": chap_of(&host.initiator),
            "luns": luns.get(&Some(&host.initiator)),
        })
    });
    let unlisted = with_secret.into_iter().filter(|host| map.host(iqn, host).is_none());
    let unlisted = unlisted.map(|host| json!({"name": host, "listed": false, "chap": chap_of(host)}));
    let groups = map.groups(iqn).map(|group| {
        json!({
            "name": group.name,
            "hosts": map.members(iqn, &group.name).map(|host| &host.initiator).collect::<Vec<_>>(),
            "portals": group.portals,
            "luns": group.luns.iter().filter_map(|it| lun(it.lun, &it.lu, it.read_only)).collect::<Value>(),
        })
    });
    json!({
        "name": iqn,
        "open": target.open,
        "serial": target.identity.as_ref().map(|it| it.serial()),
        "model": target.identity.as_ref().map(|it| it.model()),
        "copy": target.copy,
        "allow": target.allow,
        "chap": chap(secrets, &Subject::Target(iqn.clone())),
        "luns": luns.get(&None),
        "hosts": hosts.chain(unlisted).collect::<Value>(),
        "groups": groups.collect::<Value>(),
    })
}
