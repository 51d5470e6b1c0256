//! Ends the process if the control plane's runtime stands still. The watchdog runs on that runtime, and so cannot notice.

#![expect(clippy::disallowed_methods, reason = "the guard sleeps on its own thread")]

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::Runtime;

const INTERVAL: Duration = Duration::from_secs(1);
/// The runtime hangs if it misses this many intervals in a row. Counting intervals leaves out a pause of the process.
const MISSED_MAX: u32 = 120;

/// Starts a thread that kills the process if `runtime` runs no task for two minutes, so that the service manager starts it
/// again. A kill runs no exit handler that could hang too, and counts against no disk.
///
/// # Errors
/// If the thread cannot be started.
pub fn guard_runtime(runtime: &Runtime) -> std::io::Result<()> {
    guard(runtime, INTERVAL, MISSED_MAX, || {
        // The log may be the reason for the hang.
        let _ = std::thread::Builder::new()
            .spawn(|| tracing::error!("the control plane hangs; ending the process"));
        std::thread::sleep(INTERVAL);
        let _ = kill_process(getpid(), Signal::KILL);
    })
}

fn guard(
    runtime: &Runtime,
    interval: Duration,
    missed_max: u32,
    on_hang: impl FnOnce() + Send + 'static,
) -> std::io::Result<()> {
    let missed = Arc::new(AtomicU32::new(0));
    let counter = Arc::downgrade(&missed);
    runtime.spawn(async move {
        loop {
            missed.store(0, Relaxed);
            tokio::time::sleep(interval).await;
        }
    });
    // The thread ends with the runtime, which drops the task and its counter.
    let watch = move || {
        while let Some(missed) = counter.upgrade().map(|missed| missed.fetch_add(1, Relaxed)) {
            if missed >= missed_max {
                return on_hang();
            }
            std::thread::sleep(interval);
        }
    };
    std::thread::Builder::new().name("lus-guard".to_owned()).spawn(watch).map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{RecvTimeoutError, channel};

    use super::*;

    /// A runtime of this kind runs no task unless somebody blocks on it.
    fn idle_runtime() -> Runtime {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap()
    }

    #[test]
    fn guard_reports_a_runtime_that_runs_no_task_but_not_one_that_has_ended() {
        for (missed_max, ends, expected) in
            [(3, false, Ok(())), (u32::MAX, true, Err(RecvTimeoutError::Disconnected))]
        {
            let (runtime, (sender, hung)) = (idle_runtime(), channel());
            guard(&runtime, Duration::from_millis(1), missed_max, move || sender.send(()).unwrap()).unwrap();
            let _running = (!ends).then_some(runtime);
            assert_eq!(hung.recv_timeout(Duration::from_secs(120)), expected);
        }
    }
}
