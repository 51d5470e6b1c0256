//! The connection's part in the [round](lusd_tcp::round) of reads and writes.

use std::io::IoSlice;
use std::time::Instant;

use bytes::BytesMut;
use lusd_tcp::round::Endpoint;
use lusd_tcp::stream::Stream;

use super::{Connection, End};

impl Endpoint for Connection {
    type End = End;
    const EOF: End = End::Eof;
    const SEND_TIMED_OUT: End = End::Reset(super::end::SEND_TIMEOUT);
    const RESPONDS_BEFORE_READING: bool = true;

    #[inline]
    fn handle_changes(&mut self, now: Instant) -> Result<(), End> {
        self.apply_changes(now)
    }

    #[inline]
    fn handle_input(&mut self, _: Instant) -> impl Future<Output = Result<impl Sized, End>> {
        self.events()
    }

    #[inline]
    fn send(&mut self) -> Result<(), End> {
        self.write()
    }

    #[inline]
    fn read_target(&mut self) -> (&Stream, &mut BytesMut, usize, Option<&mut Vec<u8>>) {
        let target = self.proto.read_target();
        (&self.stream, target.buf, target.limit, self.replay_log.as_mut().map(|(received, _)| received))
    }

    #[inline]
    fn received(&mut self, n: usize) {
        self.proto.received(n);
    }

    #[inline]
    fn output_slices(&self) -> Option<usize> {
        (self.proto.output_len() > 0).then(|| self.proto.io_slices())
    }

    #[inline]
    fn fill<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> (&'a Stream, usize) {
        (&self.stream, self.proto.fill_io_slices(slices))
    }

    #[inline]
    fn sent(&mut self, n: usize) {
        self.proto.sent(n);
        if let Some((_, sent)) = &mut self.replay_log {
            *sent += n;
        }
    }

    #[inline]
    fn blocked_since(&mut self) -> &mut Option<Instant> {
        &mut self.output_since
    }
}
