//! Takes the place of the data path tests' virtual clock. The peers run in another process, so the target runs in real time.

pub(crate) struct Handoff;

impl Handoff {
    pub(crate) fn new() -> Self {
        Self
    }

    pub(crate) fn join_with(self, _: &tokio::runtime::Runtime) {}
}

pub(crate) fn count_request() {}
