//! `lus upgrade`: its start and its finish, who runs what version, and who is to be restarted next. The rules are `lus_map::upgrade`'s.

use std::fmt::Write;

use clap::Subcommand;
use lus_map::change::upgrade::{finish, start};
use lus_map::stop::Obstacle;
use lus_map::upgrade::{Next, Upgrade, is_older};
use lus_map::{DaemonInstance, LusMap};
use serde_json::json;

use crate::error::Result;
use crate::lu::daemons::unopenable;
use crate::output::Reply;
use crate::session::Session;
use crate::table::{Align, Column, table};

const EXAMPLES: &str = "\
Examples:
    lus upgrade status
    lus upgrade status -f json | jq -r .next.daemon

The newest version is that of this command or of a daemon. Installing a package restarts no daemon. Restart the one that is named, and ask again until \
there is none. Hosts keep their disks, and the daemon that leads comes last.";

const START_EXAMPLES: &str = "\
Examples:
    lus upgrade start

Run it before you restart the first daemon. It restarts none. Until lus upgrade finish, a command fails with EBUSY if it would write what the oldest \
daemon does not know.";

const FINISH_EXAMPLES: &str = "\
Examples:
    lus upgrade finish

It fails with EBUSY while a daemon has an older version, also one that is down. Daemons cannot go back once you use a new feature.";

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// `lus upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Keep the formats that the daemons have now, so that they can go back.
    #[command(after_long_help = START_EXAMPLES)]
    Start,
    /// Show who runs what version, and who is to be restarted next.
    #[command(after_long_help = EXAMPLES)]
    Status,
    /// Allow the formats of the new version.
    #[command(after_long_help = FINISH_EXAMPLES)]
    Finish {
        /// Although daemons have an older version: after they went back.
        #[arg(long)]
        yes_i_really_mean_it: bool,
    },
}

impl UpgradeCommand {
    /// Runs the verb.
    ///
    /// # Errors
    /// What reading and changing the map gives.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match *self {
            Self::Start => Ok(session.change(start).await?.granted()),
            Self::Status => {
                let map = session.map().await?;
                let silent = session.silent(&map).await?;
                let mut upgrade = Upgrade::new(&map, VERSION, &silent, session.now());
                if let Next::Restart(id) = upgrade.next.clone()
                    && let Some(obstacle) = unopenable(session, std::slice::from_ref(&id)).await?
                {
                    upgrade.next = Next::Wait(id, vec![obstacle]);
                }
                Ok(reply(&map, upgrade))
            }
            Self::Finish { yes_i_really_mean_it: anyway } => {
                Ok(session.change(|map, origin| finish(map, origin, VERSION, anyway)).await?.granted())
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
        json!({"newest": newest, "daemons": daemons, "next": json, "started": map.kept_writer().is_some()}),
    )
}

#[cfg(test)]
mod tests {
    use lus_map::Timestamp;
    use lus_map::stop::Silent;

    use super::*;
    use crate::testing::{empty, led, origin, with_daemon, with_lu};

    #[test]
    fn golden() {
        let map = with_lu(&led(&with_daemon(&with_daemon(&empty(), "a", 1), "b", 2), "a"), 1);
        let version = map.daemons().next().unwrap().version.clone();
        let later = Timestamp(origin().when.0 + 3_600_000_000);
        let shown = |own: &str| reply(&map, Upgrade::new(&map, own, &Silent::default(), later));
        assert!(
            shown(&version)
                .plain()
                .ends_with(&format!("\nnext: nothing: every daemon that is up runs {version}\n"))
        );
        let answer = shown("99.0");
        assert!(answer.plain().ends_with("\nnext: restart lus.b with 99.0\n"), "{}", answer.plain());
        assert_eq!(answer.json()["next"], json!({"action": "restart", "daemon": "b"}));
        assert_eq!(answer.json()["daemons"][0]["done"], false);
        let soon = reply(&map, Upgrade::new(&map, "99.0", &Silent::default(), origin().when));
        assert_eq!(soon.json()["next"]["action"], "wait");
        assert!(
            soon.plain().contains("next: lus.b, but not now: lus.a is up for less than 30 s"),
            "{}",
            soon.plain()
        );
    }
}
