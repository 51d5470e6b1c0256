//! A shard's thread, as a set of tasks that can be stalled together.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::ready;
use std::time::Duration;

use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

pub(super) struct Thread {
    tasks: LocalSet,
    stalled_until: Cell<Option<Instant>>,
}

impl Thread {
    pub(super) fn start() -> Rc<Self> {
        let thread = Rc::new(Self { tasks: LocalSet::new(), stalled_until: Cell::new(None) });
        spawn_local(thread.clone().run());
        thread
    }

    async fn run(self: Rc<Self>) {
        let (mut tasks, mut timer) = (pin!(self.tasks.run_until(pending())), pin!(sleep(Duration::ZERO)));
        poll_fn(|cx| {
            if let Some(until) = self.stalled_until.get().filter(|until| *until > Instant::now()) {
                timer.as_mut().reset(until);
                ready!(timer.as_mut().poll(cx));
            }
            tasks.as_mut().poll(cx)
        })
        .await
    }

    /// Runs `task`, and all local tasks that it spawns, on this thread.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.tasks.spawn_local(task);
    }

    pub(super) fn stall(&self, time: Duration) {
        self.stalled_until.set(self.stalled_until.get().max(Some(Instant::now() + time)));
    }
}
