//! `lus lu takeover`: fences a client outside of LUS that holds an LU's lock, so that the LU's daemon may break the
//! lock.
//!
//! A daemon breaks a lock only if its holder is permanently blocklisted, and never blocklists a client outside of LUS:
//! that decision is the administrator's. The LU's daemon rechecks the lock every few seconds, and breaks it once the
//! holder is blocklisted.
//!
//! Invariants:
//! - This command never fences a LUS client. It lists the lock holders before it reads the map, and a daemon's client
//!   is in the map before it opens an image.
//! - The command fails unless the blocklist entry is permanent.

use std::time::Duration;

use lus_map::{Backend, ClientAddr, LuName, LusMap, change, command};
use lusd_ceph::{BlocklistEntry, Cluster, Errno};

use super::disk::no_such_lu;
use super::progress::progress;
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::cluster::state::Lock;

/// Lifetime of the blocklist entry. Same as the default for the daemons' own fences (`lus_blocklist_expire`).
const EXPIRE: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Blocklists the non-LUS client that holds the exclusive lock of an LU's image, and repairs the object map if that client
/// was in a rollback.
///
/// # Errors
/// ENOENT; EINVAL for an LU without an image; EROFS for a non-primary mirror; EPERM without `really`, naming the
/// holder; EBUSY if the holder already has a temporary blocklist entry; any monitor error.
pub(super) async fn takeover(session: &Session, name: &LuName, really: bool) -> Result<Reply> {
    let map = session.map_if_any().await?;
    let lu = map.as_ref().and_then(|map| map.lu_named(name)).ok_or_else(|| no_such_lu(name))?;
    let Backend::Rbd { image: spec, image_id } = &lu.backend else {
        return Err(Failure::invalid(format!(
            "logical unit {name} has no image that somebody else could lock"
        )));
    };
    let pool = image::pool_of(&session.cluster, lu, spec).await?;
    // List the lock holders before reading the map, so that a daemon's new client is never mistaken for a foreign one.
    let lockers = image::lockers(&pool, image_id).await?;
    let map = session.map().await?;
    let lu = map.lu_named(name).ok_or_else(|| no_such_lu(name))?;
    let record = session.record(&lu.id).await?;
    let locks: Vec<Lock> = lockers.iter().map(|locker| Lock::of(locker, &map, record.as_ref())).collect();
    let Some(holder) = locks.iter().find(|lock| lock.is_foreign()) else {
        return Ok(Reply::done(nothing_to_do(name, &locks)));
    };
    // rbd-mirror holds the lock of a non-primary image. Fencing it would stop all mirroring.
    if image::is_non_primary(&pool, image_id).await? {
        return Err(image::non_primary_error(spec));
    }
    let addr = fenceable(holder, name)?;
    let repeat = command!("lus lu takeover {} --yes-i-really-mean-it", name);
    let reply = match blocklist_entry(&session.cluster, addr).await? {
        Some(entry) if entry.is_permanent() => {
            Reply::done(format!("{} is already on the blocklist", label(holder))).note(next(&map, name))
        }
        Some(entry) => return Err(short_lived(holder, &entry, &repeat)),
        None if !really => return Err(confirmation_required(holder, name)),
        None => {
            let reason = format!("{}, not of LUS, had the lock of {name}: taken over", holder.client);
            let note = fence_holder(session, holder, addr, &reason, &repeat).await?;
            let reply =
                Reply::done(format!("{} is on the blocklist now", label(holder))).note(next(&map, name));
            note.into_iter().fold(reply, Reply::note)
        }
    };
    // A daemon does this too, but another `rbd snap rollback` may come first, and would break the lock itself.
    session.cluster.wait_for_latest_osdmap().await?;
    Ok(match pool.repair_rolled_back_map(image_id, progress("Checking object map")).await? {
        0 => reply,
        _ => reply.note(format!(
            "that client was interrupted in a rollback, so the disk mixes old and new data; to complete the rollback: {}",
            command!("lus lu snap rollback {} SNAPSHOT", name)
        )),
    })
}

/// Blocklists a lock holder permanently, and records that with `reason` for `lus events`. Returns a note if only the
/// record has failed.
///
/// # Errors
/// Any monitor error, or that of [`require_permanent`], whose advice ends with the command `repeat`.
pub(crate) async fn fence_holder(
    session: &Session,
    holder: &Lock,
    addr: &ClientAddr,
    reason: &str,
    repeat: &str,
) -> Result<Option<String>> {
    fence(&session.cluster, addr).await?;
    require_permanent(holder, blocklist_entry(&session.cluster, addr).await?.as_ref(), repeat)?;
    let recorded = session.change(|map, origin| change::fence::note(map, origin, addr, reason)).await;
    Ok(recorded.err().map(|error| format!("lus events does not show the fence: {error}")))
}

/// Checks the blocklist entry of a holder that was just fenced.
///
/// # Errors
/// EBUSY if the entry is temporary, and EAGAIN if there is none.
fn require_permanent(holder: &Lock, entry: Option<&BlocklistEntry>, repeat: &str) -> Result<()> {
    match entry {
        Some(entry) if entry.is_permanent() => Ok(()),
        Some(entry) => Err(short_lived(holder, entry, repeat)),
        None => Err(Failure::new(
            Errno::EAGAIN,
            format!(
                "{} is not fenced, because somebody has just removed its blocklist entry. Find out why, then run: {repeat}",
                label(holder)
            ),
        )),
    }
}

/// Returns the one of `locks` that keeps the daemons from serving the image: its holder is outside of LUS, and not fenced.
pub(crate) async fn blocking_lock(session: &Session, locks: Vec<Lock>) -> Option<Lock> {
    for lock in locks {
        if lock.is_foreign() && !is_fenced(session, &lock).await {
            return Some(lock);
        }
    }
    None
}

/// Returns true if the lock holder is permanently blocklisted. Returns false if the blocklist cannot be read.
pub(crate) async fn is_fenced(session: &Session, lock: &Lock) -> bool {
    let Some(addr) = &lock.addr else { return false };
    blocklist_entry(&session.cluster, addr)
        .await
        .unwrap_or_default()
        .is_some_and(|entry| entry.is_permanent())
}

/// Blocklists a client permanently.
///
/// # Errors
/// Any monitor error.
pub(crate) async fn fence(cluster: &Cluster, addr: &ClientAddr) -> Result<()> {
    let malformed = || Failure::new(Errno::EIO, format!("'{addr}' is not the address of a RADOS client"));
    let client = addr.as_str().parse().map_err(|_| malformed())?;
    Ok(cluster.blocklist_add(&client, EXPIRE).await?)
}

/// Returns a client's blocklist entry, if it has one.
///
/// # Errors
/// Any monitor error.
pub(crate) async fn blocklist_entry(cluster: &Cluster, addr: &ClientAddr) -> Result<Option<BlocklistEntry>> {
    let blocklist = cluster.blocklist().await?;
    Ok(blocklist
        .into_iter()
        .find(|entry| entry.addr.parse::<ClientAddr>().is_ok_and(|listed| listed == *addr)))
}

/// Formats a lock holder as `client.4711 (192.0.2.9:0/17)`.
fn label(lock: &Lock) -> String {
    match &lock.addr {
        Some(addr) => format!("{} ({addr})", lock.client),
        None => lock.client.clone(),
    }
}

fn nothing_to_do(name: &LuName, locks: &[Lock]) -> String {
    match locks.first() {
        None => format!("logical unit '{name}' is locked by nobody: nothing to take over"),
        Some(lock) => format!(
            "logical unit '{name}' is locked by {lock}: nothing to take over from outside of LUS (to another daemon: lus lu move)"
        ),
    }
}

fn fenceable<'a>(holder: &'a Lock, name: &LuName) -> Result<&'a ClientAddr> {
    holder.addr.as_ref().ok_or_else(|| {
        Failure::new(
            Errno::EIO,
            format!(
                "logical unit {name} is locked by {holder}, whose address cannot be parsed for blocklisting"
            ),
        )
    })
}

fn confirmation_required(holder: &Lock, name: &LuName) -> Failure {
    Failure::new(
        Errno::EPERM,
        format!(
            "WARNING: logical unit {name} is locked by {holder}. Taking it over blocklists that client for good: whatever it \
             has not written yet, to this image or any other, is lost, and it must be started anew. If you are *ABSOLUTELY \
             CERTAIN* that is what you want, pass --yes-i-really-mean-it."
        ),
    )
}

/// Builds the error for a lock holder that is already blocklisted, but only temporarily. The blocklist entry cannot be
/// extended, and the client's in-flight writes could land once it expires.
fn short_lived(holder: &Lock, entry: &BlocklistEntry, repeat: &str) -> Failure {
    let BlocklistEntry { addr, until } = entry;
    Failure::new(
        Errno::EBUSY,
        format!(
            "{} was put on the blocklist by somebody else, until {until}, and that cannot be made longer. Make sure that this \
             client is gone, then run: {} && {repeat}",
            label(holder),
            command!("ceph osd blocklist rm {}", addr)
        ),
    )
}

/// Returns a note that says which daemon will acquire the LU after the fence.
fn next(map: &LusMap, name: &LuName) -> String {
    if map.lu_named(name).is_some_and(|lu| lu.released) {
        return format!("logical unit '{name}' stays released");
    }
    let owner = map
        .lu_named(name)
        .and_then(|lu| map.placement(&lu.id))
        .map(|placement| &placement.owner)
        .filter(|owner| map.daemon(owner).is_some_and(|daemon| daemon.state.is_up()));
    match owner {
        Some(owner) => {
            format!(
                "lus.{owner} takes logical unit '{name}' within seconds; follow the progress with: {}",
                command!("lus lu info {}", name)
            )
        }
        None => format!("the next daemon that owns logical unit '{name}' takes it"),
    }
}

/// Fences a command's RADOS client. An unresponsive command may only be paused, and must not make further changes.
pub(super) async fn fence_command(session: &Session, client: &ClientAddr) -> Result<()> {
    fence(&session.cluster, client).await?;
    Ok(session.cluster.wait_for_latest_osdmap().await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, with_daemon, with_lu};

    #[test]
    fn takeover_messages_name_the_lock_holder_and_the_next_owner() {
        let name: LuName = "rbd/1".parse().unwrap();
        let foreign = Lock {
            client: "client.9".into(),
            addr: "192.0.2.9:0/9".parse().ok(),
            daemon: None,
            command: false,
        };
        let warning = confirmation_required(&foreign, &name).to_string();
        assert!(warning.starts_with(
            "Error EPERM: WARNING: logical unit rbd/1 is locked by FOREIGN client client.9 (192.0.2.9:0/9). Taking"
        ));
        let addr = fenceable(&foreign, &name).unwrap().to_string();
        let entry = BlocklistEntry { addr, until: "2026-11-21T03:07:10Z".parse().unwrap() };
        let short = short_lived(&foreign, &entry, "lus lu takeover rbd/1").to_string();
        assert!(
            short.starts_with(
                "Error EBUSY: client.9 (192.0.2.9:0/9) was put on the blocklist by somebody else"
            )
        );
        assert!(short.ends_with("ceph osd blocklist rm 192.0.2.9:0/9 && lus lu takeover rbd/1"), "{short}");
        assert_eq!(require_permanent(&foreign, Some(&entry), "").unwrap_err().errno, Errno::EBUSY);
        assert_eq!(require_permanent(&foreign, None, "").unwrap_err().errno, Errno::EAGAIN);
        let unknown = Lock { addr: None, ..foreign };
        assert_eq!(fenceable(&unknown, &name).unwrap_err().errno, Errno::EIO);
        assert_eq!(
            nothing_to_do(&name, &[]),
            "logical unit 'rbd/1' is locked by nobody: nothing to take over"
        );
        let ours = Lock { daemon: "a".parse().ok(), ..unknown };
        assert!(nothing_to_do(&name, &[ours]).contains("is locked by lus.a, client.9: nothing"));
        assert_eq!(
            next(&with_lu(&empty(), 1), &name),
            "the next daemon that owns logical unit 'rbd/1' takes it"
        );
        assert!(
            next(&with_lu(&with_daemon(&empty(), "a", 1), 1), &name).starts_with("lus.a takes logical unit")
        );
    }
}
