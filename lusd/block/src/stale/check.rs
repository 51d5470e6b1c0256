//! Names the checks of the rule, so that the simulation can show that each one is needed.

macro_rules! checks {
    ($($(#[doc = $doc:literal])* $name:ident,)*) => {
        /// One check of the rule against stale writes, or of barriers. Only a build with the feature `simulation` can turn it off.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Check { $($(#[doc = $doc])* $name,)* }

        #[cfg(feature = "simulation")]
        impl Check {
            /// All checks.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Turns off `check` on the calling thread, and turns on all others.
            pub fn disable(check: Option<Self>) {
                DISABLED.set(check);
            }
        }
    };
}

checks! {
    /// A command is dated by its host's acknowledgement, not by its arrival.
    Acknowledgement,
    /// A change is late after the stall bound.
    Age,
    /// A confirmed change stays late.
    Confirmation,
    /// A late change starts without a ping if no other session has used the LU.
    Alone,
    /// A late change waits for a ping if other hosts have used the LU.
    OtherHosts,
    /// A late change is refused if its own host has used the LU through another session.
    OwnHost,
    /// The uses before a change of owner are unknown.
    NewOwner,
    /// A use of the blocks of a waiting change counts against it.
    Watch,
    /// A read is a use.
    Reads,
    /// A late change locks its blocks.
    BlockLock,
    /// No command overtakes a late change of its connection on the same blocks.
    Order,
    /// The owner dates a forwarded command by its header.
    ForwardedProof,
    /// The owner refuses a change that its forwarder may have reported as ended.
    PeerLink,
    /// An NVMe controller gets the writer role without a ping only if no other session has used the LU.
    Role,
    /// The owner compares a forwarded change with the barriers since its arrival at the forwarder.
    ForwardedArrival,
    /// An LU's next owner enforces the barriers in its record.
    StoredBarriers,
    /// A change is refused if its host may have sent it before its LUN was mapped or became writable.
    Mapping,
    /// A copy's write to another LU obeys the barriers of the LU that the copy was sent to, also after a move.
    AddressedLu,
    /// The daemon that runs a copy checks that it has not been fenced, before and during each write to another LU.
    FencedOwner,
}

#[cfg(feature = "simulation")]
thread_local! {
    static DISABLED: std::cell::Cell<Option<Check>> = const { std::cell::Cell::new(None) };
}

impl Check {
    /// Returns true unless the simulation has turned the check off.
    #[inline(always)]
    pub fn is_on(self) -> bool {
        #[cfg(feature = "simulation")]
        if DISABLED.get() == Some(self) {
            return false;
        }
        true
    }
}
