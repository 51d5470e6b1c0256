//! Acquires the [writer role](crate::writer) from another daemon.

use std::cell::Cell;

use bytes::Bytes;
use lusd_sam::{Command, Note, TaskAttribute};
use lusd_scsi::Status;
use tokio::sync::Mutex;

use super::peer_session::{PeerSession, Reply};
use crate::controller::Controller;
use crate::writer::{self, RoleRequest, Term};

/// One queue's attempts to become the writer of one LU. Writes that were refused together share an attempt.
#[derive(Default)]
pub(super) struct RoleAttempts {
    running: Mutex<()>,
    completed: Cell<u64>,
}

impl RoleAttempts {
    /// Returns the number of completed attempts.
    pub(super) fn completed(&self) -> u64 {
        self.completed.get()
    }

    /// Makes an attempt, unless one has completed since [`completed`](Self::completed) returned `seen`. Both requests
    /// use one session, because a term means nothing to another daemon.
    pub(super) async fn acquire(
        &self,
        seen: u64,
        controller: &Controller,
        session: &dyn PeerSession,
        lun: u64,
        note: Note,
    ) {
        let _running = self.running.lock().await;
        if self.completed.get() != seen {
            return;
        }
        let ask = |request: RoleRequest| async move {
            let (_, replied) = session.submit(Command {
                lun,
                cdb: request.to_cdb(),
                attribute: TaskAttribute::Simple,
                reads: size_of::<Term>() as u32,
                write_data: Bytes::new(),
                note: Some(Box::new(note)),
            });
            match replied.await {
                Ok(Reply::Response(result)) if result.status == Status::Good as u8 => {
                    result.data.first_chunk().copied().map(Term::from_be_bytes)
                }
                _ => None,
            }
        };
        writer::acquire(controller, ask).await;
        self.completed.set(seen + 1);
    }
}
