//! The terminal's width, and the key that ends a live view.

use std::io::{self, IsTerminal, Read};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use tokio::sync::oneshot;

use crate::cli::output::print_stderr;
use crate::cli::signal::Interrupts;

/// Only `main` sets this, so that the output in unit tests does not depend on their terminal.
static FITS_OUTPUT: AtomicBool = AtomicBool::new(false);

/// Makes listings fit the terminal, if stdout is one.
pub(crate) fn fit_output() {
    FITS_OUTPUT.store(true, Relaxed);
}

/// The number of columns that output must fit, if there is a limit. Output for a file or a pipe has none.
pub(crate) fn width() -> Option<usize> {
    let size = FITS_OUTPUT.load(Relaxed).then(|| termios::tcgetwinsize(io::stdout()).ok())??;
    Some(usize::from(size.ws_col)).filter(|columns| *columns > 0)
}

/// Restores the terminal's line mode when it is dropped.
struct SingleKeys(Termios);

impl SingleKeys {
    /// Returns `None` unless this process is in the foreground of the terminal. A change would stop any other.
    fn enable() -> Option<Self> {
        let is_foreground = termios::tcgetpgrp(io::stdin()).ok()? == rustix::process::getpgrp();
        let before =
            termios::tcgetattr(io::stdin()).ok().filter(|_| is_foreground && io::stdout().is_terminal())?;
        // Echo stays on, so that a kill leaves a usable terminal.
        let mut modes = before.clone();
        modes.local_modes.remove(LocalModes::ICANON);
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &modes).ok()?;
        Some(Self(before))
    }
}

impl Drop for SingleKeys {
    fn drop(&mut self) {
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

/// Completes when the user presses `q` or Ctrl-C. Without a terminal it never does, and signals keep their effect.
pub(crate) async fn until_quit() {
    let Some(_keys) = SingleKeys::enable() else { return std::future::pending().await };
    let (mut interrupts, (pressed, quit)) = (Interrupts::catch(), oneshot::channel::<()>());
    std::thread::spawn(move || {
        let _ = io::stdin().lock().bytes().map_while(Result::ok).any(|key| key.eq_ignore_ascii_case(&b'q'));
        drop(pressed);
    });
    tokio::select! {
        _ = quit => {}
        () = interrupts.next() => {}
    }
    print_stderr("");
}
