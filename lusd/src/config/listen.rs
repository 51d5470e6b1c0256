//! An address to listen on. A subnet stands for the node's address in it, so that all nodes can have the same option.

use std::io;
use std::net::{IpAddr, SocketAddr};

use lus_map::Network;

use super::{Config, Settings, options, with_port};

/// An entry of `lus_portal`, `lus_nvme_portals`, `lus_peer_address` or `lus_metrics_address`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listen {
    /// An address, or a wildcard.
    Address(SocketAddr),
    /// A subnet and a port.
    Subnet(Network, u16),
}

impl Listen {
    /// Parses `ADDRESS[:PORT]` or `ADDRESS/BITS[:PORT]`.
    pub(super) fn parse(text: &str, default_port: u16) -> Option<Self> {
        let ip = |text: &str| {
            text.strip_prefix('[')
                .and_then(|text| text.strip_suffix(']'))
                .unwrap_or(text)
                .parse::<IpAddr>()
                .ok()
        };
        let Some((address, rest)) = text.split_once('/') else {
            return text
                .parse()
                .ok()
                .or_else(|| Some(SocketAddr::new(ip(text)?, default_port)))
                .map(Self::Address);
        };
        let (bits, port) = match rest.split_once(':') {
            Some((bits, port)) => (bits, port.parse().ok()?),
            None => (rest, default_port),
        };
        // 0.0.0.0/0 would select the loopback address.
        let address = ip(address).filter(|address| !address.is_unspecified())?;
        Some(Self::Subnet(format!("{address}/{bits}").parse().ok()?, port))
    }

    pub(super) fn port(self) -> u16 {
        match self {
            Self::Address(address) => address.port(),
            Self::Subnet(_, port) => port,
        }
    }

    /// Returns the address, unless this is a subnet.
    pub(super) fn address(self) -> Option<SocketAddr> {
        if let Self::Address(address) = self { Some(address) } else { None }
    }

    pub(super) fn is_wildcard(self) -> bool {
        self.address().is_some_and(|address| address.ip().is_unspecified())
    }

    /// Selects the first of the node's addresses in a subnet, as Ceph does for `public_network`.
    pub(super) fn resolve(self, option: &str, local: &[IpAddr]) -> io::Result<SocketAddr> {
        match self {
            Self::Address(address) => Ok(address),
            Self::Subnet(subnet, port) => match local.iter().find(|ip| subnet.contains(**ip)) {
                Some(ip) => Ok(SocketAddr::new(*ip, port)),
                None => Err(io::Error::new(
                    io::ErrorKind::AddrNotAvailable,
                    format!("{option}: this node has no address in {subnet}"),
                )),
            },
        }
    }
}

impl Config {
    /// Replaces each subnet among the listening addresses by one of the `local` addresses.
    ///
    /// # Errors
    /// `AddrNotAvailable` if a subnet has none of them.
    pub fn resolve_subnets(&mut self, local: &[IpAddr]) -> io::Result<()> {
        self.portals = self.settings.resolved("lus_portal", local)?;
        self.nvme_portals = self.settings.resolved("lus_nvme_portals", local)?;
        if self.nvme_portals.is_empty() {
            self.nvme_portals = with_port(&self.portals, options::NVME_PORT);
        }
        self.peer_address = self.settings.resolved("lus_peer_address", local)?.pop();
        // Hosts must not lose a daemon for the sake of its metrics.
        let metrics = self.settings.resolved("lus_metrics_address", local);
        let metrics = metrics
            .inspect_err(|error| tracing::warn!(%error, "the metrics stay at the address of the links"));
        self.metrics_address = metrics.unwrap_or_default().pop();
        Ok(())
    }
}

impl Settings {
    fn resolved(&self, name: &str, local: &[IpAddr]) -> io::Result<Vec<SocketAddr>> {
        let mut addresses = Vec::new();
        for listen in self.listens(name) {
            let address = listen.resolve(name, local)?;
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        Ok(addresses)
    }
}
