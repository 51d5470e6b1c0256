//! A virtual clock for each test. It advances only while every thread of that test is blocked.
//!
//! Work therefore takes no time, and neither does waiting for a CPU: a test measures the same durations on an idle machine and on
//! an overloaded one. The test's thread, its gateways and the threads from [`spawn`] and [`spawn_scoped`] share the clock.
//!
//! An initiator that polls in a loop never lets all threads block. Its requests therefore cost a little time: see [`count_request`].
//! Any other loop that never blocks must call [`pass`] or [`tick`] to let timers expire.
//!
//! A wait for a `Mutex` or a `LazyLock` that another test holds counts as blocked. Before a test measures a duration, it should
//! therefore have initialized slow statics, such as the TLS context.

mod thread_state;

use std::cell::{Cell, OnceCell};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::thread::{self, JoinHandle, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use self::thread_state::{State, ThreadState};

/// The resolution of the clock.
pub(crate) const STEP: Duration = Duration::from_millis(10);
/// The minimum real time between two steps of the virtual clock. This limits how far the virtual clock outruns the
/// kernel's TCP timers, which use real time.
const REAL_STEP: Duration = Duration::from_millis(2);
/// Inside [`coarsely`], each advance of the virtual clock is this many steps instead of one.
const COARSE_STRIDE: u32 = 10;
/// The virtual clock advances by one step each time a thread has sent this many commands or pings.
const REQUESTS_PER_STEP: u32 = 256;
/// The virtual clock starts this far ahead of real time, for two reasons. Tokio's paused clock can only be moved
/// forward to match it. Also, the offset makes a test fail if the daemon reads the system clock by mistake.
const AHEAD: Duration = Duration::from_secs(24 * 3600);
/// How long the kernel may postpone the timer wakeups of a thread that runs a tokio runtime. Even with tokio's clock
/// paused, such a thread wakes in real time for its next timer, possibly every millisecond. Without this slack, the
/// virtual clock would rarely find all threads blocked.
const RUNTIME_TIMER_SLACK: Duration = Duration::from_secs(1);
/// The kernel's default timer slack.
const DEFAULT_TIMER_SLACK: Duration = Duration::from_micros(50);

struct Clock {
    start: Instant,
    steps: AtomicU32,
    /// How many [`STEP`]s the virtual clock advances each time all of the test's threads are blocked.
    stride: AtomicU32,
    /// Notifies the tokio runtimes when the virtual clock advances, so that they can fire their timers.
    timers: watch::Sender<()>,
    /// The virtual wake-up times of the threads that are sleeping in [`pass`].
    sleepers: Mutex<Vec<Instant>>,
    deadline_reached: Condvar,
    threads: Mutex<Vec<ThreadState>>,
    /// The number of live [`Handoff`]s: one for each new thread that has yet to join this clock, and one for each
    /// [`pause`] in effect. While this is nonzero, only an explicit [`tick`] advances the clock.
    starting: AtomicUsize,
    /// Held from the check that all threads are blocked until the clock has advanced.
    driving: Mutex<()>,
    /// For each runtime, the number of steps that it has followed.
    runtimes: Mutex<Vec<Weak<AtomicU32>>>,
    stopped: AtomicBool,
}

impl Clock {
    fn now(&self) -> Instant {
        self.start + STEP * self.steps.load(SeqCst)
    }

    fn advance(&self, steps: u32) {
        self.steps.fetch_add(steps, SeqCst);
        self.timers.send_replace(());
        if self.sleepers.lock().unwrap().iter().any(|deadline| *deadline <= self.now()) {
            self.deadline_reached.notify_all();
        }
    }

    /// The sum of the threads' voluntary context switches, or `None` if a thread is not asleep or the clock is paused.
    fn switches_if_asleep(&self) -> Option<u64> {
        let (mut threads, mut at, mut sum) = (self.threads.lock().unwrap(), 0, 0);
        while let Some(thread) = threads.get(at) {
            match thread.state() {
                State::Awake => return None,
                State::Asleep { switches } => (at, sum) = (at + 1, sum + switches),
                State::Exited => drop(threads.swap_remove(at)),
            }
        }
        (self.starting.load(SeqCst) == 0).then_some(sum)
    }

    /// Returns true if all threads are asleep, and none only because of the machine's load. Scans them twice, because
    /// during a single scan a thread could wake an already scanned thread and then block.
    fn is_idle(&self) -> bool {
        self.switches_if_asleep().is_some_and(|first| {
            let is_delayed = self.threads.lock().unwrap().iter().any(ThreadState::is_delayed_by_load);
            !is_delayed && self.switches_if_asleep() == Some(first)
        })
    }

    #[expect(clippy::disallowed_methods, reason = "blocks the clock's own thread, not a shard")]
    fn drive(&self) {
        while !self.stopped.load(SeqCst) {
            let stride = self.stride.load(SeqCst);
            thread::sleep(REAL_STEP * stride);
            let _driving = self.driving.lock().unwrap();
            if self.is_idle() {
                self.advance(stride);
            }
        }
    }
}

/// A thread's reference to its test's virtual clock. The clock stops when the thread with `is_creator` set exits.
struct Current {
    clock: Arc<Clock>,
    is_creator: bool,
}

impl Drop for Current {
    fn drop(&mut self) {
        self.clock.stopped.fetch_or(self.is_creator, SeqCst);
    }
}

thread_local! {
    static CURRENT: OnceCell<Current> = const { OnceCell::new() };
}

fn set_timer_slack(slack: Duration) {
    let thread = std::fs::read_link("/proc/thread-self").expect("procfs");
    let id = thread.file_name().expect("a thread id").to_string_lossy();
    std::fs::write(format!("/proc/{id}/timerslack_ns"), slack.as_nanos().to_string())
        .expect("a thread may set its own timer slack");
}

fn register(clock: Arc<Clock>, is_creator: bool) -> Current {
    clock.threads.lock().unwrap().push(ThreadState::of_caller());
    let injected = clock.clone();
    lusd_common::clock::inject(move || injected.now());
    Current { clock, is_creator }
}

/// The clock of the calling thread. The first call on a test's thread creates it.
fn current() -> Arc<Clock> {
    let create = || {
        // The clock keeps two files open for each thread, and some tests have thousands of sockets.
        let hard = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: hard, maximum: hard })
            .expect("the hard limit is allowed");
        let clock = Arc::new(Clock {
            start: Instant::now() + AHEAD,
            steps: AtomicU32::new(0),
            stride: AtomicU32::new(1),
            timers: watch::Sender::new(()),
            sleepers: Mutex::default(),
            deadline_reached: Condvar::new(),
            threads: Mutex::default(),
            starting: AtomicUsize::new(0),
            driving: Mutex::default(),
            runtimes: Mutex::default(),
            stopped: AtomicBool::new(false),
        });
        let current = register(clock.clone(), true);
        thread::spawn(move || clock.drive());
        current
    };
    CURRENT.with(|current| current.get_or_init(create).clock.clone())
}

/// A handle through which a new thread joins its parent's virtual clock. The clock is paused while the handle exists.
pub(crate) struct Handoff(Arc<Clock>);

impl Handoff {
    pub(crate) fn new() -> Self {
        let clock = current();
        clock.starting.fetch_add(1, SeqCst);
        Self(clock)
    }

    /// Makes the calling thread use this virtual clock.
    fn join(&self) {
        let is_new = CURRENT.with(|current| current.set(register(self.0.clone(), false)).is_ok());
        assert!(is_new, "the thread already has a clock");
    }

    /// Makes the calling thread, and the timers of its single-threaded runtime, use this virtual clock.
    pub(crate) fn join_with(self, runtime: &Runtime) {
        self.join();
        set_timer_slack(RUNTIME_TIMER_SLACK);
        let (clock, mut steps) = (self.0.clone(), self.0.timers.subscribe());
        let followed = Arc::new(AtomicU32::new(0));
        clock.runtimes.lock().unwrap().push(Arc::downgrade(&followed));
        let catch_up = async move || {
            let steps = clock.steps.load(SeqCst);
            let behind = clock.now().saturating_duration_since(tokio::time::Instant::now().into_std());
            tokio::time::advance(behind).await;
            followed.store(steps, SeqCst);
        };
        runtime.block_on(async {
            tokio::time::pause();
            catch_up().await;
        });
        // Keep a `spawn_blocking` task running. Without one, tokio would advance its paused clock to the next timer
        // whenever the runtime is idle.
        let (running, ended) = std::sync::mpsc::sync_channel::<()>(0);
        runtime.spawn_blocking(move || ended.recv());
        runtime.spawn(async move {
            let _running = running;
            while steps.changed().await.is_ok() {
                catch_up().await;
            }
        });
    }
}

impl Drop for Handoff {
    fn drop(&mut self) {
        self.0.starting.fetch_sub(1, SeqCst);
    }
}

/// Stops the clock until the result is dropped. Returns when no step is on its way to a runtime.
#[expect(clippy::disallowed_methods, reason = "blocks the test's own thread, not a shard")]
pub(crate) fn pause() -> impl Drop {
    let (paused, clock) = (Handoff::new(), current());
    drop(clock.driving.lock().unwrap());
    let (steps, runtimes) = (clock.steps.load(SeqCst), clock.runtimes.lock().unwrap().clone());
    while runtimes.iter().filter_map(Weak::upgrade).any(|followed| followed.load(SeqCst) < steps) {
        thread::sleep(REAL_STEP);
    }
    paused
}

fn on_this_clock<T>(work: impl FnOnce() -> T + Send) -> impl FnOnce() -> T + Send {
    let handoff = Handoff::new();
    move || {
        handoff.join();
        // Restore the default timer slack, because a thread spawned from a runtime's thread inherits a much larger one.
        set_timer_slack(DEFAULT_TIMER_SLACK);
        drop(handoff);
        work()
    }
}

/// Starts a thread that shares the caller's clock.
pub(crate) fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    thread::spawn(on_this_clock(work))
}

/// Starts a scoped thread that shares the caller's clock.
pub(crate) fn spawn_scoped<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    work: impl FnOnce() -> T + Send + 'scope,
) -> ScopedJoinHandle<'scope, T> {
    scope.spawn(on_this_clock(work))
}

/// The virtual time.
pub(crate) fn now() -> Instant {
    current().now()
}

/// The virtual time that has passed since `earlier`.
pub(crate) fn since(earlier: Instant) -> Duration {
    now() - earlier
}

/// Blocks until `time` has passed on the virtual clock.
pub(crate) fn pass(time: Duration) {
    pass_with_timeout(time, Duration::MAX);
}

/// Like [`pass`], but returns after `timeout` of real time at the latest.
pub(crate) fn pass_with_timeout(time: Duration, timeout: Duration) {
    let clock = current();
    let deadline = clock.now() + time;
    let mut sleepers = clock.sleepers.lock().unwrap();
    sleepers.push(deadline);
    let (mut sleepers, _) =
        clock.deadline_reached.wait_timeout_while(sleepers, timeout, |_| clock.now() < deadline).unwrap();
    let own = sleepers.iter().position(|other| *other == deadline).expect("pushed above");
    sleepers.swap_remove(own);
}

/// Runs `work` while the virtual clock advances by 100 ms at a time instead of 10 ms. Each advance wakes every runtime,
/// so on a busy machine a wait of many virtual seconds would otherwise take minutes.
pub(crate) fn coarsely<T>(work: impl FnOnce() -> T) -> T {
    let before = current().stride.swap(COARSE_STRIDE, SeqCst);
    let result = work();
    current().stride.store(before, SeqCst);
    result
}

/// Advances the clock by one step at once, for a test whose threads never all block.
pub(crate) fn tick() {
    current().advance(1);
}

/// Counts a command or a ping of the calling thread. After every [`REQUESTS_PER_STEP`] of them the clock advances, unless it is paused.
pub(crate) fn count_request() {
    thread_local! {
        static REQUESTS: Cell<u32> = const { Cell::new(0) };
    }
    REQUESTS.set(REQUESTS.get() + 1);
    if REQUESTS.get().is_multiple_of(REQUESTS_PER_STEP) && current().starting.load(SeqCst) == 0 {
        tick();
    }
}

#[test]
fn clock_does_not_advance_while_a_thread_is_busy() {
    let (begun, real) = (now(), Instant::now());
    let busy = spawn(move || {
        while real.elapsed() < 50 * REAL_STEP {}
        since(begun)
    });
    pass(Duration::from_secs(1));
    assert!(since(begun) >= Duration::from_secs(1));
    // Allow two clock steps, because both threads may block for a moment while the busy thread starts.
    assert!(busy.join().unwrap() <= 2 * STEP);
}

/// Safe code cannot hold the lock of a malloc arena, so this test makes the system call with which glibc waits for one.
#[test]
#[expect(clippy::disallowed_methods, reason = "blocks the test's own threads, not a shard")]
fn clock_does_not_advance_while_a_thread_waits_for_a_lock_of_malloc() {
    use rustix::thread::futex::{self, Flags};
    const CONTENDED: u32 = 2;

    let (lock, is_waiting) = (AtomicU32::new(CONTENDED), AtomicBool::new(false));
    let waited = thread::scope(|scope| {
        // The holder is not on this clock, like a thread of another test.
        scope.spawn(|| {
            while !is_waiting.load(SeqCst) {
                thread::sleep(REAL_STEP);
            }
            thread::sleep(100 * REAL_STEP);
            lock.store(0, SeqCst);
            futex::wake(&lock, Flags::PRIVATE, 1).unwrap();
        });
        let begun = now();
        is_waiting.store(true, SeqCst);
        while lock.load(SeqCst) == CONTENDED {
            let _ = futex::wait(&lock, Flags::PRIVATE, CONTENDED, None);
        }
        since(begun)
    });
    assert_eq!(waited, Duration::ZERO);
    // The clock runs again once the wait is over.
    pass(STEP);
}

#[test]
fn clock_forgets_threads_that_have_exited() {
    (0..10).for_each(|_| spawn(|| ()).join().unwrap());
    crate::gateway::until("only this thread is left", || current().threads.lock().unwrap().len() == 1);
}

#[test]
fn calls_to_count_request_advance_the_virtual_clock_even_if_the_thread_never_blocks() {
    let begun = now();
    (0..10 * REQUESTS_PER_STEP).for_each(|_| count_request());
    assert!(since(begun) >= 10 * STEP);
}
