//! Takes the settings of native connections from librados, so that both use the same identity and the same protection.

use std::io::ErrorKind;
use std::net::SocketAddr;

use lusd_ceph::Cluster;
use lusd_native::{Settings, SettingsSource};
use lusd_rados::address::{AddressType, EntityAddress};
use lusd_rados::cephx::{Key, Method, keyring};
use lusd_rados::msgr::Mode;
use serde_json::Value;

/// The settings of a connected librados client.
pub struct LibradosSettings(pub Cluster);

impl LibradosSettings {
    fn option(&self, name: &str) -> Result<String, String> {
        self.0.conf_get(name).map_err(|error| error.to_string())
    }

    /// Returns the entries of a list option that `known` contains, in the option's order.
    fn choices<T: Copy>(&self, name: &str, known: &[(&str, T)]) -> Result<Vec<T>, String> {
        let value = self.option(name)?;
        let chosen = choices(&value, known);
        if chosen.is_empty() {
            Err(format!("native reads do not support {name} = {value}"))
        } else {
            Ok(chosen)
        }
    }
}

impl SettingsSource for LibradosSettings {
    fn settings(&self) -> Result<Settings, String> {
        let modes = [("crc", Mode::Crc), ("secure", Mode::Secure)];
        let methods = [("cephx", Method::Cephx), ("none", Method::None)];
        // The deprecated option takes precedence in librados. Newer releases lack it.
        let is_overridden = self.option("auth_supported").is_ok_and(|value| !value.is_empty());
        let fsid = u128::from_str_radix(&self.0.fsid().replace('-', ""), 16);
        Ok(Settings {
            name: self.0.name().to_owned(),
            fsid: fsid.map_err(|_| "librados reports an invalid fsid")?.to_be_bytes(),
            methods: self
                .choices(if is_overridden { "auth_supported" } else { "auth_client_required" }, &methods)?,
            monitor_modes: self.choices("ms_mon_client_mode", &modes)?,
            osd_modes: self.choices("ms_client_mode", &modes)?,
        })
    }

    async fn key(&self) -> Result<Key, String> {
        let key = self.option("key")?;
        if !key.is_empty() {
            return Key::from_base64(&key).map_err(|error| format!("the option key: {error}"));
        }
        let path = self.option("keyfile")?;
        if !path.is_empty() {
            let text = tokio::fs::read_to_string(&path).await.map_err(|error| format!("{path}: {error}"))?;
            return Key::from_base64(text.trim()).map_err(|error| format!("{path}: {error}"));
        }
        // librados uses the first file of the search path that it can open.
        let search_path = self.option("keyring")?;
        for path in entries(&search_path) {
            match tokio::fs::read(path).await {
                Ok(text) => {
                    let found = keyring::find(&String::from_utf8_lossy(&text), self.0.name());
                    let found = found.map_err(|error| format!("{path}: {error}"))?;
                    return found.ok_or_else(|| format!("{path} has no key for {}", self.0.name()));
                }
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::NotADirectory
                    ) => {}
                Err(error) => return Err(format!("{path}: {error}")),
            }
        }
        Err(format!("cannot open any keyring of {search_path}"))
    }

    async fn has_clock_skew(&self) -> Result<bool, String> {
        let health = self.0.mon_command(r#"{"prefix":"health","format":"json"}"#).await;
        let (json, _) = health.map_err(|error| error.to_string())?;
        let health: Value = serde_json::from_slice(&json).map_err(|error| error.to_string())?;
        Ok(health["checks"].get("MON_CLOCK_SKEW").is_some())
    }

    async fn monitors(&self) -> Result<Vec<EntityAddress>, String> {
        let dump = self.0.mon_command(r#"{"prefix":"mon dump","format":"json"}"#).await;
        let (json, _) = dump.map_err(|error| format!("cannot list the monitors: {error}"))?;
        let dump =
            serde_json::from_slice(&json).map_err(|error| format!("cannot list the monitors: {error}"))?;
        Ok(msgr2_addresses(&dump))
    }
}

/// Splits a list option at the separators that Ceph accepts.
fn entries(value: &str) -> impl Iterator<Item = &str> {
    value.split([';', ',', '=', ' ', '\t']).filter(|entry| !entry.is_empty())
}

fn choices<T: Copy>(value: &str, known: &[(&str, T)]) -> Vec<T> {
    entries(value).filter_map(|entry| Some(known.iter().find(|(name, _)| *name == entry)?.1)).collect()
}

/// Returns the msgr2 addresses in the output of `ceph mon dump`.
fn msgr2_addresses(dump: &Value) -> Vec<EntityAddress> {
    let monitors = dump["mons"].as_array().into_iter().flatten();
    let addresses = monitors.filter_map(|monitor| monitor["public_addrs"]["addrvec"].as_array()).flatten();
    let parse = |address: &Value| {
        let socket: SocketAddr = address["addr"].as_str()?.parse().ok()?;
        let nonce = u32::try_from(address["nonce"].as_u64()?).ok()?;
        Some(EntityAddress { kind: AddressType::MSGR2, nonce, socket: Some(socket) })
    };
    addresses.filter(|address| address["type"] == "v2").filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn connection_mode_option_is_parsed_in_order_and_unknown_modes_are_ignored() {
        let of = |value| choices(value, &[("crc", Mode::Crc), ("secure", Mode::Secure)]);
        assert_eq!(of("secure"), [Mode::Secure]);
        assert_eq!(of(" secure, crc"), [Mode::Secure, Mode::Crc]);
        assert_eq!(of("stronger"), []);
    }

    #[test]
    fn only_msgr2_addresses_of_monitors_are_used() {
        let monitor =
            |kind, addr| json!({"public_addrs": {"addrvec": [{"type": kind, "addr": addr, "nonce": 0}]}});
        let dump = json!({"mons": [monitor("v1", "10.0.0.1:6789"), monitor("v2", "[fd00::2]:3300"), {}]});
        let sockets: Vec<_> = msgr2_addresses(&dump).iter().map(|address| address.socket).collect();
        assert_eq!(sockets, ["[fd00::2]:3300".parse().ok()]);
    }
}
