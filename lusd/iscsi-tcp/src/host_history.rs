//! The history of each host at this daemon since it started: its connections, failed logins and failed commands. `lus
//! report` collects it. A forwarded command counts at the daemon that the host is connected to.
//!
//! Anyone can claim a name, so each level of `Trust` has its own limit, and a host evicts only hosts of its own level.
//! Within a host, failed logins and discovery sessions cannot evict the records of normal sessions.

mod host;
mod tally;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use lusd_tcp::failure_limiter::host_prefix;
use parking_lot::Mutex;

pub(crate) use self::host::{ConnectionRecord, FailedLogin, Host, now};

/// How much is known about the peer that uses a host's name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Trust {
    /// The peer has only failed to log in, or discovered targets.
    Stranger,
    /// The peer has logged in to an open target without CHAP.
    Guest,
    /// A target lists the name, or the peer has logged in to a target with CHAP.
    Known,
}

/// Maximum number of hosts for each level of [`Trust`]. Connected hosts are never evicted and may exceed it, up to the
/// limit on connections.
const HOSTS_MAX: [usize; 3] = [64, 512, 4096];
/// Size at which the JSON text omits the remaining hosts. A daemon keeps the text in memory while it is fetched.
const JSON_BYTES_MAX: usize = 16 << 20;

/// The history of all hosts.
#[derive(Default)]
pub struct HostHistory(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// The hosts of each level of [`Trust`], by iSCSI name.
    levels: [BTreeMap<String, Entry>; 3],
    /// Counts the login attempts, to order the entries.
    attempts: u64,
    evicted: u64,
}

struct Entry {
    host: Arc<Mutex<Host>>,
    /// The address, or IPv6 network, from which the host reached its level.
    source: IpAddr,
    last_attempt: u64,
}

impl HostHistory {
    /// Returns the record of the host `name`, which is not evicted while the caller holds it.
    pub(crate) fn host(&self, name: &str, address: IpAddr, trust: Trust) -> Arc<Mutex<Host>> {
        let Table { levels, attempts, evicted } = &mut *self.0.lock();
        *attempts += 1;
        let (lower, higher) = levels.split_at_mut(trust as usize);
        if let Some(entry) = higher.iter_mut().find_map(|level| level.get_mut(name)) {
            entry.last_attempt = *attempts;
            return entry.host.clone();
        }
        let promoted = lower.iter_mut().find_map(|level| level.remove(name));
        let (host, level) = (promoted.map(|entry| entry.host).unwrap_or_default(), &mut higher[0]);
        if level.len() >= HOSTS_MAX[trust as usize]
            && let Some(name) = next_to_evict(level)
        {
            level.remove(&name);
            *evicted += 1;
        }
        let entry = Entry { host: host.clone(), source: host_prefix(address), last_attempt: *attempts };
        level.insert(name.to_owned(), entry);
        host
    }

    /// Returns the history as JSON text. With thousands of hosts this is slow, but it holds each lock only to copy.
    pub fn to_json(&self) -> String {
        self.to_bounded_json(JSON_BYTES_MAX)
    }

    /// Adds hosts until the text has `bytes_max` bytes: the most trusted first, and of those the most recent.
    fn to_bounded_json(&self, bytes_max: usize) -> String {
        let (mut hosts, evicted) = {
            let table = self.0.lock();
            let hosts = table.levels.iter().enumerate().flat_map(|(trust, level)| {
                level
                    .iter()
                    .map(move |(name, entry)| ((trust, entry.last_attempt), name.clone(), entry.host.clone()))
            });
            (hosts.collect::<Vec<_>>(), table.evicted)
        };
        hosts.sort_unstable_by_key(|(rank, ..)| *rank);
        let (mut json, mut separator) = (format!(r#"{{"evicted_hosts":{evicted},"hosts":["#), "");
        // One host at a time, because a `Value` takes many times the memory of its text.
        while json.len() < bytes_max
            && let Some((_, name, host)) = hosts.pop()
        {
            let host = host.lock().clone();
            json.extend([separator, &host.to_json(&name).to_string()]);
            separator = ",";
        }
        json.extend([r#"],"omitted_hosts":"#, &hosts.len().to_string(), "}"]);
        json
    }
}

/// Selects the oldest disconnected host of the address that has the most names. A peer that invents names thus evicts
/// its own.
fn next_to_evict(level: &BTreeMap<String, Entry>) -> Option<String> {
    let mut names = HashMap::<IpAddr, usize>::new();
    for entry in level.values() {
        *names.entry(entry.source).or_default() += 1;
    }
    let disconnected = level.iter().filter(|(_, entry)| Arc::strong_count(&entry.host) == 1);
    let (name, _) =
        disconnected.max_by_key(|(_, entry)| (names[&entry.source], Reverse(entry.last_attempt)))?;
    Some(name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_host_history_json_keeps_the_newest_known_host_and_counts_the_omitted_hosts() {
        let history = HostHistory::default();
        for (name, trust) in [("older", Trust::Known), ("recent", Trust::Known), ("guest", Trust::Guest)] {
            history.host(name, [192, 0, 2, 1].into(), trust);
        }
        let text = history.to_bounded_json(40);
        assert!(text.contains("recent"), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap()["omitted_hosts"], 2);
    }

    #[test]
    fn many_initiator_names_from_one_address_evict_no_connected_host_and_no_host_at_another_address() {
        let history = HostHistory::default();
        let guest = |name: &str, last| history.host(name, [192, 0, 2, last].into(), Trust::Guest);
        guest("elsewhere", 1);
        let _connected = guest("connected", 2);
        let max = HOSTS_MAX[Trust::Guest as usize];
        for n in 0..max {
            guest(&n.to_string(), 2);
        }
        let guests = &history.0.lock().levels[Trust::Guest as usize];
        assert_eq!(guests.len(), max);
        assert_eq!(
            ["elsewhere", "connected", "1", "2"].map(|name| guests.contains_key(name)),
            [true, true, false, true]
        );
    }
}
