//! Behaviour that depends on the release of the loaded Ceph libraries.

use std::ffi::{CStr, c_char, c_void};
use std::sync::LazyLock;

use crate::heap::lookup_symbol;

/// `ceph_version_to_str` of libceph-common. `rbd_version` does not tell point releases apart.
type VersionToStr = unsafe extern "C" fn() -> *const c_char;

/// Returns the release, such as `16.2.15`, if the libraries export it.
pub fn release() -> Option<String> {
    let found = lookup_symbol(c"_Z19ceph_version_to_strv");
    // SAFETY: the signature matches Ceph's common/version.h. A null pointer becomes `None`.
    let version_to_str = unsafe { std::mem::transmute::<*mut c_void, Option<VersionToStr>>(found) }?;
    // SAFETY: the function has no preconditions.
    let text = unsafe { version_to_str() };
    // SAFETY: the result is a static, NUL-terminated string.
    Some(unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned())
}

/// Returns whether a write that librbd blocks during the creation of a snapshot stays out of that snapshot.
///
/// Older releases capture the snapshot context when the write is submitted (<https://tracker.ceph.com/issues/61616>).
/// An unknown release counts as old.
pub fn snapshots_exclude_blocked_writes() -> bool {
    static IS_FIXED: LazyLock<bool> = LazyLock::new(|| release().is_some_and(|text| has_context_fix(&text)));
    *IS_FIXED
}

/// Returns whether a flatten skips an object that the object map lists, although its copy-up was interrupted
/// (<https://tracker.ceph.com/issues/68998>). An unknown release counts as old.
pub fn flatten_skips_listed_objects() -> bool {
    static IS_FIXED: LazyLock<bool> = LazyLock::new(|| release().is_some_and(|text| has_flatten_fix(&text)));
    !*IS_FIXED
}

fn numbers(release: &str) -> Vec<u32> {
    release.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect()
}

fn has_flatten_fix(release: &str) -> bool {
    matches!(
        numbers(release).as_slice(),
        [18, 2, 5..=u32::MAX, ..] | [19, 2, 2..=u32::MAX, ..] | [20..=u32::MAX, 2, _, ..]
    )
}

fn has_context_fix(release: &str) -> bool {
    matches!(
        numbers(release).as_slice(),
        [16, 2, 14..=u32::MAX, ..] | [17, 2, 7..=u32::MAX, ..] | [18..=u32::MAX, 2, _, ..]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_stable_releases_with_the_fix_flatten_listed_objects() {
        assert!(["18.2.5", "19.2.2", "20.2.0"].into_iter().all(has_flatten_fix));
        assert!(!["16.2.15", "17.2.9", "18.2.4", "19.2.0", "20.0.0", ""].into_iter().any(has_flatten_fix));
    }

    #[test]
    fn only_stable_releases_with_the_fix_exclude_blocked_writes() {
        for text in ["16.2.14", "17.2.7", "18.2.0", "18.2.1-194.el9cp", "20.2.4"] {
            assert!(has_context_fix(text), "{text}");
        }
        for text in ["16.2.13", "16.2.10-266.el8cp", "17.2.6", "18.0.0-1234-gabcdef", "Development", ""] {
            assert!(!has_context_fix(text), "{text}");
        }
    }
}
