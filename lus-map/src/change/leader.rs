//! Leadership changes. The leader is one map entry, acquired by compare-and-set, with a term that only increases.

use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;
use crate::model::key::InstanceKey;
use crate::model::{BASE_WRITER, Leader};

/// Checks that a change comes from the current leader, and returns the leader. The leader must be up, and both it and
/// `origin`, the author of the change, must have the map's current election term.
///
/// # Errors
/// [`Refusal::NotLeader`].
pub(super) fn require_leader<'a>(map: &'a LusMap, origin: &Origin) -> Result<&'a Leader, Refusal> {
    let (term, current) = (origin.leader_term, map.meta().leader_term);
    let up = |leader: &&Leader| {
        map.instance(&leader.daemon, leader.up_from).is_some_and(|daemon| daemon.state.is_up())
    };
    let leader = map.leader().filter(|leader| term == Some(leader.term) && leader.term == current);
    leader.filter(up).ok_or(Refusal::NotLeader { term, current })
}

/// Makes the daemon instance `me` the leader for the next term. [`candidate`](crate::liveness::candidate) decides when
/// a daemon may do so. The same commit also writes the leader's [`lease`](crate::liveness::lease).
///
/// # Errors
/// [`Refusal::Superseded`], [`Refusal::NotUp`].
pub fn take(map: &LusMap, origin: &Origin, me: &InstanceKey) -> Result<Change, Refusal> {
    super::daemon::current_up(map, &me.id, me.up_from)?;
    let mut meta = map.meta().clone();
    assert!(meta.leader_term < u64::MAX, "the term counter cannot be exhausted");
    meta.leader_term += 1;
    let term = meta.leader_term;
    let origin = origin.clone().with_leader_term(term);
    let mut draft = Draft::new(map, &origin);
    draft.put(&meta);
    draft.put(&Leader {
        min_writer: BASE_WRITER,
        daemon: me.id.clone(),
        up_from: me.up_from,
        term,
        taken: origin.when,
    });
    draft.finish(format!("leader {me}, term {term}"), format!("lus.{} is the leader, term {term}", me.id))
}

/// Resigns leadership if `me` holds it, so that other daemons need not wait for the lease to expire.
///
/// # Errors
/// [`Refusal::TooOld`] if the map requires a newer version of LUS.
pub fn resign(map: &LusMap, origin: &Origin, me: &InstanceKey) -> Result<Change, Refusal> {
    let message = format!("lus.{} is not the leader", me.id);
    let mut draft = Draft::new(map, origin);
    if !withdraw(map, &mut draft, me) {
        return Ok(Change::Already { message });
    }
    draft.finish(format!("leader {me} resigns"), message)
}

/// Removes the leader entry if `me` is the leader. Returns whether it did.
pub(super) fn withdraw(map: &LusMap, draft: &mut Draft<'_>, me: &InstanceKey) -> bool {
    let mine = map.leader().is_some_and(|leader| leader.instance() == *me);
    if mine {
        draft.remove(Key::Leader);
    }
    mine
}
