//! Records changes of the secrets in the map's history, for `lus events`. The secrets themselves are not in the map.

use super::{Change, truncate};
use crate::events::STORED_AUTH_PREFIX;
use crate::increment::{Increment, Origin};
use crate::map::LusMap;
use crate::secrets::Subject;

/// Builds an increment without keys, which says that the secret of `subject` has changed. `verb` is one word.
pub fn record(map: &LusMap, origin: &Origin, subject: &Subject, verb: &str) -> Change {
    let names = subject.to_words();
    let mut why = format!("{STORED_AUTH_PREFIX}{verb} {names}");
    truncate(&mut why);
    let mut origin = origin.clone();
    truncate(&mut origin.who);
    let increment = Increment { epoch: map.epoch().next(), why: why.clone(), origin, changes: Vec::new() };
    Change::Make { increment, message: why }
}
