//! `lus host connections` and `lus host disconnect`: the keys that connections use, as the daemons report them.

use clap::Args;
use lus_map::request::{ConnectionsRequest, HostConnections, Request};
use lus_map::secrets::{KeyId, KeyState};
use lus_map::{Iqn, Secrets, Subject};
use lusd_ceph::Errno;
use serde_json::{Value, json};

use crate::access::auth;
use crate::cli::error::{Failure, Result};
use crate::cli::output::{Reply, count};
use crate::cli::table::{Align, Column, table};
use crate::cluster::daemons;
use crate::cluster::session::Session;

pub(super) const LIST_EXAMPLES: &str = "\
Examples:
    lus host connections nqn.2026-11.com.example:store

AUTH and TLS are the IDs of the keys that the connections have proved, as lus host auth ls and lus host tls ls show them. \
Each NVMe queue is a connection. STATE is one of:

    current     the newest keys, or none are needed
    old         a TLS key that has a successor, but is still valid
    missing     no authentication, although the host now needs a key
    withdrawn   a key that is no longer valid for the host";

pub(super) const DISCONNECT_EXAMPLES: &str = "\
Examples:
    lus host disconnect nqn.2026-11.com.example:store nqn.2026-11.com.example:web1 --withdrawn

A connection outlasts its key. This command ends those that lus host connections shows as withdrawn or missing, on all \
daemons at once. Move the host's own paths to the new key first, one at a time: Linux reconnects a session with the key that \
it began with, and would lose all its paths. See doc/security.md.

The command fails if a daemon does not confirm, and can be repeated.";

const COLUMNS: [Column; 7] = [
    ("HOST", Align::Left),
    ("DAEMON", Align::Left),
    ("ADDRESS", Align::Left),
    ("CONNS", Align::Right),
    ("AUTH", Align::Left),
    ("TLS", Align::Left),
    ("STATE", Align::Left),
];

/// The hosts of a target, or one of them.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Target IQN or subsystem NQN
    #[arg(value_name = "IQN")]
    pub(in crate::access) target: Iqn,
    /// IQN or NQN of the host [default: all hosts]
    #[arg(value_name = "INITIATOR_IQN")]
    pub(in crate::access) initiator: Option<Iqn>,
}

/// The daemons' answers.
struct Found {
    /// Each entry with the ID of its daemon.
    connections: Vec<(String, HostConnections)>,
    /// The number of entries that the daemons had no room for.
    omitted: usize,
    /// The daemons whose answers are missing or incomplete, each with the reason.
    doubts: Vec<String>,
}

impl Found {
    fn reply(&self) -> Reply {
        let id = |key: &Option<KeyId>| key.as_ref().map_or_else(|| "-".to_owned(), KeyId::to_string);
        let rows = self.connections.iter().map(|(daemon, it)| {
            let (address, count, state) =
                (it.address.to_string(), it.count.to_string(), it.key_state.as_str().to_owned());
            vec![it.host.clone(), daemon.clone(), address, count, id(&it.auth_key), id(&it.tls_key), state]
        });
        let json = self.connections.iter().map(|(daemon, it)| {
            let mut json = json!(it);
            json["daemon"] = json!(daemon);
            json
        });
        let reply = Reply::data(table(&COLUMNS, rows), json.collect::<Vec<Value>>());
        match self.omitted {
            0 => reply,
            omitted => reply.note(format!(
                "not shown: {}; name a host to see its connections",
                count(omitted, "more row")
            )),
        }
    }
}

impl Selection {
    async fn ask(&self, session: &Session, end_invalid: bool) -> Result<Found> {
        let map = session.map().await?;
        auth::check_target(&map, &self.target)?;
        let request = ConnectionsRequest {
            target: self.target.to_string(),
            host: self.initiator.as_ref().map(Iqn::to_string),
            end_invalid,
            secrets_version: session.secrets_if_permitted().await?.as_ref().map_or(0, Secrets::version),
        };
        let replies = daemons::broadcast(session, &Request::Connections(request)).await?;
        let silent = replies
            .unresponsive
            .iter()
            .map(|it| format!("lus.{} does not answer, or is older than 0.7", it.id));
        let mut found = Found { connections: Vec::new(), omitted: 0, doubts: silent.collect() };
        for response in replies.responses {
            let daemon = &response.daemon;
            found.omitted += response.omitted;
            found.doubts.extend(response.problems.iter().map(|it| format!("lus.{daemon} {}", it.text)));
            found.connections.extend(response.connections.into_iter().map(|it| (daemon.clone(), it)));
        }
        // A mistyped name must not look like a host that has no such connection.
        if let Some(host) = self.initiator.as_ref().filter(|_| found.connections.is_empty())
            && !map.admits(&self.target, host)
        {
            return Err(Failure::not_found(format!("host '{host}' is not one of target '{}'", self.target)));
        }
        found.connections.sort_by(|(one, a), (other, b)| (&a.host, one, a).cmp(&(&b.host, other, b)));
        Ok(found)
    }

    /// Runs `lus host connections`.
    pub(super) async fn list(&self, session: &Session) -> Result<Reply> {
        let found = self.ask(session, false).await?;
        Ok(found.doubts.iter().fold(found.reply(), Reply::note))
    }

    /// Counts the connections that lack the newest keys.
    pub(in crate::access) async fn count_outdated(&self, session: &Session) -> Result<usize> {
        let connections = self.ask(session, false).await?.connections.into_iter().map(|(_, it)| it);
        Ok(connections.filter(|it| it.key_state != KeyState::Current).map(|it| it.count).sum())
    }

    /// Runs `lus host disconnect --withdrawn`.
    pub(in crate::access) async fn disconnect(&self, session: &Session) -> Result<Reply> {
        let found = self.ask(session, true).await?;
        let ended: usize = found.connections.iter().map(|(_, it)| it.count).sum();
        let mut reply = found.reply();
        if ended > 0 {
            let subject = match &self.initiator {
                Some(host) => Subject::Host(self.target.clone(), host.clone()),
                None => Subject::Target(self.target.clone()),
            };
            reply = auth::record_event(session, &subject, "disconnect-withdrawn", reply).await;
        }
        if !found.doubts.is_empty() {
            let why = format!(
                "connections with a withdrawn key may remain: {}; repeat the command",
                found.doubts.join("; ")
            );
            return Ok(reply.with_failure(Failure::new(Errno::EAGAIN, why)));
        }
        Ok(reply.note(match ended {
            0 => "none of these connections uses a withdrawn key".to_owned(),
            ended => format!("ended {}", count(ended, "connection")),
        }))
    }
}
