//! Parses the omap of ceph-nvmeof's state object. Each value is the gRPC request that made the entry, as JSON.
//!
//! Names are taken from the values, because an NQN may contain the keys' separator.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::config::import::fields::{Format, Ignored};
use crate::config::import::json;

/// Maximum size of a value. A host with three encrypted keys has about 2 KiB.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// Key prefixes of entries that only coordinate the gateways.
const TRANSIENT: [&str; 5] =
    ["omap_version", "lbgroup_", "ns-refresh-size_", "connected-del-host_", "update-trigger"];

/// The fields of all versions, by the prefix of the entry's key. Those that are not read only steered the request, or placed
/// it on a gateway.
const FORMAT: &Format = &[
    (
        "/subsystem",
        "subsystem_nqn serial_number model_name dhchap_key key_encrypted network_mask use_group_config_network_masks \
         secure_listeners no_group_append enable_ha ana_reporting",
    ),
    (
        "/namespace",
        "subsystem_nqn rbd_pool_name rados_namespace_name rbd_image_name nsid uuid block_size read_only no_auto_visible \
         encryption_entries encryption_algorithm location trash_image disable_auto_resize anagrpid create_image size \
         rbd_data_pool_name force",
    ),
    (
        "/host",
        "subsystem_nqn host_nqn psk psk_encrypted dhchap_key key_encrypted dhchap_ctrlr_key ctrlr_key_encrypted",
    ),
    (
        "/listener",
        "nqn traddr trsvcid secure adrfam host_name gateway_name auto_ha_state verify_host_name force",
    ),
    ("/ns-host", "subsystem_nqn nsid host_nqn force"),
    (
        "/qos",
        "subsystem_nqn nsid rw_ios_per_second rw_mbytes_per_second r_mbytes_per_second w_mbytes_per_second uuid OBSOLETE_uuid force",
    ),
];

/// The entries of each kind, by subsystem.
#[derive(Default)]
pub(super) struct State {
    pub(super) subsystems: BTreeMap<String, Entries>,
    /// The keys of other kinds.
    pub(super) unknown: Vec<String>,
    pub(super) ignored: Ignored,
}

/// The entries that name one subsystem.
#[derive(Default)]
pub(super) struct Entries {
    pub(super) subsystem: Option<Subsystem>,
    pub(super) namespaces: Vec<Namespace>,
    pub(super) hosts: Vec<Host>,
    /// The hosts that may see a masked namespace, by namespace id.
    pub(super) masks: BTreeMap<u64, Vec<String>>,
    pub(super) limits: BTreeMap<u64, Qos>,
    pub(super) listeners: Vec<Listener>,
}

#[derive(Deserialize)]
struct Parent {
    #[serde(alias = "nqn")]
    subsystem_nqn: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Subsystem {
    pub(super) serial_number: String,
    pub(super) model_name: String,
    /// The controller's key, for hosts that have none for it.
    pub(super) dhchap_key: String,
    pub(super) key_encrypted: bool,
    /// The networks in which the gateways listen without a listener entry.
    pub(super) network_mask: serde_json::Value,
    /// Whether the networks come from the gateways' configuration instead.
    pub(super) use_group_config_network_masks: bool,
    pub(super) secure_listeners: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Namespace {
    pub(super) rbd_pool_name: String,
    pub(super) rados_namespace_name: String,
    pub(super) rbd_image_name: String,
    pub(super) nsid: u64,
    pub(super) uuid: String,
    pub(super) block_size: u32,
    pub(super) read_only: bool,
    pub(super) no_auto_visible: bool,
    pub(super) encryption_entries: Vec<IgnoredAny>,
    pub(super) location: String,
    pub(super) trash_image: bool,
    pub(super) disable_auto_resize: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Host {
    pub(super) host_nqn: String,
    pub(super) psk: String,
    pub(super) psk_encrypted: bool,
    pub(super) dhchap_key: String,
    pub(super) key_encrypted: bool,
    pub(super) dhchap_ctrlr_key: String,
    pub(super) ctrlr_key_encrypted: bool,
}

#[derive(Deserialize)]
struct Mask {
    nsid: u64,
    host_nqn: String,
}

/// Limits, where 0 means none. Protobuf writes 64-bit numbers as strings.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Qos {
    nsid: u64,
    #[serde(deserialize_with = "json::number")]
    pub(super) rw_ios_per_second: u64,
    #[serde(deserialize_with = "json::number")]
    pub(super) rw_mbytes_per_second: u64,
    #[serde(deserialize_with = "json::number")]
    pub(super) r_mbytes_per_second: u64,
    #[serde(deserialize_with = "json::number")]
    pub(super) w_mbytes_per_second: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Listener {
    pub(super) traddr: String,
    #[serde(deserialize_with = "json::number")]
    pub(super) trsvcid: u64,
    pub(super) secure: bool,
}

impl State {
    /// Adds one omap entry.
    ///
    /// # Errors
    /// The value is damaged. Skipping such an entry could drop a host's key.
    pub(super) fn add(&mut self, key: &str, value: &[u8]) -> Result<(), String> {
        let is = |prefix: &str| key.starts_with(prefix);
        if is("subsystem_") {
            self.parent(value)?.subsystem = Some(parse(value)?);
        } else if is("namespace_") {
            self.parent(value)?.namespaces.push(parse(value)?);
        } else if is("host_") {
            self.parent(value)?.hosts.push(parse(value)?);
        } else if is("listener_") {
            self.parent(value)?.listeners.push(parse(value)?);
        } else if is("ns-host_") || is("ns_host_") {
            let mask: Mask = parse(value)?;
            self.parent(value)?.masks.entry(mask.nsid).or_default().push(mask.host_nqn);
        } else if is("qos_") {
            let qos: Qos = parse(value)?;
            self.parent(value)?.limits.insert(qos.nsid, qos);
        } else if !TRANSIENT.into_iter().any(is) {
            self.unknown.push(key.to_owned());
        }
        let kind = if is("ns_host_") { "ns-host" } else { key.split('_').next().unwrap_or_default() };
        self.ignored.scan(FORMAT, &format!("/{kind}"), value);
        Ok(())
    }

    fn parent(&mut self, value: &[u8]) -> Result<&mut Entries, String> {
        Ok(self.subsystems.entry(parse::<Parent>(value)?.subsystem_nqn).or_default())
    }
}

fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, String> {
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!("the value is longer than {VALUE_BYTES_MAX} bytes"));
    }
    serde_json::from_slice(value).map_err(|error| error.to_string())
}
