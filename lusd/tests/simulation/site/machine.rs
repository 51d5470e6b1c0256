//! The applications of one host, and the checks of each of their commands.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::plan::{BEGIN, Burst, HostPlan};
use super::{HEALTHY_LATENCY, Kind, SLOWDOWN, Site};
use crate::data_path::disk::{BLOCK_BYTES, NVME_EXTENT_BYTES};
use crate::pauses::{Host, Io};
use crate::sim::{lock, report};
use crate::{iscsi, nvme};

const SMALL_BYTES: usize = 4096;
const LARGE_BYTES: usize = 1 << 20;

/// Returns data that begins with `number`. All writes share one buffer of consecutive numbers.
pub(crate) fn payload(number: u64, bytes: usize) -> Bytes {
    static NUMBERS: LazyLock<Bytes> =
        LazyLock::new(|| (0..LARGE_BYTES as u64 / 4).flat_map(u64::to_be_bytes).collect());
    NUMBERS.slice(8 * number as usize..8 * number as usize + bytes)
}

pub(crate) fn lba(io: Io) -> u64 {
    (io.slot * NVME_EXTENT_BYTES / BLOCK_BYTES) as u64
}

pub(crate) struct Machine {
    pub(crate) site: Rc<Site>,
    pub(crate) plan: HostPlan,
    /// True while the host's error recovery holds all commands back, as it would on any disk that waits.
    is_stopped: Cell<bool>,
    /// The end of the latest such pause.
    resumed: Cell<Duration>,
    /// The newest number that was written to each LU and slot.
    numbers: RefCell<BTreeMap<(usize, usize), u64>>,
}

impl Machine {
    pub(super) async fn run(site: Rc<Site>, plan: HostPlan) {
        site.sleep_until(plan.boot).await;
        let (is_stopped, resumed, numbers) = Default::default();
        let machine = Rc::new(Self { site, plan, is_stopped, resumed, numbers });
        match machine.plan.kind {
            Kind::LinuxOverNvme => machine.work(nvme::site::Host::new(machine.clone())).await,
            _ => machine.work(iscsi::site::Host::start(machine.clone())).await,
        }
    }

    /// Counts an event for the summary.
    pub(crate) fn count(&self, event: &'static str) {
        self.site.summary.borrow_mut().count(self.plan.kind, event);
    }

    /// Records a value whose range the summary shows.
    pub(crate) fn observe(&self, name: &'static str, value: usize) {
        self.site.summary.borrow_mut().observe(self.plan.kind, name, value);
    }

    /// Fails the run because of a refusal that has harmed the host.
    pub(crate) fn violate(&self, sort: &'static str, text: &str) {
        report!(self.site.cluster.sim, NeedlessRefusal, "{text}");
        self.site.summary.borrow_mut().violate(self.plan.kind, sort, self.site.now(), text);
    }

    /// Begins or ends a pause that does not count towards the latency of the host's commands.
    pub(crate) fn set_stopped(&self, is_stopped: bool) {
        if self.is_stopped.replace(is_stopped) {
            self.resumed.set(self.site.now());
        }
    }

    async fn work(self: &Rc<Self>, host: impl Host + 'static) {
        let (host, mut disks) = (Rc::new(host), JoinSet::new());
        for lu in self.plan.lus.clone() {
            disks.spawn_local(self.clone().use_disk(host.clone(), lu));
        }
        disks.join_all().await;
        self.regain_speed(&*host).await;
    }

    /// Keeps the disks in use until the host is as fast as before the outage.
    async fn regain_speed(&self, host: &impl Host) -> Option<()> {
        while let Some(slowdown) = host.slowdown() {
            if self.site.now() >= self.site.plan.end() + SLOWDOWN {
                self.violate("SLOW AFTER THE OUTAGE", &format!("{:?} still has {slowdown}", self.plan));
                break;
            }
            sleep(Duration::from_millis(500)).await;
            for lu in self.plan.lus.clone() {
                self.execute(host, lu, 0, SMALL_BYTES, true).await?;
            }
        }
        Some(())
    }

    /// Returns `None` after an error.
    async fn use_disk(self: Rc<Self>, host: Rc<impl Host + 'static>, lu: usize) -> Option<()> {
        let site = &self.site;
        if self.plan.boot < BEGIN {
            // A host reads each disk that it discovers.
            self.execute(&*host, lu, 0, SMALL_BYTES, true).await?;
        }
        if let Some(burst) = self.plan.burst {
            if burst.is_repeated {
                sleep(site.cluster.sim.ms(0..=9000)).await;
                self.burst(&host, lu, burst, Duration::ZERO).await?;
            }
            // A disk of a hung pool stays idle, so that nothing warns the daemon of the burst.
            if !site.plan.hangs(lu) {
                self.probe(&*host, lu, burst.at).await?;
            }
            site.sleep_until(burst.at).await;
            self.burst(&host, lu, burst, BEGIN).await?;
        }
        self.probe(&*host, lu, site.plan.end() + Duration::from_secs(5)).await?;
        self.execute(&*host, lu, 0, SMALL_BYTES, true).await
    }

    /// Issues the commands of a burst, and replaces each one that completes before `until`.
    async fn burst(
        self: &Rc<Self>,
        host: &Rc<impl Host + 'static>,
        lu: usize,
        burst: Burst,
        until: Duration,
    ) -> Option<()> {
        let mut slots = JoinSet::new();
        for slot in 0..burst.depth {
            let (machine, host) = (self.clone(), host.clone());
            slots.spawn_local(async move {
                loop {
                    machine.execute(&*host, lu, slot, burst.bytes, burst.is_read).await?;
                    if machine.site.now() >= until {
                        return Some(());
                    }
                }
            });
        }
        slots.join_all().await.into_iter().collect()
    }

    /// Issues a single small or large command now and then.
    async fn probe(&self, host: &impl Host, lu: usize, until: Duration) -> Option<()> {
        let sim = &self.site.cluster.sim;
        loop {
            let next = sim.now() + sim.ms(1000..=40_000);
            if next >= until {
                return Some(());
            }
            self.site.sleep_until(next).await;
            let bytes = if sim.chance(250) { LARGE_BYTES } else { SMALL_BYTES };
            self.execute(host, lu, 0, bytes, sim.chance(300)).await?;
        }
    }

    async fn execute(
        &self,
        host: &impl Host,
        lu: usize,
        slot: usize,
        bytes: usize,
        is_read: bool,
    ) -> Option<()> {
        let (cluster, issued) = (&self.site.cluster, self.site.now());
        let number = self.numbers.borrow().get(&(lu, slot)).unwrap_or(&0) + u64::from(!is_read);
        self.numbers.borrow_mut().insert((lu, slot), number);
        let io = Io { lu, slot, number: (!is_read).then_some(number), bytes };
        self.count("issued");
        let result = if self.site.plan.hangs(lu) || self.site.plan.fills_window(&self.plan) {
            host.execute(io).await
        } else {
            self.execute_in_time(host, io).await
        };
        let found = match result {
            Ok(mut data) if is_read => data.get_u64(),
            Ok(_) => lock(&cluster.lus[lu].disk).number_in(slot),
            Err(error) => {
                let text =
                    format!("{} fails after {:?}: {error}", self.describe(io), self.site.now() - issued);
                self.violate("ERRORS", &text);
                return None;
            }
        };
        if found != number {
            report!(
                cluster.sim,
                LostWrite,
                "{} finds the number {found} instead of {number}",
                self.describe(io)
            );
        }
        self.count("completed");
        Some(())
    }

    /// Executes a command for a healthy pool, and checks its latency while it waits.
    async fn execute_in_time(&self, host: &impl Host, io: Io) -> Result<Bytes, String> {
        let (site, issued, mut is_late) = (&self.site, self.site.now(), false);
        let mut executed = pin!(host.execute(io));
        loop {
            let result = timeout(Duration::from_secs(1), &mut executed).await;
            let latency = if self.is_stopped.get() {
                Duration::ZERO
            } else {
                site.now() - issued.max(self.resumed.get())
            };
            let name =
                if io.bytes == SMALL_BYTES { "healthy 4 KiB I/O (ms)" } else { "healthy larger I/O (ms)" };
            self.observe(name, latency.as_millis() as usize);
            if latency > HEALTHY_LATENCY && !std::mem::replace(&mut is_late, true) {
                let text = format!("{} has waited for {latency:?}", self.describe(io));
                report!(site.cluster.sim, Liveness, "{text}");
                site.summary.borrow_mut().violate(
                    self.plan.kind,
                    "LATE IN A HEALTHY POOL",
                    site.now(),
                    &text,
                );
            }
            if let Ok(result) = result {
                return result;
            }
        }
    }

    fn describe(&self, io: Io) -> String {
        let (plan, lus) = (&self.site.plan, &self.plan.lus);
        format!(
            "{io:?} of {:?} (pools {:?}, owners {:?})",
            self.plan,
            &plan.pools[lus.clone()],
            &plan.owners[lus.clone()]
        )
    }
}
