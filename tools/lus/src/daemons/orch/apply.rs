//! `lus orch apply`: checks the request, and rolls it out.

use std::collections::BTreeSet;

use clap::Args;
use lus_map::caps::PoolNamespace;
use lus_map::command;
use lusd_ceph::Errno;
use serde_json::json;

use super::cephadm::Cephadm;
use super::plan::{self, Action, Journal, SPECIFICATION_STEP, State, Step};
use super::platform::{LiveCluster, caps_change, is_running, require_redundant, with_liveness};
use super::rollout::Rollout;
use super::service::{self, Container, SERVICE};
use super::store::{self, Store};
use super::{Timeout, mgr_module, open_session};
use crate::cli::error::{Failure, Result};
use crate::cli::options::Global;
use crate::cli::output::{Reply, count, first_few, print_stderr};
use crate::cluster::caps::user;
use crate::cluster::session::Session;
use crate::daemons::daemon::auth;
use crate::daemons::init;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus orch apply gw1 gw2 --image registry.example.com/lus:VERSION
    lus orch apply gw1 gw3 --image registry.example.com/lus:VERSION --dry-run

Runs the image on exactly these nodes. Removing the gateways of other nodes needs --prune. Creates the LUS pool and the daemons' users \
if necessary. Gateways change one at a time, and stop only when lus daemon ok-to-stop agrees. If a daemon does not come \
up, the previous image is restored and the command fails. After an interruption, repeat the command.

A service that was deployed from lus orch spec is adopted. Your edits to its specification are kept.";

/// Arguments of `lus orch apply`.
#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    /// All nodes that should run a daemon, as named by `ceph orch host ls`
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Container image, built by tools/container/build
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    image: String,
    /// Grant access to the images in POOL or POOL/NAMESPACE, as lus daemon auth does (repeatable)
    #[arg(long = "pool", value_name = "POOL", value_parser = auth::parse_pool)]
    pools: Vec<PoolNamespace>,
    /// Also install the manager module, which shows LUS health in ceph -s. Redeploys the managers
    #[arg(long)]
    mgr_module: bool,
    /// Remove the gateways of the nodes that are not listed, with their users and their backups
    #[arg(long)]
    prune: bool,
    /// Check the nodes and show the steps, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Allow restarting the only gateway or an unresponsive one, and stopping gateways that have a host's last path
    #[arg(long)]
    yes_i_really_mean_it: bool,
    #[command(flatten)]
    pub(super) timeout: Timeout,
}

fn parse_image(text: &str) -> std::result::Result<String, String> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/:@[]".contains(c));
    match is_plain && !text.is_empty() && !text.starts_with('-') {
        true => Ok(text.to_owned()),
        false => Err("--image must be a name such as registry.example.com/lus:TAG".to_owned()),
    }
}

impl ApplyArgs {
    pub(super) async fn run(&self, global: &Global, cephadm: &Cephadm<'_>) -> Result<Reply> {
        service::ids(&self.hosts)?;
        cephadm.require_ready().await?;
        cephadm.await_purge().await?;
        cephadm.managed_specification(SERVICE).await?;
        let state = cephadm.state().await?;
        let session = open_session(global, &state).await?;
        let journal = match &session {
            Some(session) => store::load(session).await?,
            None => Journal::default(),
        };
        let unreachable = self.check(cephadm, session.as_ref(), &state, &journal).await?;
        let installs_module = self.mgr_module && mgr_module::is_needed(cephadm, &journal).await?;
        if self.dry_run {
            let container = self.container(global, cephadm, &journal).await?;
            return self
                .preview(cephadm, session.as_ref(), state, journal, &container, installs_module)
                .await;
        }
        let session = match session {
            Some(session) => session,
            None => {
                print_stderr(format_args!("creating the pool '{}' and the LUS map", global.lus_pool));
                init::run(global, &init::InitArgs::default()).await?;
                Session::open(global).await?
            }
        };
        let steps = self.roll_out(global, cephadm, &session, unreachable, installs_module).await;
        session.close().await;
        let done = format!("{} up with {}", count(self.hosts.len(), "gateway"), self.image);
        let steps = steps?;
        let reply = self.reply(&[], &steps, installs_module).note(done);
        Ok(if steps.is_empty() {
            reply.note("the gateways already had this image name; a rebuilt image needs a new tag")
        } else {
            reply
        })
    }

    /// Makes the checks that precede the first change. Returns the hosts to remove that cephadm cannot reach.
    async fn check(
        &self,
        cephadm: &Cephadm<'_>,
        session: Option<&Session>,
        state: &State,
        journal: &Journal,
    ) -> Result<BTreeSet<String>> {
        let involved = state.daemons.keys().chain(&state.placement).chain(&journal.members);
        let leaving: BTreeSet<String> = involved.filter(|host| !self.hosts.contains(host)).cloned().collect();
        service::ids(self.hosts.iter().chain(&leaving))?;
        print_stderr(format_args!("checking {}", count(self.hosts.len() + leaving.len(), "host")));
        let unreachable = cephadm.check_hosts(&self.hosts, &leaving).await?;
        for place in &self.pools {
            cephadm.cluster.pool(&place.pool, None).await.map_err(|error| match error.is_not_found() {
                true => Failure::not_found(format!("unrecognized pool '{}'", place.pool)),
                false => error.into(),
            })?;
        }
        let Some(session) = session else { return Ok(BTreeSet::new()) };
        for (host, failure) in &unreachable {
            if is_running(session, &service::id(host)?).await? {
                return Err(failure.clone());
            }
        }
        if !self.yes_i_really_mean_it {
            require_redundant(
                session,
                &service::ids(leaving.iter().filter(|host| state.daemons.contains_key(*host)))?,
            )
            .await?;
        }
        let removed =
            Vec::from_iter(leaving.iter().filter(|host| state.daemons.contains_key(*host)).cloned());
        if !(removed.is_empty() || self.prune || self.dry_run || self.yes_i_really_mean_it) {
            let why = format!(
                "this would remove the gateways on {}, with their backups; list those nodes too, or pass --prune",
                first_few(removed.into_iter())
            );
            return Err(Failure::new(Errno::EBUSY, why));
        }
        for host in self
            .hosts
            .iter()
            .filter(|host| !state.daemons.contains_key(*host) && !state.placement.contains(*host))
        {
            let id = service::id(host)?;
            if is_running(session, &id).await? {
                let stop = command!("systemctl disable --now ceph-lus@{}", id);
                let why = format!(
                    "lus.{id} already runs outside cephadm; when it is ok to stop, run on its node: {stop}"
                );
                return Err(Failure::new(Errno::EEXIST, why));
            }
        }
        Ok(unreachable.into_keys().collect())
    }

    /// The container that all daemons should run in.
    async fn container(
        &self,
        global: &Global,
        cephadm: &Cephadm<'_>,
        journal: &Journal,
    ) -> Result<Container> {
        let fsid = cephadm.cluster.fsid();
        let deployed = cephadm.state().await?.container;
        let new = Container::new(&self.image, fsid, &global.lus_pool);
        let base = deployed.as_ref().map_or(&new, |current| journal.edited(current));
        let mut container = base.upgraded(&self.image, &global.lus_pool);
        match cephadm.init_image().await? {
            Some(image) => container.isolate_key(fsid, &image),
            None => print_stderr(
                "warning: before Ceph 19, each container sees all keyrings in its node's /etc/ceph",
            ),
        }
        Ok(container)
    }

    async fn preview(
        &self,
        cephadm: &Cephadm<'_>,
        session: Option<&Session>,
        mut state: State,
        mut journal: Journal,
        container: &Container,
        installs_module: bool,
    ) -> Result<Reply> {
        let mut lines = Vec::new();
        match session {
            Some(session) => state = with_liveness(session, state).await?,
            None => lines.push("create the LUS pool and the LUS map\n".to_owned()),
        }
        lines.extend(
            journal
                .pending
                .iter()
                .map(|pending| format!("{}: finish or undo an interrupted deployment\n", pending.host)),
        );
        if let Some(session) = session {
            for host in &self.hosts {
                lines.extend(caps_change(session, host, &self.pools).await?.map(|line| line + "\n"));
                if state.daemons.contains_key(host) && !cephadm.has_keyring(host).await? {
                    lines.push(format!("{host}: deliver the keyring\n"));
                }
            }
        }
        journal.adopt(&state);
        let steps = plan::steps(&state, &journal, &self.hosts, container);
        lines.extend(steps.iter().map(|step| format!("{step}\n")));
        if steps.is_empty() && !state.specifies(&self.hosts, container) {
            lines.push(format!("{SPECIFICATION_STEP}\n"));
        }
        lines.extend(installs_module.then(|| "install the manager module\n".to_owned()));
        let note = if lines.is_empty() { "nothing to do" } else { "dry run: nothing was changed" };
        let reply = self.reply(&lines, &steps, installs_module).note(note);
        let restarts_only_gateway =
            matches!(steps[..], [Step { action: Action::Upgrade, .. }]) && state.daemons.len() == 1;
        Ok(match restarts_only_gateway && !self.yes_i_really_mean_it {
            true => reply.note(
                "restarting the only gateway interrupts its hosts, and then needs --yes-i-really-mean-it",
            ),
            false => reply,
        })
    }

    async fn roll_out(
        &self,
        global: &Global,
        cephadm: &Cephadm<'_>,
        session: &Session,
        unreachable: BTreeSet<String>,
        installs_module: bool,
    ) -> Result<Vec<Step>> {
        let platform = LiveCluster {
            session,
            cephadm,
            store: Store::lock(session).await?,
            pools: &self.pools,
            unreachable,
        };
        let (state, mut journal) = (cephadm.state().await?, store::load(session).await?);
        journal.members.extend(state.daemons.into_keys().chain(state.placement));
        for host in &self.hosts {
            if journal.members.insert(host.clone()) && user(session, &service::id(host)?).await?.is_some() {
                journal.borrowed.insert(host.clone());
            }
        }
        let container = self.container(global, cephadm, &journal).await?;
        let mut rollout = Rollout {
            platform: &platform,
            journal,
            timeout: cephadm.timeout,
            may_interrupt: self.yes_i_really_mean_it,
        };
        let steps = rollout.apply(&self.hosts, &container).await?;
        if installs_module {
            mgr_module::install(cephadm, &platform.store, &mut rollout.journal).await?;
        }
        Ok(steps)
    }

    /// `changes` are the lines of a dry run.
    fn reply(&self, changes: &[String], steps: &[Step], installs_module: bool) -> Reply {
        let mut json = json!({
            "hosts": self.hosts,
            "image": self.image,
            "dry_run": self.dry_run,
            "steps": steps,
            "installs_mgr_module": installs_module,
        });
        if self.dry_run {
            json["changes"] = changes.iter().map(|line| line.trim_end()).collect();
        }
        Reply::data(changes.concat(), json)
    }
}
