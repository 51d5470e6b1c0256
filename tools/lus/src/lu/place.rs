//! `lus lu move|pin|unpin`: changes which daemon the map assigns an LU to. The daemons perform the handover.
//! `lus lu resume` lets that daemon serve a suspended LU.

use lus_map::{Backend, DaemonId, LuName, LusMap, change};
use lusd_ceph::Errno;

use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cluster::session::{ChangeOutcome, Session};

/// Assigns an LU to another daemon.
///
/// # Errors
/// ENOENT; EHOSTDOWN for a daemon that cannot take LUs; EBUSY for an LU that is pinned to another daemon; EPERM without
/// `really` if the LU would lose its data.
pub(super) async fn move_to(session: &Session, name: &LuName, to: &DaemonId, really: bool) -> Result<Reply> {
    confirm_data_loss(&*session.load_or_create_map().await?, name, to, really)?;
    let changed = session.change(|map, origin| change::lu::move_to(map, origin, name, to)).await?;
    Ok(match owner_changed(&changed, name) {
        true => with_handover_notes(Reply::done(&changed.message), &changed.map, name),
        false => Reply::done(format!("logical unit '{name}' is already placed on lus.{to}")),
    })
}

/// Makes `to` the LU's preferred daemon. The default is the daemon that the LU is assigned to now.
///
/// # Errors
/// ENOENT; EPERM without `really` if the LU would move immediately and lose its data.
pub(super) async fn pin(
    session: &Session,
    name: &LuName,
    to: Option<&DaemonId>,
    really: bool,
) -> Result<Reply> {
    if let Some(to) = to {
        confirm_data_loss(&*session.load_or_create_map().await?, name, to, really)?;
    }
    let changed = session.change(|map, origin| change::lu::pin(map, origin, name, to)).await?;
    let reply = Reply::done(&changed.message);
    let placement = changed.map.lu_named(name).and_then(|lu| changed.map.placement(&lu.id));
    let there = placement.is_none_or(|placement| placement.pin.as_ref() == Some(&placement.owner));
    Ok(match (owner_changed(&changed, name), there) {
        (true, _) => with_handover_notes(reply, &changed.map, name),
        (false, true) => reply,
        (false, false) if is_volatile(&changed.map, name) => {
            reply.note("it stays on its current owner while that daemon is up, because its data is in that daemon's memory")
        }
        (false, false) => reply.note("it goes there when that daemon is up and in"),
    })
}

/// Clears an LU's preferred daemon, which `lus lu pin` set.
///
/// # Errors
/// ENOENT.
pub(super) async fn unpin(session: &Session, name: &LuName) -> Result<Reply> {
    Ok(session.change(|map, origin| change::lu::unpin(map, origin, name)).await?.into_reply())
}

/// Returns true if the change assigned the LU to another daemon.
fn owner_changed(changed: &ChangeOutcome, name: &LuName) -> bool {
    let placement = changed.map.lu_named(name).and_then(|lu| changed.map.placement(&lu.id));
    changed.modified && placement.is_some_and(|placement| placement.since == changed.map.epoch())
}

/// Adds notes to the reply for a handover that has started: how to follow it, and whether RAM data is lost.
fn with_handover_notes(reply: Reply, map: &LusMap, name: &LuName) -> Reply {
    let reply = reply
        .note(format!("follow the progress with: {}; lus events", lus_map::command!("lus lu info {}", name)));
    match is_volatile(map, name) {
        true => reply.note("the data in its previous owner's memory is lost"),
        false => reply,
    }
}

fn is_volatile(map: &LusMap, name: &LuName) -> bool {
    map.lu_named(name).is_some_and(|lu| matches!(lu.backend, Backend::Ram { .. }))
}

/// Fails unless `really` is set if the move would destroy the data of a `ram:` LU. That data is in the memory of the
/// LU's current daemon, so there is none to lose if that daemon is down.
pub(super) fn confirm_data_loss(map: &LusMap, name: &LuName, to: &DaemonId, really: bool) -> Result<()> {
    let placement = map.lu_named(name).and_then(|lu| map.placement(&lu.id));
    let Some(owner) = placement.map(|placement| &placement.owner).filter(|owner| *owner != to) else {
        return Ok(());
    };
    let up = map.daemon(owner).is_some_and(|daemon| daemon.state.is_up());
    let goes = map.daemon(to).is_some_and(|daemon| daemon.is_eligible());
    if really || !up || !goes || !is_volatile(map, name) {
        return Ok(());
    }
    Err(Failure::new(
        Errno::EPERM,
        format!(
            "WARNING: logical unit {name} keeps its data in the memory of lus.{owner}: all of it is lost when it goes to lus.{to}. \
             If you are *ABSOLUTELY CERTAIN* that is what you want, pass --yes-i-really-mean-it."
        ),
    ))
}

/// Ends the suspension of an LU that has crashed daemons.
///
/// # Errors
/// ENOENT.
pub(super) async fn resume(session: &Session, name: &LuName) -> Result<Reply> {
    Ok(session.change(|map, origin| change::crash::resume(map, origin, name)).await?.into_reply())
}

#[cfg(test)]
mod tests {
    use lus_map::Backend;
    use lus_map::change::lu::AddLu;

    use super::*;
    use crate::testing::{empty, lu_id, then, with_daemon};

    #[test]
    fn moving_a_ram_disk_requires_confirmation() {
        let (ram, null): (LuName, LuName) = ("ram:m".parse().unwrap(), "null:n".parse().unwrap());
        let (a, b): (DaemonId, DaemonId) = ("a".parse().unwrap(), "b".parse().unwrap());
        let map = with_daemon(&empty(), "a", 1);
        let backends = [
            Backend::Ram { name: "m".parse().unwrap(), size_bytes: 4096 },
            Backend::Null { name: "n".parse().unwrap(), size_bytes: 4096 },
        ];
        let map = backends.into_iter().zip(1..).fold(map, |map, (backend, n)| {
            let request = AddLu::new(lu_id(n), backend);
            then(&map, |map, origin| change::lu::add(map, origin, &request))
        });
        let alone = confirm_data_loss(&map, &ram, &b, false);
        assert!(alone.is_ok(), "the map change itself refuses an unknown daemon");
        let map = with_daemon(&map, "b", 2);
        let refused = confirm_data_loss(&map, &ram, &b, false).unwrap_err().to_string();
        assert!(
            refused.starts_with(
                "Error EPERM: WARNING: logical unit ram:m keeps its data in the memory of lus.a: all of it is lost when it goes to lus.b. If"
            ),
            "{refused}"
        );
        assert!(confirm_data_loss(&map, &ram, &b, true).is_ok());
        assert!(confirm_data_loss(&map, &ram, &a, false).is_ok(), "the LU is already on a");
        assert!(confirm_data_loss(&map, &null, &b, false).is_ok(), "it has no data");
        let key = map.daemon(&a).unwrap().key();
        let ended = then(&map, |map, origin| change::daemon::retire(map, origin, (&key.id, key.up_from)));
        assert!(confirm_data_loss(&ended, &ram, &b, false).is_ok(), "the data is already lost");
    }
}
