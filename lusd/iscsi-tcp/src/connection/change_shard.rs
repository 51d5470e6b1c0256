//! Moves a connection to the shard of the session that it is joining. The new shard replays the login bytes received so
//! far.

use tracing::warn;

use super::{Accepted, Connection, End, LoginReplay};

impl Connection {
    /// Hands the connection over to shard `index`, which runs its session.
    pub(super) fn change_shard(self, index: usize) {
        let Self { shard, service, stream, replay_log, handle, seed, via, .. } = self;
        let tasks = service.tasks.clone();
        let (received, sent) = replay_log.unwrap_or_default();
        let replay = Some(LoginReplay { seed, received, sent });
        match stream.into_std() {
            Ok(stream) => shard
                .service
                .send_to_shard(index, Box::new(Accepted { service, stream, cipher: None, replay, via })),
            Err(err) => warn!(%err, "cannot move a connection to its session's shard; connection closed"),
        }
        tasks.sessions.socket_closed();
        tasks.sessions.unregister(&handle, None);
    }

    /// Replays the login traffic that another shard handled, without resending responses.
    pub(super) async fn replay_login(&mut self, begun: &LoginReplay) -> Result<(), End> {
        let (mut rest, mut sent) = (&begun.received[..], begun.sent);
        while !rest.is_empty() {
            let target = self.proto.read_target();
            let n = target.limit.min(rest.len());
            if n == 0 {
                return Err(End::Reset("cannot replay the login on the session's shard"));
            }
            target.buf.extend_from_slice(&rest[..n]);
            rest = &rest[n..];
            self.note_received(&begun.received[begun.received.len() - rest.len() - n..][..n]);
            self.proto.received(n);
            self.events().await?;
            let again = sent.min(self.proto.output_len());
            self.proto.sent(again);
            sent -= again;
        }
        Ok(())
    }

    pub(super) fn note_received(&mut self, bytes: &[u8]) {
        if let Some((received, _)) = &mut self.replay_log {
            received.extend_from_slice(bytes);
        }
    }
}
