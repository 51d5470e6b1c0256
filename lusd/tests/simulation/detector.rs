//! An extra `WatchDetector`, for simulation runs that disable one of its safety rules. This detector polls the map's
//! watcher list at random intervals and without a timeout. The oracle checks its verdicts on which daemons are down,
//! but the verdicts never change the map.

use std::sync::Arc;

use lus_map::WatchDetector;
use lus_map::liveness::watchers::Rules;
use tokio::time::{Instant, sleep};

use crate::daemon::Daemon;

pub(crate) async fn run(daemon: Arc<Daemon>, rules: Rules) {
    let mut detector = WatchDetector::with_rules(daemon.me.clone(), rules);
    let begun = Instant::now();
    loop {
        let map = daemon.maps.borrow().clone();
        let poll_start = Instant::now();
        let poll = daemon.store.watchers().await;
        let watchers = poll.as_ref().map(|watchers| &watchers[..]);
        let verdicts = detector.record_poll(poll_start - begun, poll_start.elapsed(), &map, watchers);
        daemon.oracle.check_verdicts(&daemon.me, &map, &verdicts);
        let soon = daemon.sim.chance(300);
        sleep(if soon { daemon.sim.ms(10..=150) } else { daemon.sim.ms(150..=1000) }).await;
    }
}
