//! `lus orch`: runs the daemons as containers of cephadm, one per node.
//!
//! ```text
//! apply, rm ─► rollout (the order of changes) ─► platform ─► cephadm (its commands)
//!                 └─► plan, service (no I/O)         └─────► store (the journal and the lock)
//! ```

mod apply;
mod cephadm;
mod mgr_module;
mod plan;
mod platform;
mod rm;
mod rollout;
mod service;
mod spec;
mod store;
#[cfg(test)]
mod tests;
mod wait;

use std::time::Duration;

use clap::{Args, Subcommand};
use lusd_ceph::{Cluster, Errno};

use self::cephadm::Cephadm;
use self::plan::State;
use self::service::SERVICE;
use crate::cli::error::{Failure, Result};
use crate::cli::options::Global;
use crate::cli::output::Reply;
use crate::cluster::session::{Session, connect};

/// Subcommands of `lus orch`.
#[derive(Debug, Subcommand)]
pub(crate) enum OrchCommand {
    /// Deploy, upgrade, add and remove gateways with cephadm
    #[command(after_long_help = apply::EXAMPLES)]
    Apply(apply::ApplyArgs),
    /// Remove the gateways that cephadm runs, and keep the disks
    #[command(after_long_help = rm::EXAMPLES)]
    Rm(rm::RmArgs),
    /// Print a service specification for `ceph orch apply`
    #[command(after_long_help = spec::EXAMPLES)]
    Spec(spec::SpecArgs),
}

#[derive(Debug, Args)]
struct Timeout {
    /// Time limit for each wait, such as for a daemon to come up
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
}

impl Timeout {
    fn client<'a>(&self, cluster: &'a Cluster) -> Cephadm<'a> {
        Cephadm { cluster, timeout: Duration::from_secs(self.timeout) }
    }
}

impl OrchCommand {
    /// Runs the subcommand. It connects by itself, because the LUS pool may not exist yet.
    ///
    /// # Errors
    /// ENOENT for an unknown host, EBUSY if a daemon must not stop, EIO if one does not come up.
    pub(crate) async fn run(&self, global: &Global) -> Result<Reply> {
        match self {
            Self::Apply(args) => args.run(global, &args.timeout.client(&connect(global).await?)).await,
            Self::Rm(args) => args.run(global, &args.timeout.client(&connect(global).await?)).await,
            Self::Spec(args) => args.run(global).await,
        }
    }
}

/// Opens the LUS pool. Returns `None` if there is neither a map nor a service yet.
///
/// # Errors
/// EINVAL if the service uses another pool: all its daemons would seem to be down, and safe to stop.
async fn open_session(global: &Global, state: &State) -> Result<Option<Session>> {
    let session = match Session::open(global).await {
        Ok(session) => session.map_if_any().await?.map(|_| session),
        Err(failure) if failure.errno == Errno::ENOENT => None,
        Err(failure) => return Err(failure),
    };
    let (Some(container), pool) = (&state.container, &global.lus_pool) else { return Ok(session) };
    let is_right = match (&session, container.pool()) {
        (None, _) => false,
        (Some(_), Some(its)) => its == pool,
        // `lus orch spec` leaves the default pool to Ceph's configuration.
        (Some(session), None) => {
            let (map, ids) = (session.map().await?, service::ids(state.daemons.keys())?);
            ids.iter().any(|id| map.daemon(id).is_some())
                || state.daemons.values().all(|daemon| daemon.has_failed)
        }
    };
    if !is_right {
        return Err(Failure::invalid(format!(
            "the LUS map of service {SERVICE} is not in pool '{pool}'; name its pool with --lus-pool"
        )));
    }
    Ok(session)
}
