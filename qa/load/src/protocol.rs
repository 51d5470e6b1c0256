//! The operations that a workload needs from a session of either protocol.

use std::time::Instant;

use crate::iscsi::task::Command;
use crate::nvme;
use crate::session::{Completion, Session};
use crate::stream::Stream;
use crate::wire::{Input, Output};

pub(crate) enum AnySession {
    Iscsi(Box<Session>),
    Nvme(Box<nvme::session::Session>),
}

impl AnySession {
    pub(crate) fn in_flight(&self) -> usize {
        match self {
            Self::Iscsi(session) => session.in_flight(),
            Self::Nvme(session) => session.queue.in_flight(),
        }
    }

    pub(crate) fn can_submit(&self) -> bool {
        match self {
            Self::Iscsi(session) => session.can_submit(),
            Self::Nvme(session) => session.queue.can_submit(),
        }
    }

    pub(crate) fn submit(&mut self, command: Command, now: Instant) {
        match self {
            Self::Iscsi(session) => session.submit(command, now),
            Self::Nvme(session) => session.submit(command, now),
        }
    }

    pub(crate) fn handle_input(&mut self, input: &mut Input) -> anyhow::Result<()> {
        match self {
            Self::Iscsi(session) => session.handle_input(input),
            Self::Nvme(session) => session.handle_input(input),
        }
    }

    pub(crate) fn output(&mut self) -> &mut Output {
        match self {
            Self::Iscsi(session) => &mut session.output,
            Self::Nvme(session) => &mut session.queue.output,
        }
    }

    pub(crate) fn completions(&mut self) -> &mut Vec<Completion> {
        match self {
            Self::Iscsi(session) => &mut session.completions,
            Self::Nvme(session) => &mut session.completions,
        }
    }

    pub(crate) fn controller(&mut self) -> Option<&mut nvme::connection::Controller<Stream>> {
        match self {
            Self::Iscsi(_) => None,
            Self::Nvme(session) => Some(&mut session.controller),
        }
    }
}
