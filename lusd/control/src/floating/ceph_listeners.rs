//! Reports a Ceph daemon on this node that has bound to a floating portal, and is unreachable once the portal moves.
//! Such a bind can happen with an IPv6 portal in Ceph's networks, or may have happened under LUS 0.3.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use lus_map::{Code, HealthSubject};
use tracing::warn;

use super::PortalAgent;

const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The defaults of `ms_bind_port_min` and `ms_bind_port_max`. Other ports do not count, because programs such as name
/// servers bind to every address of the node, which is harmless.
const CEPH_PORTS: RangeInclusive<u16> = 6800..=7568;
/// The state `TCP_LISTEN` in /proc/net/tcp.
const LISTEN: &str = "0A";

/// Runs until the map watch ends.
pub(super) async fn watch(agent: &PortalAgent) {
    let mut maps = agent.maps.clone();
    while maps.wait_for(|map| map.floating_portals().next().is_some()).await.is_ok() {
        let listeners = tokio::task::spawn_blocking(listeners).await.unwrap_or_default();
        let map = maps.borrow().clone();
        for portal in map.floating_portals() {
            let bound = listeners.iter().filter(|at| at.ip() == portal.ip() && **at != portal.socket());
            let Some(socket) = bound.min() else { continue };
            let text = format!(
                "a process on this node, probably a Ceph daemon, listens on {socket}, whose address is a floating portal; \
                 set its public_addr and cluster_addr, and restart it"
            );
            let subject = HealthSubject::Named(format!("listener on portal {}", portal.ip()));
            if agent.service.health_checks.raise_for(SCAN_INTERVAL * 2, Code::PortalConflict, subject, &text)
            {
                warn!("{text}");
            }
        }
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
}

/// Lists the node's listening sockets on Ceph's ports. The kernel lists all listeners first, so the rest is not read.
fn listeners() -> Vec<SocketAddr> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    let all = tables
        .flat_map(|table| BufReader::new(table).lines().skip(1).map_while(|line| listener(&line.ok()?)));
    all.filter(|socket| CEPH_PORTS.contains(&socket.port())).collect()
}

/// Parses the line of a listening socket. Its address consists of 32-bit words in the machine's byte order.
fn listener(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    let word = |index: usize| {
        Some(u32::from_str_radix(address.get(index * 8..index * 8 + 8)?, 16).ok()?.to_ne_bytes())
    };
    let ip = match address.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(1)?, word(2)?, word(3)?].concat()).ok()?),
    };
    (fields.nth(1)? == LISTEN).then_some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn only_complete_lines_of_listening_sockets_are_parsed() {
        for (local, socket) in [
            ("640200C0:1A90", "192.0.2.100:6800"),
            ("B80D0120000000000000000000010000:1A90", "[2001:db8::100]:6800"),
        ] {
            let line = format!("   0: {local} 00000000:0000 0A");
            assert_eq!(listener(&line), Some(socket.parse().unwrap()));
            assert_eq!(listener(&line.replace(" 0A", " 01")), None);
            assert!((0..line.len()).all(|len| listener(&line[..len]).is_none()));
        }
    }
}
