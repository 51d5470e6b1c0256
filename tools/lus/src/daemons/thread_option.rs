//! Shields the daemons from the removal of `librados_thread_count` from the monitors' configuration.
//!
//! librados aborts when an option that it has received from the monitors disappears, even if the client overrides it. A value
//! in the daemons' own section hides those of `client` and `global`, so the daemons never see them change.

use lus_map::LusMap;
use lus_map::upgrade::is_older;
use lusd_ceph::{CALLBACK_THREADS, CALLBACK_THREADS_MIN};
use serde_json::json;

use crate::cli::output::Reply;
use crate::cluster::session::Session;

/// Older daemons also abort when the option is set.
const SAFE_SINCE: &str = "1.0.0-rc.2";

/// Stores the option for `client.lus`, unless an older daemon is up. A failure becomes a note, because the command has done its
/// work, and health reports the missing option once it matters.
pub(crate) async fn store(session: &Session, map: &LusMap, reply: Reply) -> Reply {
    if map.daemons().any(|daemon| daemon.state.is_up() && is_older(&daemon.version, SAFE_SINCE)) {
        return reply;
    }
    let value = CALLBACK_THREADS_MIN.to_string();
    let command =
        json!({"prefix": "config set", "who": "client.lus", "name": CALLBACK_THREADS, "value": value});
    match session.cluster.mon_command(command.to_string()).await {
        Ok(_) => reply,
        Err(error) => reply.note(format!(
            "cannot store an option that protects the daemons ({error}); as an administrator of Ceph, run: \
             ceph config set client.lus {CALLBACK_THREADS} {value}"
        )),
    }
}
