//! Reads from procfs whether a thread is blocked. Does not allocate, so that it never waits for a lock of malloc itself.

use std::fs::File;
use std::os::unix::fs::FileExt;

/// The second and third arguments of the system call with which glibc waits for one of its locks: `FUTEX_WAIT_PRIVATE`,
/// and the value of a contended lock. Rust's std uses `FUTEX_WAIT_BITSET`, and parking_lot waits on the value 1.
const GLIBC_LOCK_WAIT: [&str; 2] = ["0x80", "0x2"];

pub(super) enum State {
    Awake,
    /// `switches` counts the thread's voluntary context switches.
    Asleep {
        switches: u64,
    },
    Exited,
}

/// One thread's files in procfs.
pub(super) struct ThreadState {
    status: File,
    syscall: File,
}

impl ThreadState {
    pub(super) fn of_caller() -> Self {
        let open = |path| File::open(path).expect("procfs");
        Self { status: open("/proc/thread-self/status"), syscall: open("/proc/thread-self/syscall") }
    }

    pub(super) fn state(&self) -> State {
        let mut buffer = [0; 8192];
        let Some(text) = read(&self.status, &mut buffer) else { return State::Exited };
        if !text.lines().any(|line| line.starts_with("State:\tS")) {
            return State::Awake;
        }
        let count = text.lines().rev().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:\t"));
        State::Asleep { switches: count.expect("a count of context switches").parse().unwrap() }
    }

    /// Returns true if a thread that seems asleep is in fact runnable, or waits for a glibc lock. All tests share the arenas
    /// of malloc, so the holder of such a lock can be a preempted thread of another test, which this clock does not see.
    pub(super) fn is_delayed_by_load(&self) -> bool {
        let mut buffer = [0; 256];
        // The file contains "running", or the number of the system call and its arguments.
        read(&self.syscall, &mut buffer).is_some_and(|text| {
            text.starts_with("running") || text.split(' ').skip(2).take(2).eq(GLIBC_LOCK_WAIT)
        })
    }
}

/// Returns `None` if the read fails, as it does once the thread has exited.
fn read<'a>(file: &File, buffer: &'a mut [u8]) -> Option<&'a str> {
    let len = file.read_at(buffer, 0).ok()?;
    Some(std::str::from_utf8(&buffer[..len]).expect("procfs has text"))
}
