//! The hosts, the disks and the outage that a seed selects.

use std::ops::Range;
use std::time::Duration;

use crate::data_path::cluster::DAEMONS;
use crate::sim::Sim;

const HOSTS: usize = 200;
pub(super) const POOLS: usize = 3;
/// The hosts of a crowded site that are not part of the crowd.
const BYSTANDERS: usize = 20;
/// The disks of a host in [`Layout::LargeTargets`]. All but one are in the first pool.
const LARGE_TARGET_LUNS: usize = 6;
/// The hosts log in and work before the outage begins at this time.
pub(super) const BEGIN: Duration = Duration::from_secs(15);

/// A host's initiator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Qemu,
    /// With a command timeout of 120 s.
    Linux,
    LinuxWithShippedFiles,
    Windows,
    LinuxOverNvme,
    FreeBsd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// Hosts of all kinds, and their disks, are spread over all daemons and pools.
    Mixed,
    /// Nearly all hosts are busy QEMUs in the first pool. All hosts use one daemon, which owns all disks.
    CrowdAtOwner,
    /// Nearly all hosts are busy QEMUs in the first pool. All hosts reach the owner through one forwarder.
    CrowdAtForwarder,
    /// Hosts of all kinds have enough busy disks in the first pool to fill their windows, and lose their connections.
    LargeTargets,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    hosts: usize,
    layout: Layout,
    /// Whether idle hosts begin their bursts all at once, or one after the other.
    is_simultaneous: bool,
    hung_pools: usize,
    pub(super) length: Duration,
}

impl Case {
    /// Twelve consecutive seeds give every combination.
    pub(super) fn new(seed: u64, length: Duration) -> Self {
        let layout = [Layout::Mixed, Layout::CrowdAtOwner, Layout::CrowdAtForwarder][(seed % 3) as usize];
        Self {
            hosts: HOSTS,
            layout,
            is_simultaneous: seed % 2 == 1,
            hung_pools: if seed % 4 < 2 { 1 } else { POOLS },
            length,
        }
    }

    pub(super) fn with_large_targets(self) -> Self {
        Self { layout: Layout::LargeTargets, ..self }
    }

    pub(super) fn with_hosts(self, hosts: usize) -> Self {
        Self { hosts, ..self }
    }
}

/// Commands that a host issues at once, for each of its disks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Burst {
    pub(super) at: Duration,
    pub(super) depth: usize,
    pub(super) bytes: usize,
    pub(super) is_read: bool,
    /// The host has also had such a burst before the outage, and may have kept credit from it.
    pub(super) is_repeated: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct HostPlan {
    pub(crate) index: usize,
    pub(crate) kind: Kind,
    /// The daemon at which the host logs in.
    pub(crate) daemon: usize,
    pub(crate) lus: Range<usize>,
    pub(super) boot: Duration,
    /// `None` for a quiet host.
    pub(super) burst: Option<Burst>,
}

pub(crate) struct Plan {
    pub(super) case: Case,
    pub(super) hosts: Vec<HostPlan>,
    /// The owner of each LU.
    pub(super) owners: Vec<usize>,
    /// The pool of each LU.
    pub(super) pools: Vec<usize>,
}

fn pick<T: Copy>(sim: &Sim, values: &[T]) -> T {
    values[sim.index(values.len())]
}

impl Plan {
    pub(super) fn draw(sim: &Sim, case: Case) -> Self {
        let mut plan = Self { case, hosts: Vec::new(), owners: Vec::new(), pools: Vec::new() };
        (0..case.hosts).for_each(|index| plan.add_host(sim, index));
        plan
    }

    /// Returns true if an LU's pool has the outage.
    pub(crate) fn hangs(&self, lu: usize) -> bool {
        self.pools[lu] < self.case.hung_pools
    }

    /// Returns true if an iSCSI host's commands for hung disks can leave no place in the window for its other disks.
    pub(super) fn fills_window(&self, host: &HostPlan) -> bool {
        self.case.layout == Layout::LargeTargets && host.kind != Kind::LinuxOverNvme
    }

    /// Returns the times at which an iSCSI host loses its connection. A rolling restart costs three connections. Hosts that
    /// count the losses, or the new sessions' unit attentions, against their retries get one restart, and the others three.
    pub(crate) fn connection_losses(&self, kind: Kind) -> Vec<Duration> {
        let losses = match kind {
            _ if self.case.layout != Layout::LargeTargets => 0,
            Kind::LinuxWithShippedFiles => 9,
            _ => 3,
        };
        (0..losses).map(|loss| BEGIN + Duration::from_secs(15 + 4 * loss)).collect()
    }

    pub(super) fn end(&self) -> Duration {
        BEGIN + self.case.length
    }

    fn add_host(&mut self, sim: &Sim, index: usize) {
        const OTHERS: [Kind; 5] =
            [Kind::Linux, Kind::LinuxWithShippedFiles, Kind::Windows, Kind::LinuxOverNvme, Kind::FreeBsd];
        let layout = self.case.layout;
        let (is_spread, is_large) =
            (matches!(layout, Layout::Mixed | Layout::LargeTargets), layout == Layout::LargeTargets);
        let is_in_crowd = !is_spread && index >= BYSTANDERS;
        let kind = OTHERS.get(index % 10).copied().filter(|_| !is_in_crowd).unwrap_or(Kind::Qemu);
        let daemon = match layout {
            Layout::Mixed | Layout::LargeTargets => sim.index(DAEMONS),
            Layout::CrowdAtOwner => 0,
            Layout::CrowdAtForwarder => 1,
        };
        let luns = match kind {
            Kind::Qemu => 1,
            _ if is_large => LARGE_TARGET_LUNS,
            _ => pick(sim, &[1, 2, 3]),
        };
        let lus = self.owners.len()..self.owners.len() + luns;
        for lun in 1..=luns {
            self.owners.push(if is_spread { sim.index(DAEMONS) } else { 0 });
            self.pools.push(match lun {
                LARGE_TARGET_LUNS => 1,
                _ if is_in_crowd || is_large => 0,
                _ => pick(sim, &[0, 0, 1, 2]),
            });
        }
        let depth = match kind {
            Kind::Qemu if is_in_crowd && sim.chance(800) => 128,
            Kind::Qemu => pick(sim, &[2, 4, 16, 32, 128, 128]),
            Kind::LinuxOverNvme if luns == 1 => 128,
            _ => 32,
        };
        let kib = match kind {
            _ if is_large => 4,
            Kind::Qemu if is_in_crowd => pick(sim, &[256, 512]),
            Kind::Windows => pick(sim, &[64, 256]),
            Kind::LinuxOverNvme => pick(sim, &[16, 128, 512]),
            _ => pick(sim, &[4, 64, 256, 512, 1024]),
        };
        let at = if sim.chance(200) {
            // This host is busy when the outage begins.
            BEGIN - sim.ms(0..=10)
        } else if self.case.is_simultaneous {
            BEGIN + Duration::from_secs(10) + sim.ms(0..=100)
        } else {
            BEGIN + sim.ms(0..=self.case.length.as_millis() as u64 / 2)
        };
        let (is_read, is_repeated) = (!is_in_crowd && sim.chance(200), sim.chance(200));
        let burst = (is_in_crowd || is_large || sim.chance(650)).then_some(Burst {
            at,
            depth,
            bytes: kib << 10,
            is_read,
            is_repeated,
        });
        let boot = if kind == Kind::Qemu && !is_repeated && sim.chance(100) { at } else { sim.ms(0..=5000) };
        self.hosts.push(HostPlan { index, kind, daemon, lus, boot, burst });
    }
}
