//! Blocking writes to standard output and standard error.
//!
//! librados sets O_NONBLOCK on standard error if that is a pipe, and `2>&1` shares the flag with standard output. The
//! flag stays, because other processes can share it too, and each new RADOS client would set it again.

use std::io::{self, Write};
use std::time::Duration;

/// Delay before a write to a full pipe is retried.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Waits where the inner writer fails with EAGAIN.
#[derive(Debug)]
pub struct Blocking<W>(pub W);

impl<W: Write> Write for Blocking<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        retry(|| self.0.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        retry(|| self.0.flush())
    }
}

#[expect(clippy::disallowed_methods, reason = "stands in for a blocking write")]
fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(RETRY_DELAY),
            done => return done,
        }
    }
}
