//! Answers `lus host connections` and `lus host disconnect`.

use std::collections::BTreeMap;

use lus_map::InstanceKey;
use lus_map::request::{ConnectionsRequest, HostConnections, Response};
use lusd_tasks::registry::{Sessions, end_connections};
use tracing::info;

use super::problem;

pub(super) async fn answer(me: &InstanceKey, sessions: &Sessions, request: &ConnectionsRequest) -> Response {
    let mut problems = Vec::new();
    if sessions.secrets_version() < request.secrets_version {
        problems.push(problem(None, "has not read the newest keys", false));
    }
    let mut selected = sessions.host_connections();
    selected.retain(|it| {
        it.target == request.target && request.host.as_ref().is_none_or(|host| it.host == *host)
    });
    selected.retain(|it| !request.end_invalid || !it.keys.state.is_valid());
    let mut counts = BTreeMap::<_, usize>::new();
    for it in &selected {
        *counts.entry((it.host.clone(), it.handle.peer().to_canonical(), it.keys.clone())).or_default() += 1;
    }
    if request.end_invalid {
        for ((host, address, _), count) in &counts {
            info!(host, target = request.target, %address, count, "ending connections that lack a valid key");
        }
        if !end_connections(&Vec::from_iter(selected.into_iter().map(|it| it.handle))).await {
            problems.push(problem(None, "has a stalled thread", false));
        }
    }
    let listed = counts.into_iter().map(|((host, address, keys), count)| HostConnections {
        host,
        address,
        auth_key: keys.auth,
        tls_key: keys.tls,
        key_state: keys.state,
        count,
    });
    Response::new(me, problems).with_connections(listed.collect())
}
