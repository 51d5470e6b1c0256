//! A no-op replacement for the data path tests' virtual clock. The initiators and the target are in different processes
//! here, so both use real time.

use std::time::Duration;

pub(crate) const STEP: Duration = Duration::ZERO;

pub(crate) struct Handoff;

impl Handoff {
    pub(crate) fn new() -> Self {
        Self
    }

    pub(crate) fn join_with(self, _: &tokio::runtime::Runtime) {}
}

pub(crate) fn count_request() {}

#[expect(clippy::disallowed_methods, reason = "blocks a test's own thread, not a shard")]
pub(crate) fn pass_with_timeout(_: Duration, timeout: Duration) {
    std::thread::sleep(timeout);
}
