//! A no-op replacement for the data path tests' virtual clock. The initiators and the target are in different processes
//! here, so both use real time.

pub(crate) struct Handoff;

impl Handoff {
    pub(crate) fn new() -> Self {
        Self
    }

    pub(crate) fn join_with(self, _: &tokio::runtime::Runtime) {}
}

pub(crate) fn count_request() {}
