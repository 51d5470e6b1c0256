//! `lus api`: the calls of ceph-iscsi's `rbd-target-api`, for programs that were written for it: the Ceph Dashboard, OpenStack Cinder,
//! `rbd-iscsi-client`.
//!
//! ```text
//!   socket ─server─► guard (address, user) ─request─► turns ─► call (one table) ─► targets, disks, clients, auth ─session─► map, images
//!                                                                   └─► config, info: what is there, in ceph-iscsi's words
//! ```
//!
//! Invariants:
//! - It has no state of its own: any number of instances may run, and each answers for the whole cluster.
//! - A request is carried out to its end, also when its connection breaks: it is never left half done by that.
//! - What does not answer holds up the calls that need it, and no others.
//! - The answers show CHAP secrets. So it runs only where somebody starts it, with a user, a password and a certificate.

mod answer;
mod auth;
mod call;
mod clients;
mod config;
mod disks;
mod gateway;
mod guard;
mod gwcli;
mod info;
mod offer;
mod request;
mod server;
mod settings;
mod targets;
mod turns;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use lus_map::Network;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{Failure, Result};
use crate::output::{Reply, tell};
use crate::session::Session;
pub(crate) use gateway::GATEWAY;
use guard::Guard;

pub(crate) const EXAMPLES: &str = "\
Examples:
    lus api --cert api.crt --key api.key --credentials api.secret --trusted 192.0.2.7,198.51.100.0/24

It answers whoever has the user and the password, and shows them all CHAP secrets. The file with the credentials has the user on its first \
line and the password, of 12 characters at least, on its second. It runs until SIGTERM or Ctrl-C.";

/// `lus api`.
#[derive(Debug, Args)]
pub(crate) struct ApiArgs {
    /// Where to listen
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:5000")]
    listen: SocketAddr,
    /// File with the certificate and its chain (PEM, at most 1 MiB)
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// File with the certificate's key (PEM, at most 1 MiB)
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// File with user and password [default: $LUS_API_USER and $LUS_API_PASSWORD]
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Addresses and networks that may ask, beside this machine
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    trusted: Vec<Network>,
}

impl ApiArgs {
    /// Serves until it is told to end, then ends what is under way, and the session.
    ///
    /// # Errors
    /// Without credentials, certificate, address, or the rights that each call needs.
    pub(crate) async fn run(&self, session: Session) -> Result<Reply> {
        let session = Arc::new(session);
        let served = self.serve(&session).await;
        if let Some(session) = Arc::into_inner(session) {
            session.close().await;
        }
        served.map(|()| Reply::default())
    }

    async fn serve(&self, session: &Arc<Session>) -> Result<()> {
        let guard = Guard::new(guard::credentials(self.credentials.as_deref())?, self.trusted.clone());
        let tls = server::tls(&self.cert, &self.key)?;
        session.map_to_change().await?;
        // Nearly every call reads them: better to say now that they cannot be read.
        session.secrets().await?;
        let cannot = |error: std::io::Error| {
            let errno = error.raw_os_error().map_or(lusd_ceph::Errno::EIO, lusd_ceph::Errno::from_raw);
            Failure::new(errno, format!("cannot listen at {}: {error}", self.listen))
        };
        let listener = TcpListener::bind(self.listen).await.map_err(cannot)?;
        let (mut term, mut interrupt) = (
            signal(SignalKind::terminate()).map_err(cannot)?,
            signal(SignalKind::interrupt()).map_err(cannot)?,
        );
        tell(format_args!("listens at https://{}", listener.local_addr().map_err(cannot)?));
        let stop = async {
            tokio::select! {
                _ = term.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        server::serve(session.clone(), guard, listener, tls, stop).await
    }
}
