//! Keeps the socket of a connection that `lus host test` has silenced.

use std::io::ErrorKind;
use std::time::Duration;

use lusd_tasks::registry::Silenced;

use crate::stream::Stream;

/// Interval between checks whether the silence has ended.
const TICK: Duration = Duration::from_millis(100);
/// Maximum size of one read in bytes.
const READ_BYTES: usize = 64 << 10;

/// Sends nothing on `stream`, and drops it when the host closes it or the silence ends. Input is discarded, because a
/// full receive buffer would hide the host's FIN.
pub fn hold(stream: Stream, silenced: Silenced) {
    tokio::task::spawn_local(async move {
        let mut sink = vec![0; READ_BYTES];
        while !silenced.has_ended() {
            let Ok(ready) = tokio::time::timeout(TICK, stream.readable()).await else { continue };
            match ready.and_then(|()| stream.try_read_buf(&mut &mut sink[..])) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Ok(0) | Err(_) => return silenced.note_closed(),
                Ok(_) => tokio::task::yield_now().await,
            }
        }
    });
}
