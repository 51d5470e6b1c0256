//! The combinations of an outage and a host.

use std::ops::Range;
use std::time::Duration;

use super::{DISKS, FORWARDER, OWNER};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    /// No operation completes.
    HungBackend,
    /// The owner dies, and the next one cannot acquire the disk.
    LostOwner,
    /// The owner releases the disk, and the next one cannot acquire it.
    SlowHandover,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meanwhile {
    Nothing,
    /// A daemon on the host's path is killed, and restarts.
    Kill,
    /// A disk moves as soon as it can.
    Move,
    /// The disks get a QoS limit, and the daemons learn their real object size.
    Limits,
}

/// The host's initiator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Qemu,
    LinuxOnOnePortal,
    /// Linux with dm-multipath, or ESXi.
    Multipath,
    Windows,
    LinuxOverNvme,
}

impl Kind {
    pub(super) const ALL: [Self; 5] =
        [Self::Qemu, Self::LinuxOnOnePortal, Self::Multipath, Self::Windows, Self::LinuxOverNvme];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Luns {
    One,
    Several,
    /// The outage affects only one of several.
    Mixed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    One,
    Window,
    /// A window of large commands.
    Large,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Case {
    pub(super) outage: Outage,
    pub(crate) length: Duration,
    pub(super) meanwhile: Meanwhile,
    pub(crate) host: Kind,
    is_forwarded: bool,
    pub(super) luns: Luns,
    pub(super) depth: Depth,
}

/// Removes the lowest digit from `index`, in a base that is the number of `values`.
fn pick<T: Copy>(index: &mut usize, values: &[T]) -> T {
    let value = values[*index % values.len()];
    *index /= values.len();
    value
}

impl Case {
    /// Returns `None` if `index` is beyond the last combination.
    fn new(mut index: usize) -> Option<Self> {
        let at = &mut index;
        let case = Self {
            outage: pick(at, &[Outage::HungBackend, Outage::LostOwner, Outage::SlowHandover]),
            length: Duration::from_secs(pick(at, &[30, 8 * 60])),
            meanwhile: pick(at, &[Meanwhile::Nothing, Meanwhile::Kill, Meanwhile::Move, Meanwhile::Limits]),
            host: pick(at, &Kind::ALL),
            is_forwarded: pick(at, &[false, true]),
            luns: pick(at, &[Luns::One, Luns::Several, Luns::Mixed]),
            depth: pick(at, &[Depth::One, Depth::Window, Depth::Large]),
        };
        (index == 0).then_some(case)
    }

    /// Returns all combinations in a random order, those with a short outage first.
    pub(super) fn all() -> Vec<Self> {
        // QEMU has a session for each LUN.
        let is_possible = |case: &Self| case.host != Kind::Qemu || case.luns == Luns::One;
        let mut all: Vec<_> = (0..).map_while(Self::new).filter(is_possible).collect();
        fastrand::Rng::with_seed(0).shuffle(&mut all);
        all.sort_by_key(|case| case.length);
        all
    }

    /// Returns the daemon that has the host's floating portal, or the first of its two paths.
    pub(crate) fn first_path(self) -> usize {
        if self.is_forwarded { FORWARDER } else { OWNER }
    }

    /// Returns the disks that have the outage.
    pub(crate) fn affected(self) -> Range<usize> {
        0..if self.luns == Luns::Several { DISKS } else { 1 }
    }
}
