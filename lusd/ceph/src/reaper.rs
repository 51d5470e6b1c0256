//! Background threads that close librados and librbd handles.
//!
//! The last reference to an image or client may be dropped anywhere: in an async task, which must not block, or in a
//! librados or librbd callback, where `rbd_close` and `rados_shutdown` would deadlock waiting for the callback's own
//! thread. `Drop` therefore only queues the work here. Tokio's blocking pool is no alternative: callback threads have
//! no runtime, and the runtime may already be gone.
//!
//! One thread runs from the first connect until the process exits. More are spawned while jobs hang (a close waits for
//! its placement group), and they exit when idle. Process exit waits briefly for queued jobs, because they would
//! otherwise race with librados's static destructors and abort. To be certain, await `Cluster::shutdown` before
//! exiting.

use std::{
    collections::VecDeque,
    io,
    sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError},
    thread,
    time::Duration,
};

/// Maximum number of reaper threads, which close handles. A close blocks its thread while the pool is unresponsive;
/// beyond this limit, further jobs are queued.
const THREADS_MAX: usize = 512;
/// Idle time after which an additional thread exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long process exit waits for handles that are still being closed.
const EXIT_WAIT: Duration = Duration::from_secs(5);

type Job = Box<dyn FnOnce() + Send>;

/// The reaper's job queue and thread counts. `jobs` is bounded by the number of open handles: each handle is queued at
/// most once for closing and once for re-reading its image size.
#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    threads: usize,
    idle: usize,
    /// Number of jobs currently running.
    running: usize,
}

struct Reaper {
    state: Mutex<State>,
    /// Signalled when a job is queued.
    wake: Condvar,
    /// Signalled when a job finishes.
    done: Condvar,
}

static REAPER: OnceLock<Reaper> = OnceLock::new();

fn reaper() -> &'static Reaper {
    REAPER.get_or_init(|| Reaper { state: Mutex::default(), wake: Condvar::new(), done: Condvar::new() })
}

/// Flushes stdout and exits the process immediately. Does not wait for hung calls, and skips the static destructors,
/// which would race with librados's threads.
pub fn exit_immediately(code: u8) -> ! {
    let _ = io::Write::flush(&mut io::stdout());
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code.into()) }
}

/// Like [`exit_immediately`], but first gives the handles that are being closed some time.
pub fn exit_after_closing(code: u8) -> ! {
    wait_at_exit();
    exit_immediately(code)
}

/// Starts the first reaper thread, so that [`run`] cannot fail later.
pub(crate) fn start() -> io::Result<()> {
    let reaper = reaper();
    let mut state = reaper.lock();
    if state.threads > 0 {
        return Ok(());
    }
    reaper.spawn(&mut state)?;
    // SAFETY: the handler takes no arguments and does not unwind. Exit handlers run in reverse order, so it runs before
    // the destructors that librados registered at load time. If registration fails (out of memory), exit merely does
    // not wait.
    unsafe { libc::atexit(wait_at_exit) };
    Ok(())
}

extern "C" fn wait_at_exit() {
    let reaper = reaper();
    let busy = |state: &mut State| state.running > 0 || !state.jobs.is_empty();
    drop(reaper.done.wait_timeout_while(reaper.lock(), EXIT_WAIT, busy));
}

/// Runs `job` on a reaper thread. Never blocks for long and never fails: if no thread is free, the job stays queued.
pub(crate) fn run(job: impl FnOnce() + Send + 'static) {
    let reaper = reaper();
    let mut state = reaper.lock();
    state.jobs.push_back(Box::new(job));
    if state.jobs.len() > state.idle
        && state.threads < THREADS_MAX
        && let Err(error) = reaper.spawn(&mut state)
    {
        tracing::warn!(%error, threads = state.threads, "cannot spawn another reaper thread; closing RADOS handles will be delayed");
    }
    drop(state);
    reaper.wake.notify_one();
}

impl Reaper {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn spawn(&'static self, state: &mut State) -> io::Result<()> {
        thread::Builder::new().name("ceph-reaper".into()).spawn(move || self.work())?;
        state.threads += 1;
        Ok(())
    }

    fn work(&self) {
        let mut state = self.lock();
        loop {
            if let Some(job) = state.jobs.pop_front() {
                state.running += 1;
                drop(state);
                // Keep the thread alive if a job panics, because later jobs depend on it.
                if std::panic::catch_unwind(std::panic::AssertUnwindSafe(job)).is_err() {
                    tracing::error!("closing a RADOS handle panicked");
                }
                state = self.lock();
                state.running -= 1;
                self.done.notify_all();
                continue;
            }
            state.idle += 1;
            let (guard, timeout) =
                self.wake.wait_timeout(state, IDLE_TIMEOUT).unwrap_or_else(PoisonError::into_inner);
            state = guard;
            state.idle -= 1;
            if timeout.timed_out() && state.jobs.is_empty() && state.threads > 1 {
                state.threads -= 1;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier, mpsc};

    use super::*;

    #[test]
    fn background_job_runs_although_earlier_jobs_hang_or_panic() {
        start().unwrap();
        let barrier = Arc::new(Barrier::new(9));
        for _ in 0..8 {
            let barrier = barrier.clone();
            run(move || {
                barrier.wait();
            });
        }
        run(|| panic!("planted"));
        let (sender, receiver) = mpsc::sync_channel(1);
        run(move || sender.send(()).unwrap());
        receiver.recv_timeout(Duration::from_secs(60)).expect("the last job ran beside the hanging ones");
        barrier.wait();
    }
}
