//! A process re-executes itself while its threads spawn more threads. librados spawns threads at any time, and aborts if that fails.

use lusd::process::HelperSocket;
use std::process::Command;
use std::time::Duration;

use lus_map::Epoch;
use lusd::process::{RestartState, reexec};

const RESTARTS: u32 = 60;
const DONE_MESSAGE: &str = "the last life has ended";

#[test]
fn thread_creation_does_not_fail_during_reexec() {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let child = command
        .args(["--exact", "child_process_reexecs_while_spawning_threads", "--nocapture"])
        .env("LUSD_TEST_RUN_AGAIN", "1")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&child.stdout) + String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success() && printed.contains(DONE_MESSAGE), "{}: {printed}", child.status);
}

/// Runs as the child process of `thread_creation_does_not_fail_during_reexec`. Does nothing when run directly.
#[test]
fn child_process_reexecs_while_spawning_threads() {
    if std::env::var_os("LUSD_TEST_RUN_AGAIN").is_none() {
        return;
    }
    let count = RestartState::of_process().map_or(0, |earlier| earlier.count);
    if count == RESTARTS {
        return eprintln!("{DONE_MESSAGE}");
    }
    for _ in 0..4 {
        std::thread::spawn(|| {
            loop {
                if let Err(error) = std::thread::Builder::new().spawn(|| ()).map(|thread| thread.join()) {
                    eprintln!("no thread: {error}");
                    std::process::abort();
                }
            }
        });
    }
    // Let the four loops start, so that the re-exec races with thread creation.
    std::thread::park_timeout(Duration::from_millis(10));
    panic!(
        "{}",
        reexec(
            RestartState { count: count + 1, up_from: Epoch(1) },
            None,
            HelperSocket::open(None, None),
            &Default::default(),
            None
        )
    );
}
