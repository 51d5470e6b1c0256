//! Cancellation of a command that another daemon executes.

use std::cell::Cell;
use std::rc::Rc;

use tokio::sync::Notify;

/// Lets the submitter of a forwarded command cancel it and wait for it to finish.
#[derive(Debug, Default)]
pub struct CancelToken {
    cancelled: Cell<bool>,
    finished: Cell<bool>,
    on_cancel: Notify,
    on_finish: Notify,
}

impl CancelToken {
    /// Requests cancellation of the forwarded command. No part of the command starts after its outcome has been
    /// delivered.
    pub fn cancel(&self) {
        self.cancelled.set(true);
        self.on_cancel.notify_one();
    }

    /// Returns true if cancellation was requested.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.get()
    }

    /// Returns true if the command has finished.
    pub fn is_finished(&self) -> bool {
        self.finished.get()
    }

    /// Waits until the command has finished.
    pub async fn wait_finished(&self) {
        let ended = self.on_finish.notified();
        if !self.finished.get() {
            ended.await;
        }
    }

    /// Waits until cancellation is requested.
    pub async fn wait_cancelled(&self) {
        while !self.cancelled.get() {
            self.on_cancel.notified().await;
        }
    }
}

/// Marks a forwarded command as finished when dropped, whatever its outcome.
pub struct FinishGuard(pub Rc<CancelToken>);

impl Drop for FinishGuard {
    fn drop(&mut self) {
        self.0.finished.set(true);
        self.0.on_finish.notify_waiters();
    }
}
