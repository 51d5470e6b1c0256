//! The table of the spec's keys. The parser accepts no other key, and the JSON Schema is generated from the table.

use lus_map::limits::{BANDWIDTH_MIN, BURST_MAX_S, IOPS_MIN};
use lus_map::{
    KEEP_MAX, LUN_MAX, PRODUCT_BYTES_MAX, SERIAL_BYTES_MAX, T10_ID_BYTES_MAX, VENDOR_BYTES_MAX, nvme,
};

use self::Kind::{List, Nested, OrNone, Set, Word};
use self::Scalar::{
    BlockSize, Boolean, ChapName, Daemon, DiskName, GroupName, ImageId, ImageName, Interval, Iqn, Location,
    Network, Number, ObjectSize, PhysicalBlockSize, PortalAddress, Printable, Seconds, Size, Text, Uuid, Wwn,
};
use crate::parse::VERSION;

/// A YAML mapping of the spec.
pub(crate) struct Object {
    /// The name in messages.
    pub(crate) what: &'static str,
    /// Whether the first key is required, and its value alone can stand for the mapping.
    pub(crate) has_short_form: bool,
    /// Each key with its type and description.
    pub(crate) keys: &'static [(&'static str, Kind, &'static str)],
}

/// The type of a value.
pub(crate) enum Kind {
    Scalar(Scalar),
    Word(&'static [&'static str]),
    Nested(&'static Object),
    /// A list, or a single item.
    List(&'static Kind),
    /// Like a list, without repetitions.
    Set(&'static Kind),
    /// The value, or the word `none`.
    OrNone(&'static Kind),
}

/// The syntax of a single value.
#[derive(Clone, Copy)]
pub(crate) enum Scalar {
    Text,
    /// ASCII text of at most this length.
    Printable(usize),
    Boolean,
    /// A whole number with its minimum and maximum.
    Number(u64, Option<u64>),
    /// A number up to this maximum, which may end with `s`.
    Seconds(u64),
    /// A number with a unit, of at least this many bytes.
    Size(u64),
    ObjectSize,
    BlockSize,
    PhysicalBlockSize,
    Interval,
    Iqn,
    DiskName,
    /// The name of a disk that has an image.
    ImageName,
    GroupName,
    Daemon,
    Location,
    Network,
    PortalAddress,
    Uuid,
    ImageId,
    Wwn,
    ChapName,
}

const fn one(scalar: Scalar) -> Kind {
    Kind::Scalar(scalar)
}

const IOPS: Kind = OrNone(&one(Number(IOPS_MIN, None)));
const BANDWIDTH: Kind = OrNone(&one(Size(BANDWIDTH_MIN)));
const FEATURES: &[&str] =
    &["layering", "exclusive-lock", "object-map", "fast-diff", "deep-flatten", "journaling"];

type Key = (&'static str, Kind, &'static str);

const ALLOW: Key = ("allow", List(&one(Network)), "The source networks that may log in; [] admits all");
const PORTALS: Key =
    ("portals", List(&one(Network)), "The networks whose portals may be used; [] allows all");
const LUNS: Key = ("luns", Set(&Nested(&LUN)), "The mapped disks");
const AUTH: Key = ("chap", OrNone(&Nested(&CHAP)), "The CHAP secret or DH-HMAC-CHAP key; none removes it");
const QOS: Key = ("limits", OrNone(&Nested(&LIMITS)), "The QoS limits");
const LOCATION: Key =
    ("location", OrNone(&one(Location)), "The preferred location, such as datacenter=east, or none");

pub(crate) const SPEC: Object = Object {
    what: "a spec",
    has_short_form: false,
    keys: &[
        ("version", one(Number(VERSION, Some(VERSION))), "The version of the format: 1"),
        ("discovery", Nested(&DISCOVERY), "The settings of iSCSI discovery"),
        ("portals", Set(&Nested(&PORTAL)), "The floating portals"),
        ("pools", Set(&Nested(&POOL)), "The pools that have a preferred location"),
        ("disks", Set(&Nested(&DISK)), "The logical units"),
        ("disk_groups", Set(&Nested(&DISK_GROUP)), "The disks that are snapshotted together"),
        ("schedules", Set(&Nested(&SCHEDULE)), "The snapshot schedules"),
        ("targets", Set(&Nested(&TARGET)), "The iSCSI targets and NVMe subsystems"),
    ],
};

pub(crate) const DISCOVERY: Object = Object { what: "discovery", has_short_form: false, keys: &[AUTH] };

pub(crate) const PORTAL: Object = Object {
    what: "a portal",
    has_short_form: true,
    keys: &[
        ("address", one(PortalAddress), "ADDRESS/PREFIX"),
        ("port", one(Number(1, Some(u16::MAX as u64))), "The TCP port"),
        ("prefer", OrNone(&one(Daemon)), "The preferred daemon, or none"),
        LOCATION,
    ],
};

pub(crate) const POOL: Object = Object {
    what: "a pool",
    has_short_form: true,
    keys: &[("name", one(Text), "The pool's name"), LOCATION],
};

pub(crate) const DISK: Object = Object {
    what: "a disk",
    has_short_form: true,
    keys: &[
        ("name", one(DiskName), "POOL/IMAGE, POOL/NAMESPACE/IMAGE, ram:NAME or null:NAME"),
        ("size", one(Size(1)), "A missing image is created with this size, and a smaller one grows"),
        ("read_only", one(Boolean), "Whether the disk rejects writes"),
        ("detect_zeroes", one(Boolean), "Whether written zeroes leave a range unallocated"),
        QOS,
        ("pin", OrNone(&one(Daemon)), "The preferred daemon, or none"),
        LOCATION,
        ("id", one(Uuid), "The disk's UUID; omit it for a new disk"),
        ("wwn", one(Wwn), "The world wide name"),
        ("t10_id", one(Printable(T10_ID_BYTES_MAX)), "The T10 designator of a disk from tgt"),
        ("second_wwn", one(Wwn), "The second NAA designator of a disk from tgt"),
        ("uuid", one(Uuid), "The UUID as an NVMe namespace"),
        ("serial", one(Printable(SERIAL_BYTES_MAX)), "The serial number"),
        ("vendor", one(Printable(VENDOR_BYTES_MAX)), "The vendor identification"),
        ("product", one(Printable(PRODUCT_BYTES_MAX)), "The product identification"),
        ("block_size", one(BlockSize), "512 or 4096"),
        ("physical_block_size", one(PhysicalBlockSize), "A power of two from 512 to 65536"),
        ("data_pool", one(Text), "The data pool of a new image"),
        ("object_size", one(ObjectSize), "The object size of a new image"),
        ("stripe_unit", one(Size(512)), "The stripe unit of a new image"),
        ("stripe_count", one(Number(1, None)), "The stripe count of a new image"),
        ("features", List(&Word(FEATURES)), "The RBD features of a new image"),
        ("state", Word(&["served", "released", "trashed"]), "The state in which the disk is added"),
        ("image_id", one(ImageId), "The image that has the identity, as ID@FSID or ID"),
    ],
};

pub(crate) const LIMITS: Object = Object {
    what: "limits",
    has_short_form: false,
    keys: &[
        ("iops", IOPS, "Commands per second"),
        ("bandwidth", BANDWIDTH, "Bytes per second"),
        ("read_iops", IOPS, "Reads per second"),
        ("write_iops", IOPS, "Writes per second"),
        ("read_bandwidth", BANDWIDTH, "Bytes read per second"),
        ("write_bandwidth", BANDWIDTH, "Bytes written per second"),
        ("burst", one(Seconds(BURST_MAX_S as u64)), "The seconds of unused quota that can be saved up"),
    ],
};

pub(crate) const DISK_GROUP: Object = Object {
    what: "a disk group",
    has_short_form: true,
    keys: &[("name", one(GroupName), "The group's name"), ("disks", Set(&one(ImageName)), "The members")],
};

pub(crate) const SCHEDULE: Object = Object {
    what: "a schedule",
    has_short_form: false,
    keys: &[
        ("disk", one(ImageName), "The disk to snapshot"),
        ("group", one(GroupName), "The disk group to snapshot"),
        ("every", one(Interval), "The interval, such as 1h"),
        ("keep", one(Number(1, Some(KEEP_MAX as u64))), "The number of snapshots to keep"),
    ],
};

pub(crate) const TARGET: Object = Object {
    what: "a target",
    has_short_form: true,
    keys: &[
        ("name", one(Iqn), "The iSCSI name or NQN"),
        ("open", one(Boolean), "Whether any initiator may log in"),
        ALLOW,
        AUTH,
        LUNS,
        ("hosts", Set(&Nested(&HOST)), "The hosts that may log in"),
        ("groups", Set(&Nested(&HOST_GROUP)), "The hosts that share LUNs"),
        ("serial", one(Printable(nvme::SERIAL_BYTES_MAX)), "The serial number of an NVMe subsystem"),
        ("model", one(Printable(nvme::MODEL_BYTES_MAX)), "The model of an NVMe subsystem"),
        ("copy", one(Boolean), "Whether an NVMe subsystem offers the Copy command"),
    ],
};

pub(crate) const HOST: Object = Object {
    what: "a host",
    has_short_form: true,
    keys: &[
        ("name", one(Iqn), "The initiator's iSCSI name or NQN"),
        ALLOW,
        PORTALS,
        QOS,
        AUTH,
        LUNS,
        ("listed", one(Boolean), "false: the entry only holds chap, for an initiator of an open target"),
        (
            "register_by_name",
            one(Boolean),
            "Whether the iSCSI host's registrations belong to its name, whatever the ISID",
        ),
        ("tls", one(Boolean), "Whether the NVMe host must use TLS"),
        ("tls_key_file", one(Text), "A file with the host's newest TLS key, relative to the spec"),
    ],
};

pub(crate) const HOST_GROUP: Object = Object {
    what: "a host group",
    has_short_form: true,
    keys: &[
        ("name", one(GroupName), "The group's name"),
        ("hosts", Set(&one(Iqn)), "The members, which must be hosts of the target"),
        PORTALS,
        LUNS,
    ],
};

pub(crate) const LUN: Object = Object {
    what: "a LUN",
    has_short_form: true,
    keys: &[
        ("disk", one(DiskName), "The disk's name"),
        ("lun", one(Number(0, Some(LUN_MAX as u64))), "0 to 16383"),
        ("read_only", one(Boolean), "Whether the mapping rejects writes"),
    ],
};

pub(crate) const CHAP: Object = Object {
    what: "chap",
    has_short_form: false,
    keys: &[
        ("name", one(ChapName), "The CHAP name"),
        ("secret", Word(&["keep"]), "Keeps the stored secret"),
        ("secret_file", one(Text), "A file with the secret, relative to the spec"),
        ("mutual_name", one(ChapName), "The target's CHAP name"),
        ("mutual_secret", OrNone(&Word(&["keep"])), "Keeps or removes the target's secret"),
        ("mutual_secret_file", one(Text), "A file with the target's secret"),
    ],
};
