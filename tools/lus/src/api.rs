//! `lus api`: a REST API compatible with ceph-iscsi's `rbd-target-api`, for its existing clients: the Ceph Dashboard,
//! OpenStack Cinder and `rbd-iscsi-client`.
//!
//! ```text
//! server (TLS) ─► guard (address, password) ─► call (routing) ─► limit (concurrency) ─► handlers ─► LUS map, images
//! ```
//!
//! The handlers in `targets`, `disks`, `clients` and `auth` make changes. Those in `info` and `config` answer queries.
//!
//! Invariants:
//! - The server is stateless. Any number of API servers may run, and each serves the whole cluster.
//! - A request runs to completion even if its connection breaks, so a disconnect never leaves a change half done.
//! - An unresponsive pool or RADOS object delays only the requests that depend on it.
//! - Responses contain CHAP secrets, so the server runs only when started explicitly, with a user, a password and a
//!   certificate.

mod auth;
mod call;
mod cinder;
mod clients;
mod config;
mod disks;
mod gateway;
mod guard;
mod gwcli;
mod info;
mod limit;
mod mappings;
mod removals;
mod request;
mod response;
mod server;
mod settings;
mod side_effects;
mod targets;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use lus_map::Network;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, print_stderr};
use crate::cluster::session::Session;
pub(crate) use gateway::GATEWAY;
use guard::Guard;

pub(crate) const EXAMPLES: &str = "Examples:\
 \n    lus api --cert api.crt --key api.key --credentials api.secret --trusted 192.0.2.7,198.51.100.0/24\
 \n\nAny client with the user name and password can read all CHAP secrets. The credentials file has the user \
 name on its first line and the password (at least 12 characters) on its second. The server runs until SIGTERM \
 or Ctrl-C.";

/// Arguments of `lus api`.
#[derive(Debug, Args)]
pub(crate) struct ApiArgs {
    /// Address and port to listen on
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:5000")]
    listen: SocketAddr,
    /// TLS certificate chain file (PEM, at most 1 MiB)
    #[arg(long, value_name = "FILE")]
    cert: PathBuf,
    /// TLS private key file (PEM, at most 1 MiB)
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// File with the API user name and password [default: $LUS_API_USER and $LUS_API_PASSWORD]
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Client addresses or networks to allow in addition to localhost
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    trusted: Vec<Network>,
    /// Reuse the LUNs of Cinder's nodes without a logout; unsafe if a forced detach leaves a device behind
    #[arg(long)]
    reuse_luns: bool,
}

impl ApiArgs {
    /// Serves requests until SIGTERM or SIGINT, then waits for in-flight requests and disconnects from Ceph.
    ///
    /// # Errors
    /// Fails if the credentials, the certificate or the listen address are unusable, or if the Ceph user lacks the
    /// required cephx caps.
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
        session.load_or_create_map().await?;
        // Almost every API request reads the CHAP secrets, so fail at startup if the secrets are unreadable.
        session.stored_secrets().await?;
        session.create_remembered().await;
        let listen_error = |error: std::io::Error| {
            let errno = error.raw_os_error().map_or(lusd_ceph::Errno::EIO, lusd_ceph::Errno::from_raw);
            Failure::new(errno, format!("cannot listen on {}: {error}", self.listen))
        };
        let listener = TcpListener::bind(self.listen).await.map_err(listen_error)?;
        let (mut term, mut interrupt) = (
            signal(SignalKind::terminate()).map_err(listen_error)?,
            signal(SignalKind::interrupt()).map_err(listen_error)?,
        );
        print_stderr(format_args!("listening on https://{}", listener.local_addr().map_err(listen_error)?));
        let stop = async {
            tokio::select! {
                _ = term.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        server::serve(session.clone(), guard, self.reuse_luns, listener, tls, stop).await
    }
}
