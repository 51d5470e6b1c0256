//! The table of the spec's keys. The parser accepts no other key, and the JSON Schema is generated from the table.

use self::Kind::{Boolean, List, Nested, Number, OrNone, Size, Text, Word};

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
    Text,
    Boolean,
    Number,
    /// A number with a unit.
    Size,
    Word(&'static [&'static str]),
    Nested(&'static Object),
    /// A list, or a single item.
    List(&'static Kind),
    /// The value, or the word `none`.
    OrNone(&'static Kind),
}

type Key = (&'static str, Kind, &'static str);

const ALLOW: Key = ("allow", List(&Text), "The source networks that may log in; [] admits all");
const PORTALS: Key = ("portals", List(&Text), "The networks whose portals may be used; [] allows all");
const LUNS: Key = ("luns", List(&Nested(&LUN)), "The mapped disks");
const AUTH: Key = ("chap", OrNone(&Nested(&CHAP)), "The CHAP secret or DH-HMAC-CHAP key; none removes it");
const QOS: Key = ("limits", OrNone(&Nested(&LIMITS)), "The QoS limits");
const LOCATION: Key = ("location", Text, "The preferred location, such as datacenter=east, or none");

pub(crate) const SPEC: Object = Object {
    what: "a spec",
    has_short_form: false,
    keys: &[
        ("version", Number, "The version of the format: 1"),
        ("discovery", Nested(&DISCOVERY), "The settings of iSCSI discovery"),
        ("portals", List(&Nested(&PORTAL)), "The floating portals"),
        ("pools", List(&Nested(&POOL)), "The pools that have a preferred location"),
        ("disks", List(&Nested(&DISK)), "The logical units"),
        ("disk_groups", List(&Nested(&DISK_GROUP)), "The disks that are snapshotted together"),
        ("schedules", List(&Nested(&SCHEDULE)), "The snapshot schedules"),
        ("targets", List(&Nested(&TARGET)), "The iSCSI targets and NVMe subsystems"),
    ],
};

pub(crate) const DISCOVERY: Object = Object { what: "discovery", has_short_form: false, keys: &[AUTH] };

pub(crate) const PORTAL: Object = Object {
    what: "a portal",
    has_short_form: true,
    keys: &[
        ("address", Text, "ADDRESS/PREFIX"),
        ("port", Number, "The TCP port"),
        ("prefer", Text, "The preferred daemon, or none"),
        LOCATION,
    ],
};

pub(crate) const POOL: Object =
    Object { what: "a pool", has_short_form: true, keys: &[("name", Text, "The pool's name"), LOCATION] };

pub(crate) const DISK: Object = Object {
    what: "a disk",
    has_short_form: true,
    keys: &[
        ("name", Text, "POOL/IMAGE, POOL/NAMESPACE/IMAGE, ram:NAME or null:NAME"),
        ("size", Size, "A missing image is created with this size, and a smaller one grows"),
        ("read_only", Boolean, "Whether the disk rejects writes"),
        ("detect_zeroes", Boolean, "Whether written zeroes leave a range unallocated"),
        QOS,
        ("pin", Text, "The preferred daemon, or none"),
        LOCATION,
        ("id", Text, "The disk's UUID; omit it for a new disk"),
        ("wwn", Text, "The world wide name"),
        ("t10_id", Text, "The T10 designator of a disk from tgt"),
        ("second_wwn", Text, "The second NAA designator of a disk from tgt"),
        ("uuid", Text, "The UUID as an NVMe namespace"),
        ("serial", Text, "The serial number"),
        ("vendor", Text, "The vendor identification"),
        ("product", Text, "The product identification"),
        ("block_size", Text, "512 or 4096"),
        ("physical_block_size", Text, "A power of two from 512 to 65536"),
        ("data_pool", Text, "The data pool of a new image"),
        ("object_size", Size, "The object size of a new image"),
        ("stripe_unit", Size, "The stripe unit of a new image"),
        ("stripe_count", Number, "The stripe count of a new image"),
        ("features", List(&Text), "The RBD features of a new image"),
        ("state", Word(&["served", "released", "trashed"]), "The state in which the disk is added"),
        ("image_id", Text, "The image that has the identity, as ID@FSID or ID"),
    ],
};

pub(crate) const LIMITS: Object = Object {
    what: "limits",
    has_short_form: false,
    keys: &[
        ("iops", OrNone(&Number), "Commands per second"),
        ("bandwidth", OrNone(&Size), "Bytes per second"),
        ("read_iops", OrNone(&Number), "Reads per second"),
        ("write_iops", OrNone(&Number), "Writes per second"),
        ("read_bandwidth", OrNone(&Size), "Bytes read per second"),
        ("write_bandwidth", OrNone(&Size), "Bytes written per second"),
        ("burst", Text, "The seconds of unused quota that can be saved up"),
    ],
};

pub(crate) const DISK_GROUP: Object = Object {
    what: "a disk group",
    has_short_form: true,
    keys: &[("name", Text, "The group's name"), ("disks", List(&Text), "The members")],
};

pub(crate) const SCHEDULE: Object = Object {
    what: "a schedule",
    has_short_form: false,
    keys: &[
        ("disk", Text, "The disk to snapshot"),
        ("group", Text, "The disk group to snapshot"),
        ("every", Text, "The interval, such as 1h"),
        ("keep", Number, "The number of snapshots to keep"),
    ],
};

pub(crate) const TARGET: Object = Object {
    what: "a target",
    has_short_form: true,
    keys: &[
        ("name", Text, "The iSCSI name or NQN"),
        ("open", Boolean, "Whether any initiator may log in"),
        ALLOW,
        AUTH,
        LUNS,
        ("hosts", List(&Nested(&HOST)), "The hosts that may log in"),
        ("groups", List(&Nested(&HOST_GROUP)), "The hosts that share LUNs"),
        ("serial", Text, "The serial number of an NVMe subsystem"),
        ("model", Text, "The model of an NVMe subsystem"),
        ("copy", Boolean, "Whether an NVMe subsystem offers the Copy command"),
    ],
};

pub(crate) const HOST: Object = Object {
    what: "a host",
    has_short_form: true,
    keys: &[
        ("name", Text, "The initiator's iSCSI name or NQN"),
        ALLOW,
        PORTALS,
        QOS,
        AUTH,
        LUNS,
        ("listed", Boolean, "false: the entry only holds chap, for an initiator of an open target"),
        ("tls", Boolean, "Whether the NVMe host must use TLS"),
        ("tls_key_file", Text, "A file with the host's newest TLS key, relative to the spec"),
    ],
};

pub(crate) const HOST_GROUP: Object = Object {
    what: "a host group",
    has_short_form: true,
    keys: &[
        ("name", Text, "The group's name"),
        ("hosts", List(&Text), "The members, which must be hosts of the target"),
        PORTALS,
        LUNS,
    ],
};

pub(crate) const LUN: Object = Object {
    what: "a LUN",
    has_short_form: true,
    keys: &[
        ("disk", Text, "The disk's name"),
        ("lun", Number, "0 to 16383"),
        ("read_only", Boolean, "Whether the mapping rejects writes"),
    ],
};

pub(crate) const CHAP: Object = Object {
    what: "chap",
    has_short_form: false,
    keys: &[
        ("name", Text, "The CHAP name"),
        ("secret", Word(&["keep"]), "Keeps the stored secret"),
        ("secret_file", Text, "A file with the secret, relative to the spec"),
        ("mutual_name", Text, "The target's CHAP name"),
        ("mutual_secret", OrNone(&Word(&["keep"])), "Keeps or removes the target's secret"),
        ("mutual_secret_file", Text, "A file with the target's secret"),
    ],
};
