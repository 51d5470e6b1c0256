//! `lus upgrade`: starts and finishes a rolling upgrade, and shows the daemon versions and the next daemon to restart.
//! The rules are in `lus_map::upgrade`.

use std::fmt::Write;

use clap::Subcommand;
use lus_map::change::upgrade::{finish, start};
use lus_map::ok_to_stop::Obstacle;
use lus_map::upgrade::{Next, Upgrade, is_older};
use lus_map::{DaemonInstance, LusMap};
use serde_json::json;

use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cli::table::{Align, Column, table};
use crate::cluster::daemons::unopenable;
use crate::cluster::session::Session;

const EXAMPLES: &str = "\
Examples:
    lus upgrade status
    lus upgrade status -f json | jq -r .next.daemon

Daemons are upgraded to the newest version found among the daemons and this lus program. Installing a package does not restart any daemon. Restart the \
daemon shown as next, and repeat until none is left. Hosts keep access to their disks, and the leader is restarted last.";

const START_EXAMPLES: &str = "\
Examples:
    lus upgrade start

Run this before restarting the first daemon; it does not restart any daemon itself. Until you run lus upgrade \
finish, commands fail with EBUSY if they would write data that the oldest daemon does not support.";

const FINISH_EXAMPLES: &str = "\
Examples:
    lus upgrade finish

Fails with EBUSY while any daemon, even one that is down, has an older version. Daemons cannot be downgraded once you use a new feature.";

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Subcommands of `lus upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Start an upgrade, keeping the current formats of the stored configuration so that daemons can be downgraded
    #[command(after_long_help = START_EXAMPLES)]
    Start,
    /// Show the daemon versions and the next daemon to restart
    #[command(after_long_help = EXAMPLES)]
    Status,
    /// Finish an upgrade and allow the new LUS version's formats for the stored configuration
    #[command(after_long_help = FINISH_EXAMPLES)]
    Finish {
        /// Finish even though daemons run an older LUS version, for example after a downgrade
        #[arg(long)]
        yes_i_really_mean_it: bool,
    },
}

impl UpgradeCommand {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// The map cannot be read, or the change is rejected or fails.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match *self {
            Self::Start => Ok(session.change(start).await?.into_reply()),
            Self::Status => {
                let map = session.map().await?;
                let silent = session.unresponsive_daemons(&map).await?;
                let mut upgrade = Upgrade::new(&map, VERSION, &silent, session.now());
                if let Next::Restart(id) = upgrade.next.clone()
                    && let Some(obstacle) = unopenable(session, std::slice::from_ref(&id)).await?
                {
                    upgrade.next = Next::Wait(id, vec![obstacle]);
                }
                Ok(reply(&map, upgrade))
            }
            Self::Finish { yes_i_really_mean_it: anyway } => {
                let finished = session.change(|map, origin| finish(map, origin, VERSION, anyway)).await?;
                session.create_remembered().await;
                Ok(super::thread_option::store(session, &*session.map().await?, finished.into_reply()).await)
            }
        }
    }
}

const COLUMNS: [Column; 5] = [
    ("ID", Align::Left),
    ("STATE", Align::Left),
    ("VERSION", Align::Left),
    ("UPGRADE", Align::Left),
    ("HOST", Align::Left),
];

fn reply(map: &LusMap, Upgrade { newest, next }: Upgrade) -> Reply {
    let done = |daemon: &DaemonInstance| !is_older(&daemon.version, &newest);
    let rows = map.daemons().map(|daemon| {
        let word = if done(daemon) { "done" } else { "to do" };
        [daemon.id.as_str(), &daemon.state.to_string(), &daemon.version, word, &daemon.hostname]
            .map(str::to_owned)
            .into()
    });
    let mut text = table(&COLUMNS, rows);
    let reasons =
        |obstacles: &[Obstacle]| -> Vec<String> { obstacles.iter().map(ToString::to_string).collect() };
    let (said, json) = match &next {
        Next::Nothing => {
            (format!("nothing: every daemon that is up runs {newest}"), json!({"action": "none"}))
        }
        Next::Finish => ("lus upgrade finish".to_owned(), json!({"action": "finish"})),
        Next::Restart(id) => {
            (format!("restart lus.{id} with {newest}"), json!({"action": "restart", "daemon": id}))
        }
        Next::Wait(id, obstacles) => {
            let reasons = reasons(obstacles);
            let json = json!({"action": "wait", "daemon": id, "reasons": reasons});
            (format!("lus.{id}, but not now: {}", reasons.join("; ")), json)
        }
    };
    let _ = writeln!(text, "\nnext: {said}");
    let daemons: Vec<_> = map
        .daemons()
        .map(|daemon| {
            json!({
                "id": daemon.id,
                "state": daemon.state.to_string(),
                "version": daemon.version,
                "done": done(daemon),
                "hostname": daemon.hostname,
            })
        })
        .collect();
    Reply::data(
        text,
        json!({"newest": newest, "daemons": daemons, "next": json, "started": map.upgrade_writer_limit().is_some()}),
    )
}

#[cfg(test)]
mod tests {
    use lus_map::Timestamp;
    use lus_map::ok_to_stop::UnresponsiveDaemons;

    use super::*;
    use crate::testing::{empty, led, origin, with_daemon, with_lu};

    #[test]
    fn upgrade_status_says_whether_to_restart_a_daemon_wait_or_do_nothing() {
        let map = with_lu(&led(&with_daemon(&with_daemon(&empty(), "a", 1), "b", 2), "a"), 1);
        let version = map.daemons().next().unwrap().version.clone();
        let later = Timestamp(origin().when.0 + 3_600_000_000);
        let shown = |own: &str| reply(&map, Upgrade::new(&map, own, &UnresponsiveDaemons::default(), later));
        assert!(
            shown(&version)
                .plain()
                .ends_with(&format!("\nnext: nothing: every daemon that is up runs {version}\n"))
        );
        let answer = shown("99.0");
        assert!(answer.plain().ends_with("\nnext: restart lus.b with 99.0\n"), "{}", answer.plain());
        assert_eq!(answer.json()["next"], json!({"action": "restart", "daemon": "b"}));
        assert_eq!(answer.json()["daemons"][0]["done"], false);
        let soon = reply(&map, Upgrade::new(&map, "99.0", &UnresponsiveDaemons::default(), origin().when));
        assert_eq!(soon.json()["next"]["action"], "wait");
        assert!(
            soon.plain().contains("next: lus.b, but not now: lus.a has been up for less than 30 s"),
            "{}",
            soon.plain()
        );
    }
}
