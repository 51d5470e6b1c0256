//! Configures a portal's address so that no other program takes it for the node's own address.
//!
//! An IPv4 portal is a secondary address. Linux lists those after all primary ones, and a Ceph daemon binds to the first
//! address in its network. Linux also uses the primary address as the source, even for a connection to the secondary one.
//!
//! An IPv6 portal is a deprecated /128 address. It would still be the source of connections to itself (RFC 6724 5, rule
//! 1), so its local route is replaced by one that names another source.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::addresses::Network;
use crate::claims::ClaimWatch;
use crate::interfaces::{Interface, Interfaces, source_for};
use crate::netlink;
use crate::protocol::Reply;

/// How long renewals share one scan of the interfaces. A scan takes milliseconds on a node with many virtual machines.
const SCAN_VALIDITY: Duration = Duration::from_millis(100);
/// How long the helper waits for the next holder to announce an address that was removed here.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(3);

/// How a portal's address is configured.
pub(crate) struct Binding {
    pub(crate) interface: Interface,
    /// The address with the prefix length from the map.
    portal: IpNet,
    /// The address with the prefix length that it has in the kernel.
    configured: IpNet,
    /// For IPv6, the source of connections from this node to the portal.
    source: Option<Ipv6Addr>,
    claims: ClaimWatch,
}

impl Binding {
    /// Sets the local route of an IPv6 portal, or restarts its lifetime.
    pub(crate) fn set_route(&self) -> io::Result<()> {
        match (self.portal.addr(), self.source) {
            (IpAddr::V6(ip), Some(source)) => netlink::set_local_route(self.interface.index, ip, source),
            _ => Ok(()),
        }
    }

    /// Returns the present state of the interface, or the reason why the address cannot stay as it is.
    fn check(&self, interfaces: &Interfaces) -> io::Result<Interface> {
        let (ip, before) = (self.portal.addr(), &self.interface);
        let why = match interfaces.candidates(self.portal).find(|now| now.index == before.index) {
            None => "its interface has lost its carrier, its route or its own address",
            Some(_) if !interfaces.has_ip(ip) => "another program has removed it",
            Some(_) if ip.is_ipv4() && !interfaces.is_primary(before.index, before.own) => {
                "the primary address of its interface has changed"
            }
            Some(now) => return Ok(Interface { own: before.own, ..now }),
        };
        Err(io::Error::other(why))
    }
}

/// The state of an address that the helper has removed within [`SUCCESSOR_WAIT`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    Pending,
    /// The next holder has the address.
    Done,
}

/// The real network configuration.
#[derive(Default)]
pub(crate) struct Kernel {
    scanned: Option<(Instant, Interfaces)>,
    /// The recently removed addresses, each with the time of its removal. The watch ends when the handover is done.
    removed: HashMap<IpAddr, (Instant, Option<ClaimWatch>)>,
}

impl Kernel {
    /// Returns a scan of the interfaces that is younger than `age`.
    fn interfaces(&mut self, age: Duration) -> io::Result<&Interfaces> {
        let scanned = match self.scanned.take().filter(|(at, _)| at.elapsed() < age) {
            Some(scanned) => scanned,
            None => (Instant::now(), Interfaces::scan()?),
        };
        Ok(&self.scanned.insert(scanned).1)
    }

    pub(crate) fn discard_scan(&mut self) {
        self.scanned = None;
    }

    /// Stops waiting for the next holder of a removed address.
    pub(crate) fn cancel_handover(&mut self, ip: IpAddr) {
        self.removed.remove(&ip);
    }

    /// Returns the state of each recently removed address.
    pub(crate) fn handovers(&mut self) -> HashMap<IpAddr, Handover> {
        let (mut removed, mut states) = (std::mem::take(&mut self.removed), HashMap::new());
        removed.retain(|_, (at, _)| at.elapsed() < SUCCESSOR_WAIT);
        for (ip, (_, claims)) in &mut removed {
            // The next holder may be another daemon on this node.
            claims.take_if(|claims| {
                !claims.take_claims().is_empty()
                    || self.interfaces(SCAN_VALIDITY).is_ok_and(|all| all.has_ip(*ip))
            });
            states.insert(*ip, if claims.is_some() { Handover::Pending } else { Handover::Done });
        }
        self.removed = removed;
        states
    }
}

impl Network for Kernel {
    type Binding = Binding;

    fn add(&mut self, portal: IpNet) -> io::Result<Binding> {
        let (interfaces, ip) = (Interfaces::scan()?, portal.addr());
        if interfaces.has_ip(ip) {
            return Err(io::Error::other(format!("this node already has the address {ip}")));
        }
        let interface = interfaces.require(portal)?;
        let claims = ClaimWatch::open(interface.index, ip)?;
        let mut binding = Binding { interface, portal, configured: ip.into(), source: None, claims };
        if ip.is_ipv4() {
            binding.configured = IpNet::new(ip, interface.own.prefix_len()).map_err(io::Error::other)?;
        } else if let Some(IpAddr::V6(source)) = source_for(ip) {
            // A host on this node then has the same address wherever the portal is.
            binding.source = Some(source);
        }
        match netlink::set_address(interface.index, binding.configured) {
            // The primary address does not have global scope, so the portal cannot be its secondary.
            Err(error) if error.kind() == ErrorKind::InvalidInput => {
                binding.configured = ip.into();
                netlink::set_address(interface.index, binding.configured)?;
            }
            added => added?,
        }
        if binding.set_route().is_err() {
            // The kernel's own route is still there, and serves all other hosts.
            binding.source = None;
        }
        self.cancel_handover(ip);
        Ok(binding)
    }

    fn is_intact(&mut self, binding: &Binding) -> bool {
        // A scan can miss an address while others change, so a second one must confirm a problem.
        let mut ages = [SCAN_VALIDITY, Duration::ZERO].into_iter();
        ages.any(|age| self.interfaces(age).is_ok_and(|all| binding.check(all).is_ok()))
    }

    fn refresh(&mut self, binding: &mut Binding) -> io::Result<Reply> {
        let age = if self.is_intact(binding) { Duration::MAX } else { Duration::ZERO };
        let interfaces = self.interfaces(age)?;
        let old_mac = binding.interface.mac;
        binding.interface = binding.check(interfaces)?;
        netlink::set_address(binding.interface.index, binding.configured)?;
        binding.set_route()?;
        Ok(if binding.interface.mac != old_mac {
            Reply::MacChanged
        } else {
            let foreign = binding.claims.take_claims().into_iter().find(|mac| !interfaces.has_mac(*mac));
            foreign.map_or(Reply::Done, |mac| Reply::InUse(crate::neighbours::describe(mac)))
        })
    }

    fn remove(&mut self, binding: Binding) -> io::Result<()> {
        let (index, ip) = (binding.interface.index, binding.portal.addr());
        binding.claims.take_claims();
        self.removed.insert(ip, (Instant::now(), Some(binding.claims)));
        self.discard_scan();
        if let IpAddr::V6(ip) = ip {
            // If this fails, the route ends with its lifetime.
            let _ = netlink::remove_local_route(index, ip);
        } else if binding.configured != ip.into()
            && Interfaces::scan().ok().is_none_or(|all| all.is_primary(index, binding.configured))
        {
            // The node's own address was removed, and may be back as a secondary. It must not go with the portal.
            let _ = netlink::promote_secondaries(index);
        }
        netlink::remove_address(index, binding.configured)
    }
}
