//! Simulated processes and machines. The tasks of a paused or crashed process are not polled.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};

use crate::sim::lock;

/// A barrier that blocks its callers while it is shut.
#[derive(Default)]
pub(crate) struct Valve {
    shut: Mutex<bool>,
    opened: Notify,
}

impl Valve {
    pub(crate) fn is_shut(&self) -> bool {
        *lock(&self.shut)
    }

    pub(crate) fn shut(&self) {
        *lock(&self.shut) = true;
    }

    pub(crate) fn open(&self) {
        *lock(&self.shut) = false;
        self.opened.notify_waiters();
    }

    /// Waits until the valve is open.
    pub(crate) async fn pass(&self) {
        loop {
            let opened = self.opened.notified();
            if !self.is_shut() {
                return;
            }
            opened.await;
        }
    }
}

/// The state of a machine's link to RADOS, which is shared by its processes and survives their restarts.
#[derive(Default)]
pub(crate) struct Machine {
    /// While shut, no traffic passes between this machine and RADOS.
    pub(crate) link: Valve,
    /// While shut, this machine's RADOS clients have no monitor that answers.
    pub(crate) monitor: Valve,
    /// While set, this machine's RADOS clients miss every notify except `who`, which asks which daemons are alive.
    pub(crate) loses_notifies: AtomicBool,
    /// While set, the kernel reports that a thread of each process waits for a CPU all the time.
    pub(crate) is_starved: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The number of overlapping pauses. The process runs when this is zero.
    stopped: u32,
    dead: bool,
    wakers: Vec<Waker>,
    tasks: Vec<AbortHandle>,
    /// The number of tasks spawned so far.
    spawned: u64,
}

/// A process, or a thread of one.
pub(crate) struct Process {
    pub(crate) name: String,
    pub(crate) machine: Arc<Machine>,
    state: Mutex<State>,
    resumed: Notify,
    woken: Arc<WakeQueue>,
}

impl Process {
    pub(crate) fn new(name: String, machine: Arc<Machine>) -> Arc<Self> {
        Arc::new(Self {
            name,
            machine,
            state: Mutex::default(),
            resumed: Notify::new(),
            woken: Arc::default(),
        })
    }

    /// Suspends the process, as SIGSTOP does.
    pub(crate) fn stop(&self) {
        lock(&self.state).stopped += 1;
    }

    /// Ends one pause begun by `stop`. The process continues once all overlapping pauses have ended.
    pub(crate) fn resume(&self) {
        let wakers = {
            let mut state = lock(&self.state);
            state.stopped = state.stopped.saturating_sub(1);
            if state.stopped > 0 {
                return;
            }
            std::mem::take(&mut state.wakers)
        };
        self.resumed.notify_waiters();
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Resumes the process, ending all overlapping pauses.
    pub(crate) fn force_resume(&self) {
        lock(&self.state).stopped = 1;
        self.resume();
    }

    /// Aborts all tasks of the process, as SIGKILL would. RADOS operations that it has sent are still delivered.
    pub(crate) fn kill(&self) {
        let tasks = {
            let mut state = lock(&self.state);
            state.dead = true;
            std::mem::take(&mut state.tasks)
        };
        tasks.iter().for_each(AbortHandle::abort);
    }

    pub(crate) fn is_dead(&self) -> bool {
        lock(&self.state).dead
    }

    /// Returns true if the process is neither paused nor dead.
    pub(crate) fn is_running(&self) -> bool {
        let state = lock(&self.state);
        !state.dead && state.stopped == 0
    }

    /// Returns true if the process is running and connected to RADOS.
    pub(crate) fn is_heard(&self) -> bool {
        self.is_running() && !self.machine.link.is_shut()
    }

    /// Waits until the process is running. Never returns if it is dead.
    pub(crate) async fn wait_until_running(&self) {
        loop {
            let resumed = self.resumed.notified();
            let (stopped, dead) = {
                let state = lock(&self.state);
                (state.stopped > 0, state.dead)
            };
            if dead {
                std::future::pending::<()>().await;
            }
            if !stopped {
                return;
            }
            resumed.await;
        }
    }

    /// Spawns a task of this process.
    pub(crate) fn spawn(self: &Arc<Self>, future: impl Future<Output = ()> + 'static) {
        drop(self.run(Box::pin(future)));
    }

    /// Spawns a task of this process, and returns its handle.
    pub(crate) fn run(self: &Arc<Self>, future: Pin<Box<dyn Future<Output = ()>>>) -> JoinHandle<()> {
        let mut state = lock(&self.state);
        let id = state.spawned;
        state.spawned += 1;
        if id == 0 && !state.dead {
            state.tasks.push(tokio::spawn(self.woken.clone().dispatch()).abort_handle());
        }
        let (mut gated, mut waker) = (Gated { process: self.clone(), future }, None);
        drop(state);
        let task = tokio::task::spawn_local(std::future::poll_fn(move |cx| {
            let waker = waker.get_or_insert_with(|| {
                let queue = gated.process.woken.clone();
                Waker::from(Arc::new(OrderedWaker { id, queue, task: cx.waker().clone() }))
            });
            Pin::new(&mut gated).poll(&mut Context::from_waker(waker))
        }));
        let handle = task.abort_handle();
        let mut state = lock(&self.state);
        if state.dead {
            handle.abort();
        }
        state.tasks.retain(|task| !task.is_finished());
        state.tasks.push(handle);
        task
    }

    /// Wraps `future` so that it is polled only while this thread is running.
    pub(crate) fn gate(self: &Arc<Self>, future: impl Future<Output = ()> + 'static) -> Gated {
        Gated { process: self.clone(), future: Box::pin(future) }
    }
}

/// The woken tasks of a process, by id. A `watch` channel wakes its waiters in random order, so the wakeups are
/// collected here and passed to tokio in the order in which the tasks were spawned.
#[derive(Default)]
struct WakeQueue {
    tasks: Mutex<BTreeMap<u64, Waker>>,
    not_empty: Notify,
}

impl WakeQueue {
    async fn dispatch(self: Arc<Self>) {
        loop {
            self.not_empty.notified().await;
            let tasks = std::mem::take(&mut *lock(&self.tasks));
            tasks.into_values().for_each(Waker::wake);
        }
    }
}

/// Wakes a task through the [`WakeQueue`] of its process.
struct OrderedWaker {
    id: u64,
    queue: Arc<WakeQueue>,
    task: Waker,
}

impl Wake for OrderedWaker {
    fn wake(self: Arc<Self>) {
        lock(&self.queue.tasks).insert(self.id, self.task.clone());
        self.queue.not_empty.notify_one();
    }
}

/// A future that is polled only while its process is running.
pub(crate) struct Gated {
    process: Arc<Process>,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

impl Future for Gated {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        {
            let mut state = lock(&self.process.state);
            if state.dead {
                return Poll::Pending;
            }
            if state.stopped > 0 {
                state.wakers.push(cx.waker().clone());
                return Poll::Pending;
            }
        }
        self.future.as_mut().poll(cx)
    }
}
