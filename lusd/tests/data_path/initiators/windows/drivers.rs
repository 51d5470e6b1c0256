//! A host that retries only what Microsoft's published drivers retry: `msdsm` (the DSM) and `classpnp` in
//! github.com/microsoft/Windows-driver-samples. The drivers that Windows ships may differ.

use std::collections::BTreeMap;

use crate::gateway::{Gateway, TARGET};
use crate::initiator::{Answer, Command, Initiator};
use crate::management::TASK_ABORTED;
use crate::reservations::pr_out;

/// The size of the DSM's table of target port groups.
const GROUPS_MAX: usize = 32;
/// How often the class driver repeats a read or write.
const IO_RETRIES: usize = 4;
/// Ends a test in which the DSM would go on retrying.
const DSM_ATTEMPTS_MAX: usize = 32;
const HEAD_OF_QUEUE: u8 = 3;
const ACTIVE_OPTIMIZED: u8 = 0;

/// A host's view of LUN 0.
#[derive(Default)]
pub(super) struct Windows {
    pub(super) paths: Vec<Initiator>,
    /// The target port group of each path.
    tags: Vec<u16>,
    /// The state of each group that the DSM knows.
    pub(super) groups: BTreeMap<u16, u8>,
    /// The space warnings in the event log.
    pub(super) space_warnings: usize,
}

impl Windows {
    /// Logs in to each gateway, and claims the paths.
    pub(super) fn connect(name: &str, gateways: &[Gateway]) -> Self {
        let mut host = Self::default();
        for (path, gateway) in gateways.iter().enumerate() {
            let mut session = gateway.connect();
            session.login(name, TARGET, "").unwrap();
            host.paths.push(session);
            host.tags.push(gateway.service.tasks.view().group_tag);
            host.check_path(path);
        }
        host
    }

    /// Runs a command that the DSM handles itself.
    #[track_caller]
    pub(super) fn manage(&mut self, path: usize, command: &Command) -> Answer {
        let is_retried = |answer: &Answer| {
            answer.status == 2 && matches!(answer.code(), (6, 0x29 | 0x2a | 0x3f, _) | (2, 4, 0x0a))
        };
        let mut answers = (0..DSM_ATTEMPTS_MAX).map(|_| self.paths[path].run(command));
        answers.find(|answer| !is_retried(answer)).expect("the retries end").good()
    }

    /// Reads the states. New groups need room before those that are gone are dropped, and groups with a path are kept.
    fn check_path(&mut self, path: usize) {
        let report = Command::new(&[0xa3, 0x0a, 0, 0, 0, 0, 0, 0, 0x10, 0]);
        let data = self.manage(path, &Command { reads: 0x1000, attribute: HEAD_OF_QUEUE, ..report }).data;
        let state = |group: &[u8]| (u16::from_be_bytes([group[2], group[3]]), group[0] & 0x0f);
        let reported: BTreeMap<_, _> = data[4..].chunks(12).map(state).collect();
        assert!(reported.contains_key(&self.tags[path]), "path {path} is not in {reported:?}");
        self.groups.extend(&reported);
        assert!(self.groups.len() <= GROUPS_MAX, "no room for {} groups", self.groups.len());
        self.groups.retain(|tag, _| reported.contains_key(tag) || self.tags.contains(tag));
    }

    /// The periodic path verification.
    pub(super) fn check_paths(&mut self) {
        (0..self.paths.len()).for_each(|path| self.check_path(path));
    }

    pub(super) fn optimized_paths(&self) -> Vec<usize> {
        (0..self.paths.len()).filter(|path| self.groups[&self.tags[*path]] == ACTIVE_OPTIMIZED).collect()
    }

    /// REGISTER AND IGNORE EXISTING KEY, which must succeed on every path.
    pub(super) fn register(&mut self, key: u64) {
        for path in 0..self.paths.len() {
            self.manage(path, &pr_out(6, 0, 0, key));
        }
    }

    /// Any other reservation command takes the last path, whatever its state.
    pub(super) fn reserve(&mut self, command: &Command) -> Answer {
        self.manage(self.paths.len() - 1, command)
    }

    /// Runs a read or write, and returns what the application gets.
    pub(super) fn io(&mut self, path: usize, command: &Command) -> Answer {
        let tag = self.paths[path].submit(command);
        self.finish_io(path, command, tag)
    }

    /// Like [`Self::io`], for a command that is already submitted. BUSY is not retried, because it can end in a bus reset.
    pub(super) fn finish_io(&mut self, path: usize, command: &Command, tag: u32) -> Answer {
        let mut answer = self.paths[path].answer(tag);
        for _ in 0..IO_RETRIES {
            match (answer.status == 2).then(|| answer.code()) {
                Some((6, 0x2a, 0x06 | 0x07) | (2, 4, 0x0a..=0x0c)) => self.check_path(path),
                Some((6, 0x38, 0x07)) => self.space_warnings += 1,
                Some((6, ..)) => {}
                None if answer.status == TASK_ABORTED => {}
                _ => break,
            }
            answer = self.paths[path].run(command);
        }
        answer
    }
}
