//! Checks that reservations are linearizable. The responses must match a [`PrState`] that executes the commands one at
//! a time, each between its submission and its response. An unanswered command takes effect at most once, at any later
//! time.
//!
//! The model follows SPC-4 5.13 and shares no code with the product. Each host uses one key on all paths. The only type
//! is Write Exclusive - Registrants Only: all hosts may read, but only registrants may write.

use std::collections::HashSet;

use crate::target::{Answer, Op};

/// The number of hosts per LU.
pub(crate) const HOSTS: usize = 2;

/// An I_T nexus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct NexusId {
    pub(crate) host: usize,
    /// The index of the daemon's machine. For a single-path host, a number that stands for its ISID.
    pub(crate) path: usize,
}

impl NexusId {
    /// The other host.
    pub(crate) fn other_host(self) -> usize {
        (self.host + 1) % HOSTS
    }
}

/// PERSISTENT RESERVE OUT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Out {
    /// REGISTER AND IGNORE EXISTING KEY.
    Register,
    /// REGISTER of the key zero.
    Unregister,
    Reserve,
    Release,
    Clear,
    /// PREEMPT of the other host's key.
    Preempt,
    PreemptAndAbort,
}

/// The reservations of an LU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PrState {
    pub(crate) generation: u32,
    /// For each host, a bitmap of its registered paths.
    pub(crate) registered: [u32; HOSTS],
    pub(crate) holder: Option<NexusId>,
}

impl PrState {
    fn apply(&mut self, nexus_id: NexusId, op: Op) -> Answer {
        let is_registered = self.registered[nexus_id.host] & (1 << nexus_id.path) != 0;
        let out = match op {
            Op::Out(out) if is_registered || out == Out::Register => out,
            Op::In => return Answer::PrState(*self),
            Op::Write { .. } if is_registered || self.holder.is_none() => return Answer::Good,
            _ => return Answer::Conflict,
        };
        match out {
            Out::Register => self.registered[nexus_id.host] |= 1 << nexus_id.path,
            Out::Unregister => {
                self.registered[nexus_id.host] &= !(1 << nexus_id.path);
                self.holder.take_if(|holder| *holder == nexus_id);
            }
            Out::Reserve if self.holder.is_some_and(|holder| holder != nexus_id) => return Answer::Conflict,
            Out::Reserve => self.holder = Some(nexus_id),
            Out::Release => self.holder = self.holder.filter(|holder| *holder != nexus_id),
            Out::Clear => (self.registered, self.holder) = ([0; HOSTS], None),
            Out::Preempt | Out::PreemptAndAbort => {
                if std::mem::take(&mut self.registered[nexus_id.other_host()]) == 0 {
                    return Answer::Conflict;
                }
                self.holder = self
                    .holder
                    .map(|holder| if holder.host == nexus_id.other_host() { nexus_id } else { holder });
            }
        }
        self.generation += u32::from(!matches!(out, Out::Reserve | Out::Release));
        Answer::Good
    }
}

/// The state after one possible order of the commands.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Candidate {
    pr_state: PrState,
    /// The responses of in-flight commands that have already taken effect.
    answers: [Option<Answer>; HOSTS],
    /// Bit `n` is set if the reservation change at index `n` of [`History::unanswered`] has taken effect.
    applied_unanswered: u64,
}

/// The commands and responses of an LU's hosts. Each host has at most one command in flight.
#[derive(Clone)]
pub(crate) struct History {
    /// The resulting state of each command order that explains the responses so far. In each order, commands take
    /// effect as late as possible.
    candidates: Vec<Candidate>,
    sent: [Option<(NexusId, Op)>; HOSTS],
    /// PERSISTENT RESERVE OUT commands that got no response, and so may still take effect.
    unanswered: Vec<(NexusId, Op)>,
}

impl History {
    pub(crate) fn new() -> Self {
        Self { candidates: vec![Candidate::default()], sent: [None; HOSTS], unanswered: Vec::new() }
    }

    /// Returns the number of reservation changes that got no response. Each may double the orderings to check.
    pub(crate) fn unanswered(&self) -> usize {
        self.unanswered.len()
    }

    pub(crate) fn submit(&mut self, nexus_id: NexusId, op: Op) {
        self.sent[nexus_id.host] = Some((nexus_id, op));
    }

    /// Records the `answer` to the pending command of `host` (`None` if it got none). Fails if no order of the commands
    /// explains the answer. The error holds one possible earlier reservation state, for the violation report.
    pub(crate) fn complete(&mut self, host: usize, answer: Option<Answer>) -> Result<(), PrState> {
        let before = self.candidates.first().map(|candidate| candidate.pr_state).unwrap_or_default();
        match (self.sent[host], answer) {
            (Some(change @ (_, Op::Out(_))), None) => {
                for candidate in
                    self.candidates.iter_mut().filter(|candidate| candidate.answers[host].is_some())
                {
                    candidate.applied_unanswered |= 1 << self.unanswered.len();
                }
                self.unanswered.push(change);
            }
            (_, None) => {}
            (_, Some(Answer::NotReady)) => {
                self.candidates.retain(|candidate| candidate.answers[host].is_none())
            }
            (_, Some(answer)) => self.candidates = self.candidates_for(host, answer),
        }
        self.sent[host] = None;
        self.candidates.iter_mut().for_each(|candidate| candidate.answers[host] = None);
        if self.candidates.is_empty() { Err(before) } else { Ok(()) }
    }

    /// Returns the states reached by those command orders in which the pending command of `host` gets `answer`. Other
    /// pending or unanswered commands may take effect first.
    fn candidates_for(&self, host: usize, answer: Answer) -> Vec<Candidate> {
        let (mut open, mut seen, mut found) = (self.candidates.clone(), HashSet::new(), Vec::new());
        while let Some(candidate) = open.pop() {
            if !seen.insert(candidate) {
                continue;
            }
            let Some(own) = self.apply_pending(candidate, host) else {
                found.extend((candidate.answers[host] == Some(answer)).then_some(candidate));
                continue;
            };
            open.push(own);
            // If the host's command gets the observed answer here and leaves the reservations unchanged, skip the
            // orders that put other commands first. Those commands can still be applied afterwards.
            if own.answers[host] == Some(answer) && own.pr_state == candidate.pr_state {
                continue;
            }
            open.extend((0..HOSTS).filter_map(|other| self.apply_pending(candidate, other)));
            for (at, (nexus_id, op)) in self.unanswered.iter().enumerate() {
                let mut next =
                    Candidate { applied_unanswered: candidate.applied_unanswered | (1 << at), ..candidate };
                next.pr_state.apply(*nexus_id, *op);
                if next.applied_unanswered != candidate.applied_unanswered
                    && next.pr_state != candidate.pr_state
                {
                    open.push(next);
                }
            }
        }
        found
    }

    /// Applies the pending command of `host`. Returns `None` if there is none, or if it is already applied.
    fn apply_pending(&self, mut candidate: Candidate, host: usize) -> Option<Candidate> {
        let (nexus_id, op) = self.sent[host].filter(|_| candidate.answers[host].is_none())?;
        candidate.answers[host] = Some(candidate.pr_state.apply(nexus_id, op));
        Some(candidate)
    }
}

#[test]
fn unanswered_reservation_change_takes_effect_at_most_once() {
    let (one, other) = (NexusId { host: 0, path: 0 }, NexusId { host: 1, path: 0 });
    let is_linearizable = |generations: &[u32]| {
        let mut history = History::new();
        history.submit(one, Op::Out(Out::Register));
        history.complete(one.host, None).unwrap();
        generations.iter().all(|&generation| {
            let pr_state = PrState { generation, registered: [generation.min(1), 0], holder: None };
            history.submit(other, Op::In);
            history.complete(other.host, Some(Answer::PrState(pr_state))).is_ok()
        })
    };
    assert!(is_linearizable(&[0, 0]) && is_linearizable(&[0, 1, 1]));
    assert!(!is_linearizable(&[1, 0]) && !is_linearizable(&[1, 2]));
}
