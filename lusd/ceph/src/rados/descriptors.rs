//! Refuses a new client that could run out of file descriptors while it connects. librados would abort the process.

use parking_lot::Mutex;

/// Each messenger thread has an epoll instance and a pipe.
const PER_MESSENGER_THREAD: usize = 3;
/// For the event loop of the callback threads, the log, the keyring and the first connections.
const PER_CLIENT: usize = 16;

/// The descriptors that connecting clients may still open.
static PROMISED: Mutex<usize> = Mutex::new(0);

/// The descriptors for one client, which other clients leave free until this is dropped.
pub(super) struct Descriptors(usize);

impl Descriptors {
    /// Returns `None` if too few are free.
    pub(super) fn reserve(messenger_threads: usize) -> Option<Self> {
        let count = PER_CLIENT + PER_MESSENGER_THREAD * messenger_threads;
        let mut promised = PROMISED.lock();
        if free().is_some_and(|free| free < *promised + count) {
            return None;
        }
        *promised += count;
        Some(Self(count))
    }
}

/// Returns how many more descriptors the process may open, if that is known.
fn free() -> Option<usize> {
    let mut limit = libc::rlimit { rlim_cur: libc::RLIM_INFINITY, rlim_max: 0 };
    // SAFETY: `limit` is a valid out pointer.
    unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) };
    match std::fs::read_dir("/proc/self/fd") {
        Ok(open) => Some(usize::try_from(limit.rlim_cur).ok()?.saturating_sub(open.count())),
        Err(error) => matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)).then_some(0),
    }
}

impl Drop for Descriptors {
    fn drop(&mut self) {
        *PROMISED.lock() -= self.0;
    }
}
