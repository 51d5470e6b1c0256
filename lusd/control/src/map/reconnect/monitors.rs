//! Restarts a daemon whose RADOS clients have given up on the monitors.
//!
//! Once every monitor has refused a client, librados stops looking for one. That happens if a new key reaches the
//! keyring late, or if the tickets expire while Ceph is down. Only a new client can tell this state from an outage.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::Reconnector;
use super::causes::MONITORS;
use crate::map::register::EndReason;

/// How long new clients must succeed before a daemon that is out of service restarts. After an outage, librados takes up to 30 s to
/// try the monitors again.
const ISOLATED_GRACE: Duration = Duration::from_secs(35);
/// The grace period of a daemon that still serves hosts. librados takes another 30 s to leave a monitor that hangs.
const SERVING_GRACE: Duration = Duration::from_secs(90);

impl Reconnector {
    /// Resolves when only a restart can reconnect the daemon.
    pub(super) async fn until_monitors_are_lost(&self) -> EndReason {
        let is_isolated = || self.is_out_of_service();
        loop {
            until_disconnected(|| self.ask_monitors(), || self.new_client_works(), is_isolated).await;
            warn!("the monitors answer new RADOS clients, but not those of this daemon: it has to restart");
            let isolation = async {
                while !is_isolated() {
                    sleep(MONITORS.interval).await;
                }
            };
            let reason = tokio::select! {
                biased;
                () = isolation => Some(EndReason::Disconnected { can_hand_over: false }),
                reason = self.wait_for_turn() => reason,
            };
            if let Some(reason) = reason {
                return reason;
            }
            info!("restart cancelled: the clients have reconnected, or new ones fail too");
        }
    }

    /// Waits until a serving daemon may restart. Returns `None` if a restart no longer helps. The wait can take minutes,
    /// so a new client is tested again: a daemon that cannot connect would not come back.
    async fn wait_for_turn(&self) -> Option<EndReason> {
        let turn = MONITORS.take_turn(&self.turn, || self.restart_helps());
        // The request for a turn may hang in the disconnected client.
        if let Ok(is_taken) = timeout(2 * MONITORS.deferral_max, turn).await {
            return is_taken.then_some(EndReason::Disconnected { can_hand_over: true });
        }
        while !self.new_client_works().await {
            sleep(MONITORS.interval).await;
        }
        Some(EndReason::Disconnected { can_hand_over: false })
    }

    async fn restart_helps(&self) -> bool {
        timeout(MONITORS.interval, self.ask_monitors()).await.is_err() && self.new_client_works().await
    }

    /// Resolves when the monitors have answered every client. The control client is first, so that during an outage no
    /// request is pending that would keep a data client from shutting down.
    async fn ask_monitors(&self) {
        let _ = self.control.wait_for_latest_osdmap().await;
        for client in self.clients.current() {
            let _ = client.wait_for_latest_osdmap().await;
        }
    }

    async fn new_client_works(&self) -> bool {
        self.read_with_new_client(&MONITORS).await.is_some()
    }
}

/// Resolves when one call of `ask_monitors` has stayed pending while new clients worked for a whole grace period.
async fn until_disconnected<A: Future<Output = ()>, N: Future<Output = bool>>(
    ask_monitors: impl Fn() -> A,
    new_client_works: impl Fn() -> N,
    is_isolated: impl Fn() -> bool,
) {
    loop {
        sleep(MONITORS.interval).await;
        let grace_period = async {
            let mut working_since = None;
            loop {
                sleep(MONITORS.interval).await;
                working_since = new_client_works().await.then(|| working_since.unwrap_or_else(Instant::now));
                let grace = if is_isolated() { ISOLATED_GRACE } else { SERVING_GRACE };
                if working_since.is_some_and(|since| since.elapsed() >= grace) {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            () = ask_monitors() => {}
            () = grace_period => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: u64 = 100_000;

    /// The second at which the daemon restarts, if its own clients are answered from the second `answered` on.
    async fn restart_at(answered: u64, new_works: fn(u64) -> bool, is_isolated: bool) -> Option<u64> {
        let start = Instant::now();
        let watch = until_disconnected(
            || tokio::time::sleep_until(start + Duration::from_secs(answered)),
            || async { new_works(start.elapsed().as_secs()) },
            || is_isolated,
        );
        timeout(Duration::from_secs(3600), watch).await.ok().map(|()| start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn daemon_restarts_once_only_new_clients_are_answered() {
        assert_eq!(restart_at(NEVER, |second| second >= 1000, true).await, Some(1035));
        assert_eq!(restart_at(NEVER, |second| second >= 1000, false).await, Some(1090));
    }

    #[tokio::test(start_paused = true)]
    async fn outage_and_slow_recovery_cause_no_restart() {
        assert_eq!(restart_at(0, |_| panic!("a healthy daemon needs no new client"), false).await, None);
        assert_eq!(restart_at(NEVER, |_| false, true).await, None);
        assert_eq!(restart_at(1030, |second| second >= 1000, true).await, None);
        assert_eq!(restart_at(NEVER, |second| second % 60 < 20, true).await, None);
    }
}
