//! Zero detection: `lus lu detect-zeroes`.

use crate::change::{Change, Draft, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::model::{Backend, Lu};
use crate::value::id::LuName;

/// Turns zero detection on or off for an LU.
///
/// # Errors
/// [`Refusal::NoSuchLu`]; [`Refusal::Invalid`] if the LU has no image; [`Refusal::Upgrading`].
pub fn set_detect_zeroes(
    map: &LusMap,
    origin: &Origin,
    name: &LuName,
    is_on: bool,
) -> Result<Change, Refusal> {
    let found = map.lu_named(name).ok_or_else(|| Refusal::NoSuchLu(name.clone()))?;
    let lu = found.edited(|lu| lu.detect_zeroes = is_on);
    validate(&lu)?;
    let state = if is_on { "on" } else { "off" };
    let mut draft = Draft::new(map, origin);
    draft.put(&lu);
    draft.finish(
        format!("lu detect-zeroes {name} {state}"),
        format!("zero detection is {state} for logical unit '{name}'"),
    )
}

/// Rejects zero detection for `ram:` and `null:` LUs, where it would have no effect.
pub(super) fn validate(lu: &Lu) -> Result<(), Refusal> {
    if lu.detect_zeroes && !matches!(lu.backend, Backend::Rbd { .. }) {
        let why = format!("{} is not an RBD image", lu.name());
        return Err(Refusal::Invalid { what: "disk for zero detection", why });
    }
    Ok(())
}
