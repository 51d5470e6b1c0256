//! One direction of a TCP connection.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

const MESSAGES_MAX: usize = 4096;

type Message = (Instant, Box<dyn FnOnce()>);

/// Delivers messages in order. A message is the action that its arrival causes.
pub(super) struct Wire {
    messages: mpsc::Sender<Message>,
    held_until: Rc<Cell<Instant>>,
    pub(super) latency: Cell<Duration>,
}

impl Wire {
    pub(super) fn new() -> Self {
        let (messages, mut sent) = mpsc::channel::<Message>(MESSAGES_MAX);
        let held_until = Rc::new(Cell::new(Instant::now()));
        let wire =
            Self { messages, held_until: held_until.clone(), latency: Cell::new(Duration::from_millis(1)) };
        tokio::task::spawn_local(async move {
            while let Some((arrival, deliver)) = sent.recv().await {
                while Instant::now() < arrival.max(held_until.get()) {
                    sleep_until(arrival.max(held_until.get())).await;
                }
                deliver();
            }
        });
        wire
    }

    pub(super) fn send(&self, deliver: impl FnOnce() + 'static) {
        assert!(
            self.messages.try_send((Instant::now() + self.latency.get(), Box::new(deliver))).is_ok(),
            "the wire is full"
        );
    }

    /// Delivers nothing for the next `ms` milliseconds.
    pub(super) fn hold(&self, ms: u64) {
        self.held_until.set(self.held_until.get().max(Instant::now() + Duration::from_millis(ms)));
    }
}
