//! A daemon that is overloaded stays up, and one that hangs does not.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lus_map::MAP_OBJECT;
use tokio::time::{Instant, sleep};

use crate::daemon::Daemon;
use crate::objects::Watch;
use crate::rados::Client;
use crate::takeover;
use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);

/// A daemon, with its control client and one of its data clients.
pub(crate) struct Subject {
    pub(crate) world: Arc<World>,
    pub(crate) daemon: Arc<Daemon>,
    pub(crate) control: Client,
    pub(crate) data: Client,
}

impl Subject {
    async fn start(index: usize) -> Self {
        Self::of(takeover::start(2, 8).await, index)
    }

    pub(crate) fn of(world: Arc<World>, index: usize) -> Self {
        let (daemon, map) = (world.nodes()[index].daemon().expect("a running daemon"), world.map());
        let entry = map.daemon(&daemon.me.id).expect("a registered daemon");
        let client = |addr: &str| Client {
            rados: world.rados.clone(),
            process: daemon.process.clone(),
            addr: addr.into(),
        };
        let control = client(entry.control_addr.as_ref().expect("a control client").as_str());
        let data = client(entry.data_addrs.first().expect("a data client").as_str());
        Self { world, daemon, control, data }
    }

    /// Queues operations in `client` that take the OSDs `seconds`.
    pub(crate) async fn backlog(&self, client: &Client, seconds: u32) {
        const PER_SECOND: u32 = 20;
        self.world.rados.state().throttle(&client.addr, SECOND / PER_SECOND);
        for number in 0..seconds * PER_SECOND {
            drop(client.submit(format!("backlog.{number}"), |_| Ok(())));
        }
        sleep(SECOND / 10).await;
    }

    fn break_watch(&self) {
        let is_own = |watch: &mut Watch| watch.object == MAP_OBJECT && watch.client.addr == self.control.addr;
        let broken: Vec<_> = self.world.rados.state().watches.extract_if(.., is_own).collect();
        assert_eq!(broken.len(), 1);
        broken.into_iter().for_each(Watch::broken);
    }

    /// The seconds until the instance is no longer up, or `None` if it stays up for `seconds`.
    pub(crate) async fn down_within(&self, seconds: u32) -> Option<u64> {
        let begun = Instant::now();
        while self.daemon.is_up(&self.world.map()) {
            if begun.elapsed() >= seconds * SECOND {
                return None;
            }
            sleep(SECOND / 10).await;
        }
        Some(begun.elapsed().as_secs())
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_with_a_backlog_in_a_data_client_stays_up() {
    let subject = Subject::start(1).await;
    subject.backlog(&subject.data, 30).await;
    assert_eq!(subject.down_within(90).await, None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_stays_up_while_its_data_client_waits_ten_seconds_without_a_reply() {
    let subject = Subject::start(1).await;
    subject.world.rados.state().throttle(&subject.data.addr, 10 * SECOND);
    sleep(2 * SECOND).await;
    subject.world.rados.state().throttle(&subject.data.addr, Duration::ZERO);
    assert_eq!(subject.down_within(60).await, None);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_whose_new_watch_waits_behind_a_backlog_stays_up() {
    for index in 0..2 {
        let subject = Subject::start(index).await;
        subject.backlog(&subject.control, 30).await;
        subject.break_watch();
        assert_eq!(subject.down_within(90).await, None, "daemon {index}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_whose_control_client_gets_no_reply_is_declared_down_for_its_lost_watch() {
    let subject = Subject::start(1).await;
    subject.world.rados.state().throttle(&subject.control.addr, 3600 * SECOND);
    subject.break_watch();
    assert!(subject.down_within(10).await.is_some());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn daemon_with_a_hung_callback_thread_is_declared_down_at_once_unless_it_lacks_a_cpu() {
    for (is_starved, seconds) in [(false, 3..=6), (true, 60..=63)] {
        let subject = Subject::start(1).await;
        subject.daemon.process.machine.is_starved.store(is_starved, SeqCst);
        subject.world.rados.state().callbacks(&subject.data.addr).shut();
        let down = subject.down_within(90).await;
        assert!(down.is_some_and(|down| seconds.contains(&down)), "starved: {is_starved}, down: {down:?}");
    }
}
