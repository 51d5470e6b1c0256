//! Raft election among the daemons that can reach each other. When the cluster's leader dies, the winner of this
//! election tries to take over at once, while the other daemons wait. The crate has no clock and no sockets: the caller
//! supplies ticks and delivers messages.
//!
//! ```text
//!   follow(voters), tick, step(message) ─► RawNode of the crate `raft` ─► take_messages, leader
//! ```
//!
//! No state is persisted, because the election result is only a preference. The winner must still acquire the map's
//! `leader` entry by compare-and-set, so two winners cannot both become the leader.
//!
//! Invariants:
//! * Only votes and heartbeats are sent, with all log fields cleared. The `raft` crate aborts the process on
//!   conflicting logs, which voters without persistent state could have.
//! * No type of the `raft` crate appears in the public API.
#![forbid(unsafe_code)]

use std::collections::BTreeSet;

use prost_of_raft::Message as _;
use raft::eraftpb::{HardState, Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, RawNode, StateRole};
use slog::{Discard, Logger, o};
use tracing::debug;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Minimum election timeout, in ticks. Each voter adds one tick per voter that precedes it in a fixed order, so that no
/// two voters campaign at the same time.
const ELECTION_TICKS: usize = 4;
/// Maximum accepted message size. Votes and heartbeats are under 100 bytes.
pub const MESSAGE_BYTES_MAX: usize = 4096;
/// Maximum number of queued outgoing messages. Raft retransmits any that are dropped.
const OUTBOX_MAX: usize = 256;

/// A message for another voter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// ID of the recipient.
    pub to: u64,
    /// Hash of the voter set to which the message applies.
    pub group: u64,
    /// True for a vote message, which should be sent without delay; false for a heartbeat.
    pub urgent: bool,
    /// The encoded Raft message.
    pub message: Vec<u8>,
}

/// The election state of one voter.
pub struct Elector {
    me: u64,
    voters: BTreeSet<u64>,
    group: u64,
    node: Option<RawNode<MemStorage>>,
    outbox: Vec<Envelope>,
    /// True if this voter cannot act as leader, and so votes but never campaigns.
    abstains: bool,
}

impl Elector {
    /// Creates the elector for voter ID `me`, which must be nonzero. The voter set is initially empty.
    pub fn new(me: u64) -> Self {
        Self { me, voters: BTreeSet::new(), group: 0, node: None, outbox: Vec::new(), abstains: false }
    }

    /// Sets the voter set. A different set starts a new Raft group, which resets all election state.
    pub fn follow(&mut self, voters: BTreeSet<u64>) {
        if voters != self.voters {
            self.voters = voters;
            self.group =
                xxh3_64(&self.voters.iter().flat_map(|voter| voter.to_le_bytes()).collect::<Vec<u8>>());
            self.reset(HardState::default());
        }
    }

    /// Resets the Raft node to a follower with an empty log, keeping the term and vote in `voted`.
    fn reset(&mut self, voted: HardState) {
        self.outbox.clear();
        self.node = None;
        if !self.voters.contains(&self.me) {
            return;
        }
        let draw = |voter: &u64| xxh3_64_with_seed(&voter.to_le_bytes(), self.group);
        let rank = self.voters.iter().filter(|voter| draw(voter) < draw(&self.me)).count();
        let config = Config {
            id: self.me,
            election_tick: ELECTION_TICKS,
            min_election_tick: ELECTION_TICKS + rank,
            max_election_tick: ELECTION_TICKS + rank + 1,
            heartbeat_tick: 1,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        };
        let storage =
            MemStorage::new_with_conf_state((self.voters.iter().copied().collect::<Vec<u64>>(), vec![]));
        storage.wl().set_hardstate(HardState { commit: 0, ..voted });
        match RawNode::new(&config, storage, &Logger::root(Discard, o!())) {
            Ok(node) => self.node = Some(node),
            Err(error) => debug!(%error, "cannot create the Raft node; elections are disabled"),
        }
    }

    /// Sets whether this voter abstains, that is, votes but never campaigns. An elected leader that starts to abstain
    /// steps down.
    pub fn abstain(&mut self, abstains: bool) {
        if self.abstains != abstains {
            self.abstains = abstains;
            if abstains && self.leader() == Some(self.me) {
                self.step_down();
            }
        }
    }

    fn step_down(&mut self) {
        if let Some(node) = &self.node {
            let voted = node.raft.raft_log.store.rl().hard_state().clone();
            self.reset(voted);
        }
    }

    /// Advances time by one tick. The caller must tick at a fixed interval.
    pub fn tick(&mut self) {
        let abstains = self.abstains;
        let Some(node) = &mut self.node else { return };
        if abstains && node.raft.leader_id != self.me {
            // This voter must not stand for election, but `tick` would start a campaign. Advance only the election
            // timer, so that this node still grants votes once the leader has timed out.
            node.raft.election_elapsed += 1;
        } else {
            node.tick();
        }
        self.process_ready();
    }

    /// Processes a message from another voter. Messages for a different set of voters (`group`) are ignored.
    pub fn step(&mut self, group: u64, message: &[u8]) {
        if group != self.group || message.len() > MESSAGE_BYTES_MAX {
            return;
        }
        let Some(message) = Message::decode(message).ok().and_then(without_log) else { return };
        let known = message.to == self.me && message.from != self.me && self.voters.contains(&message.from);
        let Some(node) = self.node.as_mut().filter(|_| known) else { return };
        if let Err(error) = node.step(message) {
            debug!(%error, "cannot process an election message");
        }
        self.process_ready();
    }

    /// Returns the elected leader, if this voter knows of one.
    pub fn leader(&self) -> Option<u64> {
        self.node.as_ref().map(|node| node.raft.leader_id).filter(|leader| *leader != 0)
    }

    /// Removes and returns the queued outgoing messages.
    pub fn take_messages(&mut self) -> Vec<Envelope> {
        std::mem::take(&mut self.outbox)
    }

    /// Processes the node's `Ready` state in the order that the `raft` crate requires.
    fn process_ready(&mut self) {
        let Some(node) = &mut self.node else { return };
        let mut out = Vec::new();
        while node.has_ready() {
            let storage = node.raft.raft_log.store.clone();
            let mut ready = node.ready();
            out.extend(ready.take_messages());
            if !ready.entries().is_empty()
                && let Err(error) = storage.wl().append(ready.entries())
            {
                debug!(%error, "cannot append to the election log");
            }
            if let Some(state) = ready.hs() {
                storage.wl().set_hardstate(state.clone());
            }
            out.extend(ready.take_persisted_messages());
            let mut light = node.advance(ready);
            if let Some(commit) = light.commit_index() {
                storage.wl().mut_hard_state().set_commit(commit);
            }
            out.extend(light.take_messages());
            node.advance_apply();
        }
        // A former leader has a Raft log entry and would therefore reject every later vote request, because requests
        // carry no log position. Reset such a node to an empty log.
        let was_leader = node.raft.state != StateRole::Leader && node.raft.raft_log.last_index() > 0;
        let out = out.into_iter().filter_map(without_log);
        let envelope = |message: Message| Envelope {
            to: message.to,
            group: self.group,
            urgent: !matches!(
                message.msg_type(),
                MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse
            ),
            message: message.encode_to_vec(),
        };
        let out: Vec<Envelope> = out.map(envelope).collect();
        if was_leader {
            self.step_down();
        }
        self.outbox.extend(out);
        let over = self.outbox.len().saturating_sub(OUTBOX_MAX);
        self.outbox.drain(..over);
    }
}

/// Strips the log fields from a vote or heartbeat message. Returns `None` for any other message type.
fn without_log(message: Message) -> Option<Message> {
    let is_allowed = matches!(
        message.msg_type(),
        MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
    );
    let Message { msg_type, to, from, term, reject, .. } = message;
    is_allowed.then(|| Message { msg_type, to, from, term, reject, ..Message::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A group of voters with instant message delivery, except to and from those in `cut`.
    struct Cluster {
        electors: Vec<Elector>,
        cut: BTreeSet<u64>,
    }

    impl Cluster {
        fn new(voters: &[u64]) -> Self {
            let elector = |me: &u64| {
                let mut elector = Elector::new(*me);
                elector.follow(voters.iter().copied().collect());
                elector
            };
            Self { electors: voters.iter().map(elector).collect(), cut: BTreeSet::new() }
        }

        fn ticks(&mut self, count: usize) {
            for _ in 0..count {
                self.electors.iter_mut().for_each(Elector::tick);
                loop {
                    let out: Vec<(u64, Envelope)> = self
                        .electors
                        .iter_mut()
                        .flat_map(|from| from.take_messages().into_iter().map(|one| (from.me, one)))
                        .collect();
                    if out.is_empty() {
                        break;
                    }
                    for (from, envelope) in out {
                        if !self.cut.contains(&from) && !self.cut.contains(&envelope.to) {
                            let to = self.electors.iter_mut().find(|elector| elector.me == envelope.to);
                            to.unwrap().step(envelope.group, &envelope.message);
                        }
                    }
                }
            }
        }

        /// Returns the leader, if any, and asserts that all connected voters agree.
        fn elected(&self) -> Option<u64> {
            let connected = self.electors.iter().filter(|elector| !self.cut.contains(&elector.me));
            let leaders: BTreeSet<Option<u64>> = connected.map(Elector::leader).collect();
            assert_eq!(leaders.len(), 1, "the voters disagree: {leaders:?}");
            leaders.into_iter().next().flatten()
        }
    }

    #[test]
    fn majority_elects_a_leader_and_replaces_a_lost_one() {
        let mut cluster = Cluster::new(&[3, 5, 9]);
        cluster.ticks(ELECTION_TICKS * 4);
        let first = cluster.elected().expect("a leader is elected");
        cluster.ticks(ELECTION_TICKS * 10);
        assert_eq!(cluster.elected(), Some(first), "the leader is stable");
        cluster.cut.insert(first);
        cluster.ticks(ELECTION_TICKS * 4);
        let second = cluster.elected().expect("another one is elected");
        assert_ne!(second, first);
        // The first leader reconnects without causing a new election.
        cluster.cut.clear();
        cluster.ticks(ELECTION_TICKS * 4);
        assert_eq!(cluster.elected(), Some(second));
        let last = [3, 5, 9].into_iter().find(|voter| ![first, second].contains(voter)).unwrap();
        cluster.cut.extend([first, second]);
        cluster.ticks(ELECTION_TICKS * 8);
        assert_eq!(cluster.elected(), None, "one of three is no majority");
        cluster.cut.remove(&first);
        cluster.ticks(ELECTION_TICKS * 8);
        assert!([Some(first), Some(last)].contains(&cluster.elected()));
    }

    #[test]
    fn leader_told_not_to_stand_for_election_steps_down_but_still_votes() {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        cluster.ticks(ELECTION_TICKS * 4);
        let first = cluster.elected().unwrap();
        let at = cluster.electors.iter().position(|elector| elector.me == first).unwrap();
        cluster.electors[at].abstain(true);
        cluster.ticks(ELECTION_TICKS * 6);
        let second = cluster.elected().expect("another one is elected");
        assert_ne!(second, first);
        // Disconnect the second leader. The first no longer stands for election but still votes, which gives the third
        // daemon a majority.
        cluster.cut.insert(second);
        cluster.ticks(ELECTION_TICKS * 8);
        let third = cluster.elected().expect("the last one is elected");
        assert!(third != first && third != second);
    }

    #[test]
    fn messages_from_a_different_voter_set_are_ignored() {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        cluster.ticks(ELECTION_TICKS * 4);
        let mut other = Elector::new(2);
        other.follow([1, 2].into());
        cluster.electors[0].tick();
        for envelope in cluster.electors.iter_mut().flat_map(Elector::take_messages) {
            other.step(envelope.group, &envelope.message);
        }
        assert_eq!(other.leader(), None);
        let mut alone = Elector::new(7);
        alone.follow([7].into());
        (0..ELECTION_TICKS * 2).for_each(|_| alone.tick());
        assert_eq!(alone.leader(), Some(7));
        alone.follow([8, 9].into());
        alone.tick();
        assert_eq!(alone.leader(), None, "a non-member has no leader");
    }

    /// Random or oversized messages must not cause a panic or prevent an election.
    #[test]
    fn malformed_messages_are_ignored() {
        let mut cluster = Cluster::new(&[1, 2, 3]);
        cluster.electors[0].tick();
        let group = cluster.electors[0].group;
        let mut noise = 0x9e37_79b9_u64;
        for len in 0..400 {
            let message: Vec<u8> = (0..len % 40)
                .map(|_| {
                    noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    (noise >> 56) as u8
                })
                .collect();
            cluster.electors[0].step(group, &message);
        }
        cluster.electors[0].step(group, &vec![0; MESSAGE_BYTES_MAX + 1]);
        cluster.ticks(ELECTION_TICKS * 4);
        assert!(cluster.elected().is_some());
    }
}
