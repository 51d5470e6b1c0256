//! Elects the next leader among the linked daemons ([`lusd_raft`]). Votes are carried in heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use lus_map::{Epoch, InstanceKey, LusMap};
use lusd_raft::{Elector, Envelope};
use serde::{Deserialize, Serialize};

/// Maximum number of election messages per heartbeat.
pub const BALLOTS_MAX: usize = 64;

/// An election message on the wire: the ID of the set of voters that it applies to, and the encoded Raft message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot(u64, Vec<u8>);

/// This daemon's election state and outgoing election messages. Each run of a daemon votes under a unique ID: the map
/// epoch in which it registered.
pub struct Ballots {
    elector: Elector,
    waiting: BTreeMap<u64, Vec<Ballot>>,
}

impl Ballots {
    /// Creates the election state for the instance `me`.
    pub fn new(me: &InstanceKey) -> Self {
        Self { elector: Elector::new(me.up_from.0), waiting: BTreeMap::new() }
    }

    /// Sets the voters to all daemons that are up in the map and accept connections from other daemons.
    pub fn follow(&mut self, map: &LusMap) {
        let voters = map.daemons().filter(|daemon| daemon.state.is_up() && daemon.peer.is_some());
        self.set_voters(voters.map(|daemon| daemon.up_from.0).collect());
    }

    fn set_voters(&mut self, voters: BTreeSet<u64>) {
        // No heartbeat takes the messages for an instance that has ended.
        self.waiting.retain(|to, _| voters.contains(to));
        self.elector.follow(voters);
    }

    /// Advances the election by one heartbeat interval. `abstains` is true if this daemon cannot act as leader, and so
    /// only votes. Returns true if a queued message should be sent immediately.
    pub fn tick(&mut self, abstains: bool) -> bool {
        self.elector.abstain(abstains);
        self.elector.tick();
        self.queue_messages()
    }

    /// Processes election messages from a peer. Returns true if a queued message should be sent immediately.
    pub fn receive(&mut self, ballots: &[Ballot]) -> bool {
        for Ballot(group, message) in ballots.iter().take(BALLOTS_MAX) {
            self.elector.step(*group, message);
        }
        self.queue_messages()
    }

    /// Removes and returns the messages queued for `peer`.
    pub fn take(&mut self, peer: &InstanceKey) -> Vec<Ballot> {
        self.waiting.remove(&peer.up_from.0).unwrap_or_default()
    }

    /// Returns the daemon instance elected as the next leader, identified by the map epoch in which it registered, or
    /// `None` if none is known.
    pub fn elected(&self) -> Option<Epoch> {
        self.elector.leader().map(Epoch)
    }

    fn queue_messages(&mut self) -> bool {
        let mut urgent = false;
        for Envelope { to, group, urgent: one, message } in self.elector.take_messages() {
            let waiting = self.waiting.entry(to).or_default();
            if waiting.len() < BALLOTS_MAX {
                waiting.push(Ballot(group, message));
                urgent |= one;
            }
        }
        urgent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_for_an_instance_are_dropped_when_it_ends() {
        let mut ballots = Ballots::new(&InstanceKey { id: "a".parse().unwrap(), up_from: Epoch(1) });
        ballots.set_voters([1, 2, 3].into());
        for _ in 0..100 {
            ballots.tick(false);
        }
        assert_eq!(Vec::from_iter(ballots.waiting.keys()), [&2, &3]);
        ballots.set_voters([1, 2, 4].into());
        assert_eq!(Vec::from_iter(ballots.waiting.keys()), [&2]);
    }
}
