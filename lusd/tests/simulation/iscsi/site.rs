//! The iSCSI hosts of [`crate::site`]: their pings, timeouts and retries. Each has one path.

mod depth;
mod driver;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use self::driver::Driver;
use super::pauses::{
    ABORTED_COMMAND, BUSY, FAILURES, IN_TRANSITION, ONE_BUSY, ONE_FAILURE, QEMU_DELAYS_MS, RESET,
    TASK_SET_FULL, WINDOWS_PATIENCE, WINDOWS_TIMEOUT,
};
use super::session::{Submitted, decode};
use crate::data_path::log::End;
use crate::pauses::{self, Io};
use crate::site::{Kind, Machine};

const PING_INTERVAL: Duration = Duration::from_secs(5);
/// QEMU logs in again if this many pings are unanswered when the next one is due.
const QEMU_PINGS: u32 = 3;
const LINUX_PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Twice a timeout of 120 s, because Linux restarts the timer once while the session answers pings.
const LINUX_ATTEMPT: Duration = Duration::from_secs(240);
const ABORT_TIMEOUT: Duration = Duration::from_secs(15);
const NO_TIMEOUT: Duration = Duration::from_secs(86_400);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The default of `kern.cam.da.retry_count`.
const FREEBSD_RETRIES: u32 = 4;
const FREEBSD_BUSY_DELAY: Duration = Duration::from_secs(1);

/// Returns the value that the shipped udev rules write to a sysfs attribute, if the host has those rules.
fn shipped_setting(kind: Kind, attribute: &str) -> Option<i64> {
    let rules = include_str!("../../../../doc/hosts/60-lus.rules");
    let (_, rest) = rules.split_once(&format!("ATTR{{{attribute}}}=\""))?;
    rest.split('"').next()?.parse().ok().filter(|_| kind == Kind::LinuxWithShippedFiles)
}

pub(crate) struct Host {
    machine: Rc<Machine>,
    driver: Rc<Driver>,
    /// Linux aborts one command at a time.
    aborting: Mutex<()>,
}

impl Host {
    pub(crate) fn start(machine: Rc<Machine>) -> Self {
        let driver = Rc::new(Driver::new(machine.clone()));
        spawn_local(driver.clone().run());
        match machine.plan.kind {
            Kind::Qemu => drop(spawn_local(ping_like_qemu(driver.clone()))),
            Kind::Windows => {}
            _ => drop(spawn_local(ping_like_linux(driver.clone()))),
        }
        spawn_local(lose_connections(machine.clone(), driver.clone()));
        Self { machine, driver, aborting: Mutex::default() }
    }

    /// Sends a command once. After a timeout, aborts it if `may_abort` is set, and otherwise resets its LU.
    async fn attempt(&self, io: Io, ticket: u64, may_abort: bool) -> End {
        let (driver, kind) = (&self.driver, self.machine.plan.kind);
        let (session, Submitted { tag, mut response, .. }) =
            driver.send(ticket, Some(io)).await.expect("only pings are dropped");
        let limit = match kind {
            Kind::Linux => LINUX_ATTEMPT,
            Kind::Windows => WINDOWS_TIMEOUT,
            _ => NO_TIMEOUT,
        };
        let abort = async || {
            let _turn = self.aborting.lock().await;
            self.machine.count("aborts");
            !session.has_ended()
                && timeout(ABORT_TIMEOUT, session.abort(driver.lun(io), tag)).await == Ok(true)
        };
        let end = match timeout(limit, &mut response).await {
            Ok(Ok(response)) => decode(response),
            Ok(Err(_)) if session.has_ended() => End::SessionLost,
            Ok(Err(_)) => End::Silent,
            Err(_) => {
                if may_abort && abort().await {
                    session.forget(tag);
                } else {
                    driver.request_reset(io, tag);
                }
                let _ = response.await;
                End::Silent
            }
        };
        driver.finish(io, tag, &end);
        if matches!(end, End::Failed(TASK_SET_FULL, _)) && !driver.has_commands_for(io) {
            self.machine
                .violate("TASK SET FULL FOR AN IDLE DISK", &format!("{io:?} gets TASK SET FULL alone"));
        }
        if !end.is_good() {
            self.machine.count(name(&end));
        }
        end
    }

    /// libiscsi repeats its commands after a login, in their order and at no cost. QEMU counts each status, also the
    /// unit attention of the new session.
    async fn execute_like_qemu(&self, io: Io) -> Result<Bytes, String> {
        let (mut ticket, mut counted) = (self.driver.ticket(), Vec::new());
        loop {
            let end = self.attempt(io, ticket, false).await;
            match (&end, QEMU_DELAYS_MS.get(counted.len())) {
                (End::Good(data), _) => return Ok(data.clone()),
                (End::SessionLost, _) => continue,
                (End::UnitAttention(..), Some(_)) => {}
                (End::Failed(BUSY | TASK_SET_FULL, _), Some(mean)) => {
                    sleep(self.machine.site.cluster.sim.ms(0..=2 * mean)).await
                }
                _ => return Err(format!("{end:?} after {}", counted.join(", "))),
            }
            counted.push(name(&end));
            self.machine.observe("retries used", counted.len());
            ticket = self.driver.ticket();
        }
    }

    /// FreeBSD takes TASK SET FULL for BUSY if the disk has no other command.
    async fn execute_like_freebsd(&self, io: Io) -> Result<Bytes, String> {
        let (ticket, mut retries) = (self.driver.ticket(), 0);
        loop {
            match self.attempt(io, ticket, false).await {
                End::Good(data) => return Ok(data),
                End::SessionLost => {}
                End::Failed(TASK_SET_FULL, _) if self.driver.has_commands_for(io) => {}
                end @ (End::UnitAttention(..) | End::Failed(BUSY | TASK_SET_FULL, _))
                    if retries < FREEBSD_RETRIES =>
                {
                    retries += 1;
                    self.machine.observe("retries used", retries as usize);
                    if let End::Failed(..) = end {
                        sleep(FREEBSD_BUSY_DELAY).await;
                    }
                }
                end => return Err(format!("{end:?} after {retries} retries")),
            }
        }
    }

    async fn execute_like_kernel(&self, io: Io) -> Result<Bytes, String> {
        let kind = self.machine.plan.kind;
        let is_windows = kind == Kind::Windows;
        let limit = if is_windows { FAILURES } else { FAILURES + ONE_FAILURE };
        let counts_retries = shipped_setting(kind, "max_retries") != Some(-1);
        let (ticket, mut issued, mut failures, mut may_abort) =
            (self.driver.ticket(), Instant::now(), 0, !is_windows);
        loop {
            let end = self.attempt(io, ticket, may_abort).await;
            may_abort &= end != End::Silent;
            failures += match end {
                End::Good(data) => return Ok(data),
                End::UnitAttention(RESET, _) => continue,
                End::Failed(BUSY, _) if is_windows => ONE_BUSY,
                End::Failed(BUSY | TASK_SET_FULL, _) | End::Failed(_, IN_TRANSITION) => 0,
                End::Silent
                | End::SessionLost
                | End::UnitAttention(..)
                | End::TaskAborted
                | End::Failed(_, [ABORTED_COMMAND, ..]) => ONE_FAILURE * u32::from(counts_retries),
                _ => limit,
            };
            if failures >= limit {
                let wait = issued.elapsed() + self.machine.site.outage_left();
                let has_timed_out = is_windows && end == End::Silent && wait >= WINDOWS_PATIENCE;
                if !has_timed_out || !self.machine.site.plan.hangs(io.lu) {
                    return Err(format!("{end:?}"));
                }
                // A disk that only waits gives the same error. The application repeats the command.
                self.machine.count("inevitable timeouts");
                (failures, issued) = (0, Instant::now());
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

impl pauses::Host for Host {
    async fn execute(&self, io: Io) -> Result<Bytes, String> {
        match self.machine.plan.kind {
            Kind::Qemu => self.execute_like_qemu(io).await,
            Kind::FreeBsd => self.execute_like_freebsd(io).await,
            _ => self.execute_like_kernel(io).await,
        }
    }

    fn slowdown(&self) -> Option<String> {
        self.driver.slowdown()
    }
}

fn name(end: &End) -> &'static str {
    match end {
        End::Failed(BUSY, _) => "BUSY",
        End::Failed(TASK_SET_FULL, _) => "TASK SET FULL",
        End::UnitAttention(..) => "UNIT ATTENTION",
        End::Silent => "timed out",
        End::SessionLost => "lost with a session",
        _ => "other statuses",
    }
}

/// Ends the host's connections as restarts of its daemon would.
async fn lose_connections(machine: Rc<Machine>, driver: Rc<Driver>) {
    for time in machine.site.plan.connection_losses(machine.plan.kind) {
        machine.site.sleep_until(time).await;
        driver.session().inspect(|session| session.close());
    }
}

/// QEMU's pings queue behind its commands, so a full window makes it log in again every 20 s.
async fn ping_like_qemu(driver: Rc<Driver>) {
    let unanswered = Rc::new(Cell::new(0));
    loop {
        sleep(PING_INTERVAL).await;
        let Some(session) = driver.session() else { continue };
        if unanswered.replace(unanswered.get() + 1) >= QEMU_PINGS {
            session.close();
            continue;
        }
        let (driver, unanswered) = (driver.clone(), unanswered.clone());
        spawn_local(async move {
            if let Some((_, ping)) = driver.send(driver.ticket(), None).await {
                let _ = ping.response.await;
            }
            unanswered.set(0);
        });
    }
}

async fn ping_like_linux(driver: Rc<Driver>) {
    loop {
        sleep(PING_INTERVAL).await;
        let Some(session) = driver.session() else { continue };
        let heard = session.last_status.get();
        if timeout(LINUX_PING_TIMEOUT, session.ping()).await.is_err() && session.last_status.get() == heard {
            session.close();
        }
    }
}
