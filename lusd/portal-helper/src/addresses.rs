//! The addresses that the helper has added, and their leases.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;

use crate::protocol::{LEASE, PROBE_VALIDITY, Reply};

/// Maximum number of addresses, which is also the limit for floating portals in the LUS map.
const ADDRESSES_MAX: usize = 64;

/// The operations on the node's network configuration. Tests replace them.
pub(crate) trait Network {
    /// Where and how an address is configured.
    type Binding;

    /// Adds an address that no interface has yet.
    fn add(&mut self, address: IpNet) -> io::Result<Self::Binding>;
    /// Whether the address can stay as it is configured.
    fn is_intact(&mut self, binding: &Self::Binding) -> bool;
    /// Restarts the lifetime of an intact address in the kernel, and returns the reply to its renewal.
    fn refresh(&mut self, binding: &mut Self::Binding) -> io::Result<Reply>;
    fn remove(&mut self, binding: Self::Binding) -> io::Result<()>;
}

/// The addresses that the helper has added, each with its binding and the end of its lease. Dropping this removes
/// them.
pub(crate) struct Addresses<N: Network> {
    pub(crate) network: N,
    leases: HashMap<IpAddr, (N::Binding, Instant)>,
    /// When each address was last probed, within `PROBE_VALIDITY`.
    probed: HashMap<IpAddr, Instant>,
}

fn not_held(ip: IpAddr) -> io::Error {
    io::Error::other(format!(
        "the address {ip} is not configured: its lease has expired, or its interface has changed"
    ))
}

impl<N: Network> Addresses<N> {
    pub(crate) fn new(network: N) -> Self {
        Self { network, leases: HashMap::new(), probed: HashMap::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the binding of an address that the helper has added.
    pub(crate) fn binding(&self, ip: IpAddr) -> io::Result<&N::Binding> {
        self.leases.get(&ip).map(|(binding, _)| binding).ok_or_else(|| not_held(ip))
    }

    /// Records that a probe for `ip` begins.
    pub(crate) fn note_probe(&mut self, ip: IpAddr, now: Instant) {
        self.probed.retain(|_, probed| now < *probed + PROBE_VALIDITY);
        self.probed.insert(ip, now);
    }

    /// Whether `ip` was probed so recently that the result still holds.
    pub(crate) fn is_probed(&self, ip: IpAddr, now: Instant) -> bool {
        self.probed.get(&ip).is_some_and(|probed| now < *probed + PROBE_VALIDITY)
    }

    pub(crate) fn add(&mut self, address: IpNet, now: Instant) -> io::Result<()> {
        if self.leases.contains_key(&address.addr()) {
            return self.renew(address.addr(), now).map(drop);
        }
        if self.leases.len() >= ADDRESSES_MAX {
            return Err(io::Error::other(format!("too many addresses: the limit is {ADDRESSES_MAX}")));
        }
        let binding = self.network.add(address)?;
        self.leases.insert(address.addr(), (binding, now + LEASE));
        Ok(())
    }

    /// Extends a lease, or ends it if the address cannot stay. An address is never added again or moved here, because
    /// another node may have it by now.
    pub(crate) fn renew(&mut self, ip: IpAddr, now: Instant) -> io::Result<Reply> {
        self.expire(now);
        let (binding, until) = self.leases.get_mut(&ip).ok_or_else(|| not_held(ip))?;
        *until = now + LEASE;
        self.network.refresh(binding).inspect_err(|_| drop(self.remove(ip)))
    }

    pub(crate) fn remove(&mut self, ip: IpAddr) -> io::Result<()> {
        self.leases.remove(&ip).map_or(Ok(()), |(binding, _)| self.network.remove(binding))
    }

    /// Removes the addresses that cannot stay, without waiting for their renewal.
    pub(crate) fn remove_broken(&mut self) {
        let broken: Vec<_> =
            self.leases.extract_if(|_, (binding, _)| !self.network.is_intact(binding)).collect();
        for (_, (binding, _)) in broken {
            let _ = self.network.remove(binding);
        }
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.remove_if(|until| until <= now);
    }

    pub(crate) fn clear(&mut self) {
        self.remove_if(|_| true);
    }

    fn remove_if(&mut self, is_due: impl Fn(Instant) -> bool) {
        for (_, (binding, _)) in self.leases.extract_if(|_, (_, until)| is_due(*until)) {
            // If this fails, the address still ends with its lifetime in the kernel.
            let _ = self.network.remove(binding);
        }
    }
}

impl<N: Network> Drop for Addresses<N> {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Network for &mut Vec<String> {
        type Binding = IpAddr;

        fn add(&mut self, address: IpNet) -> io::Result<IpAddr> {
            self.push(format!("add {address}"));
            Ok(address.addr())
        }

        fn is_intact(&mut self, _: &IpAddr) -> bool {
            true
        }

        fn refresh(&mut self, ip: &mut IpAddr) -> io::Result<Reply> {
            self.push(format!("refresh {ip}"));
            Ok(Reply::Done)
        }

        fn remove(&mut self, ip: IpAddr) -> io::Result<()> {
            self.push(format!("remove {ip}"));
            Ok(())
        }
    }

    #[test]
    fn renewal_after_the_lease_expired_does_not_restore_the_address() {
        let (mut log, start) = (Vec::new(), Instant::now());
        let address: IpNet = "192.0.2.10/24".parse().unwrap();
        let mut addresses = Addresses::new(&mut log);
        addresses.note_probe(address.addr(), start);
        assert!(
            addresses.is_probed(address.addr(), start)
                && !addresses.is_probed(address.addr(), start + PROBE_VALIDITY)
        );
        addresses.add(address, start).unwrap();
        addresses.renew(address.addr(), start + LEASE / 2).unwrap();
        addresses.expire(start + LEASE);
        assert!(addresses.binding(address.addr()).is_ok());
        assert!(addresses.renew(address.addr(), start + LEASE * 2).is_err());
        drop(addresses);
        assert_eq!(log, ["add 192.0.2.10/24", "refresh 192.0.2.10", "remove 192.0.2.10"]);
    }

    #[test]
    fn helper_removes_its_own_addresses_on_drop_and_never_touches_others() {
        let (mut log, now, foreign) = (Vec::new(), Instant::now(), "192.0.2.1".parse().unwrap());
        let mut addresses = Addresses::new(&mut log);
        addresses.add("192.0.2.10/24".parse().unwrap(), now).unwrap();
        addresses.remove(foreign).unwrap();
        assert!(addresses.renew(foreign, now).is_err());
        drop(addresses);
        assert_eq!(log, ["add 192.0.2.10/24", "remove 192.0.2.10"]);
    }
}
