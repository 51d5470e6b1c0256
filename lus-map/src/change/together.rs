//! Combines several requests into one atomic change.

use std::collections::BTreeSet;

use super::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::map::key::Key;

/// Applies all requests in `intents` as one map change, or none of them. Each request sees the effects of the earlier
/// ones. `why` goes into the map history and `message` is shown to the user.
///
/// # Errors
/// The error of the first rejected request; [`Refusal::TooMany`] for more than
/// [`CHANGES_MAX`](crate::increment::CHANGES_MAX) keys.
pub fn together<F>(
    map: &LusMap,
    origin: &Origin,
    why: &str,
    message: &str,
    intents: impl IntoIterator<Item = F>,
) -> Result<Change, Refusal>
where
    F: FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>,
{
    // The requests are applied to a copy of the map whose epoch is not advanced, so that all of them build their
    // changes for the same next epoch.
    let mut next = map.clone();
    let mut keys: BTreeSet<Key> = BTreeSet::new();
    for intent in intents {
        let Change::Make { increment, .. } = intent(&next, origin)? else { continue };
        for change in increment.changes {
            next.set(&change.key, change.new.as_deref()).expect("what an intent writes can be read");
            keys.insert(change.key);
        }
    }
    let mut draft = Draft::new(map, origin);
    draft.changes = keys.into_iter().map(|key| (key.clone(), next.raw(&key).map(<[u8]>::to_vec))).collect();
    draft.finish(why.to_owned(), message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::{host, lun, target};
    use crate::logins::Logins;
    use crate::testing::{map_of, then, with_units};
    use crate::value::id::Iqn;

    const TARGET: &str = "iqn.2026-11.com.example:store";

    type Intent = Box<dyn Fn(&LusMap, &Origin) -> Result<Change, Refusal>>;

    fn intents() -> [Intent; 3] {
        let iqn: Iqn = TARGET.parse().unwrap();
        let web: Iqn = "iqn.1994-05.com.redhat:web1".parse().unwrap();
        let request = lun::MapLun {
            target: iqn.clone(),
            lu: "null:u0".parse().unwrap(),
            lun: None,
            host: Some(web.clone()),
            deleted: false,
            read_only: false,
        };
        let (of_target, of_host) = (iqn.clone(), iqn);
        [
            Box::new(move |map, origin| target::create(map, origin, &of_target, false)),
            Box::new(move |map, origin| host::add(map, origin, &of_host, &web)),
            Box::new(move |map, origin| lun::map(map, origin, &request, &Logins::default())),
        ]
    }

    #[test]
    fn combined_changes_are_committed_in_one_epoch() {
        let before = with_units(&map_of(&["a"]), 1);
        let after = then(&before, 0, |map, origin| together(map, origin, "import", "done", intents()));
        assert_eq!(after.epoch(), before.epoch().next());
        assert_eq!((after.targets().count(), after.all_hosts().count(), after.all_luns().count()), (1, 1, 1));
        let origin = crate::testing::origin(after.epoch().next(), after.modified());
        let again = together(&after, &origin, "import", "done", intents()).unwrap();
        assert!(matches!(again, Change::Already { .. }), "{again:?}");
    }

    #[test]
    fn one_refused_change_fails_the_whole_batch() {
        let map = map_of(&["a"]);
        let origin = crate::testing::origin(map.epoch().next(), map.modified());
        let refused = together(&map, &origin, "import", "done", intents()).unwrap_err();
        assert!(matches!(refused, Refusal::NoSuchLu(_)), "{refused}");
    }
}
