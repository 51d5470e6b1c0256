//! `lus orch rm`: removes the service.

use std::collections::BTreeSet;

use clap::Args;
use lus_map::{DaemonId, Iqn};
use lusd_ceph::Errno;

use super::cephadm::Cephadm;
use super::platform::LiveCluster;
use super::rollout::Rollout;
use super::service::{self, SERVICE};
use super::store::{self, Store};
use super::{Timeout, mgr_module, open_session};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::options::{Global, Really};
use crate::cli::output::{Reply, first_few, print_stderr};
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus orch rm

Stops and removes all gateways that cephadm runs, with their users and keyrings. --yes-i-really-mean-it is required while hosts \
are logged in. The RBD images and the LUS map stay, so lus orch apply serves the same disks again. If the map has no other daemon, a manager \
module that lus orch apply has installed is disabled, which restarts the managers. After an interruption, repeat the command.";

/// Arguments of `lus orch rm`.
#[derive(Debug, Args)]
pub(crate) struct RmArgs {
    #[command(flatten)]
    really: Really,
    #[command(flatten)]
    pub(super) timeout: Timeout,
}

fn no_service() -> Failure {
    Failure::not_found(format!("cephadm has no service {SERVICE}")).with_kind(Kind::Absent)
}

impl RmArgs {
    pub(super) async fn run(&self, global: &Global, cephadm: &Cephadm<'_>) -> Result<Reply> {
        cephadm.require_ready().await?;
        let session = open_session(global, &cephadm.state().await?).await?.ok_or_else(no_service)?;
        let removed = self.remove(cephadm, &session).await;
        session.close().await;
        removed.map(|()| Reply::done(format!("service {SERVICE} removed; the disks and the LUS map remain")))
    }

    async fn remove(&self, cephadm: &Cephadm<'_>, session: &Session) -> Result<()> {
        let platform = LiveCluster {
            session,
            cephadm,
            store: Store::lock(session).await?,
            pools: &[],
            unreachable: BTreeSet::new(),
        };
        let (state, mut journal) = (cephadm.state().await?, store::load(session).await?);
        journal.adopt(&state);
        let exists = state.container.is_some() || !journal.members.is_empty();
        if exists {
            if let Some((_, failure)) = cephadm.check_hosts(&[], &journal.members).await?.pop_first() {
                return Err(failure);
            }
            if !self.really.yes {
                require_unused(session, &service::ids(state.daemons.keys())?).await?;
            }
            print_stderr(format_args!("removing the service {SERVICE}"));
            Rollout { platform: &platform, journal, timeout: cephadm.timeout, may_interrupt: true }
                .remove_all()
                .await?;
        }
        let is_last = session.map().await?.daemons().next().is_none();
        if is_last {
            mgr_module::uninstall(cephadm).await?;
        }
        if exists { Ok(()) } else { Err(no_service()) }
    }
}

/// Fails if a host has a session with one of the daemons `ids`.
async fn require_unused(session: &Session, ids: &[DaemonId]) -> Result<()> {
    let map = session.map().await?;
    let targets: Vec<Iqn> = map.targets().map(|target| target.iqn.clone()).collect();
    let logins = session.logins_and_sessions(&targets).await?;
    let paths = targets.iter().flat_map(|target| logins.paths(&map, target));
    let affected = paths.filter(|(_, paths)| paths.all_daemons(&map).into_iter().any(|id| ids.contains(id)));
    let hosts: BTreeSet<String> = affected.map(|(host, _)| host.to_owned()).collect();
    if hosts.is_empty() {
        return Ok(());
    }
    let hosts = first_few(hosts.into_iter());
    Err(Failure::new(
        Errno::EBUSY,
        format!("hosts are logged in: {hosts}; pass --yes-i-really-mean-it to disconnect them"),
    ))
}
