//! Handlers for fatal signals. These include the SIGABRT of a failed assertion in librados or librbd.

use std::io;
use std::sync::Arc;

use signal_hook::consts::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGSEGV};
use signal_hook::low_level::emulate_default_handler;

/// A signal that terminates the process because of a program fault.
#[derive(Debug, PartialEq, Eq)]
pub struct FatalSignal {
    number: i32,
    /// The strsignal(3) description, which Ceph's daemons also use.
    pub name: &'static str,
}

/// The signals that get a handler.
static ALL: [FatalSignal; 5] = [
    FatalSignal { number: SIGABRT, name: "Aborted" },
    FatalSignal { number: SIGBUS, name: "Bus error" },
    FatalSignal { number: SIGFPE, name: "Floating point exception" },
    FatalSignal { number: SIGILL, name: "Illegal instruction" },
    FatalSignal { number: SIGSEGV, name: "Segmentation fault" },
];

impl FatalSignal {
    /// The signal that abort(3) raises.
    pub const ABORT: &'static Self = &ALL[0];

    /// Terminates the process with this signal's default action, which dumps core where that is enabled.
    pub fn terminate_process(&self) -> ! {
        // `emulate_default_handler` returns only for a signal that it does not know.
        let _ = emulate_default_handler(self.number);
        std::process::abort()
    }
}

/// Installs handlers so that a thread that receives a fatal signal calls `handler` and then terminates the process with
/// that signal. The second argument is true for a program fault, and false if another process sent the signal or
/// memory ran out.
///
/// `handler` may deadlock, because the interrupted code may hold any lock, including the allocator's. Another thread
/// must therefore call [`FatalSignal::terminate_process`] after a timeout.
///
/// # Errors
/// Fails if a handler cannot be installed.
pub fn on_fatal_signal(
    handler: impl Fn(&'static FatalSignal, bool) + Send + Sync + 'static,
) -> io::Result<()> {
    let handler = Arc::new(handler);
    for signal in &ALL {
        let handler = handler.clone();
        let action = move |info: &libc::siginfo_t| {
            // Rust and C++ both abort right after a failed allocation, which has set errno.
            let lacks_memory =
                signal.number == SIGABRT && io::Error::last_os_error().raw_os_error() == Some(libc::ENOMEM);
            // SAFETY: a code of at most SI_USER means that a process sent the signal, and the kernel has stored its ID.
            let sender = (info.si_code <= libc::SI_USER).then(|| unsafe { info.si_pid() });
            handler(
                signal,
                !lacks_memory && sender.is_none_or(|pid| u32::try_from(pid) == Ok(std::process::id())),
            );
            signal.terminate_process()
        };
        // SAFETY: the action is not async-signal-safe: it allocates and takes locks, so it can deadlock or see
        // half-updated data. That is acceptable because the interrupted code never resumes, and the process would have
        // terminated here anyway.
        unsafe { signal_hook_registry::register_unchecked(signal.number, action) }?;
    }
    Ok(())
}
