//! The effective librbd options of an image or pool. Image overrides take precedence over pool overrides, and those
//! over the client's configuration.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_int};
use std::ptr;

use lusd_ceph_sys as sys;

use crate::error::check;
use crate::rados::options::{IMAGE_SAFETY, JOURNAL_PAYLOAD, is_safe};
use crate::rados::pool_limit::blocking_in;
use crate::rbd::header::OPTION_PREFIX;
use crate::rbd::image::Inner;
use crate::{Error, ImageHeader, Pool, Result};

/// Maximum number of options accepted from librbd's list (16.2 has about 64).
const OPTIONS_MAX: usize = 4096;
/// The librbd QoS options that limit write bandwidth.
const RATE_LIMITS: [&str; 2] = ["rbd_qos_bps_limit", "rbd_qos_write_bps_limit"];
/// The other QoS limits of librbd.
const OTHER_LIMITS: [&str; 4] =
    ["rbd_qos_iops_limit", "rbd_qos_read_iops_limit", "rbd_qos_write_iops_limit", "rbd_qos_read_bps_limit"];
/// The number of mirror snapshots that librbd keeps for a peer.
const MIRROR_SNAPSHOT_LIMIT: &str = "rbd_mirroring_max_mirroring_snapshots";
const COPY_ON_READ: &str = "rbd_clone_copy_on_read";

/// The names of the librbd options that LUS checks, and that [`ImageOptions`] therefore stores.
pub(crate) fn checked() -> impl Iterator<Item = &'static str> {
    IMAGE_SAFETY.into_iter().map(|(name, _)| name).chain(RATE_LIMITS).chain(OTHER_LIMITS).chain([
        JOURNAL_PAYLOAD.0,
        MIRROR_SNAPSHOT_LIMIT,
        COPY_ON_READ,
    ])
}

/// The librbd options that LUS checks (safety settings and QoS limits), each with its value and
/// the level that sets it: client, pool or image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageOptions(BTreeMap<&'static str, (String, &'static str)>);

impl ImageOptions {
    pub(crate) fn of_image(inner: &Inner) -> Result<Self> {
        // SAFETY: the handle is live, and `list` passes an array of `count` entries.
        let fill = |options, count| unsafe { sys::rbd_config_image_list(inner.raw(), options, count) };
        Self::list("rbd_config_image_list", inner.name(), fill, sys::rbd_config_image_list_cleanup)
    }

    fn list(
        op: &'static str,
        object: &str,
        fill: impl Fn(*mut sys::rbd_config_option_t, *mut c_int) -> c_int,
        cleanup: unsafe extern "C" fn(*mut sys::rbd_config_option_t, c_int),
    ) -> Result<Self> {
        let mut capacity = 128;
        loop {
            let empty = sys::rbd_config_option_t { name: ptr::null_mut(), value: ptr::null_mut(), source: 0 };
            let mut options = vec![empty; capacity];
            let mut count = c_int::try_from(capacity).unwrap_or(c_int::MAX);
            let rc = fill(options.as_mut_ptr(), &raw mut count);
            if rc == -libc::ERANGE && capacity < OPTIONS_MAX {
                capacity = usize::try_from(count).unwrap_or(0).clamp(capacity * 2, OPTIONS_MAX);
                continue;
            }
            check(op, object, rc)?;
            let filled = &options[..usize::try_from(count).unwrap_or(0).min(capacity)];
            let listed = Self(filled.iter().filter_map(entry).collect());
            // SAFETY: librbd filled these entries, and they are freed once.
            unsafe { cleanup(options.as_mut_ptr(), count) };
            return Ok(listed);
        }
    }

    /// Returns these options with the overrides in an image's header applied.
    #[must_use]
    pub fn with_overrides(mut self, header: &ImageHeader) -> Self {
        for name in checked() {
            if let Some(value) = header.metadata.get(&format!("{OPTION_PREFIX}{name}")) {
                self.0.insert(name, (value.clone(), "image"));
            }
        }
        self
    }

    /// Returns only the options that a pool or an image sets.
    #[must_use]
    pub fn without_client_level(mut self) -> Self {
        self.0.retain(|_, (_, level)| *level != "client");
        self
    }

    /// The lowest RBD QoS limit on write bandwidth, in bytes per second, if one is set.
    pub fn rate_limit(&self) -> Option<u64> {
        let limits = RATE_LIMITS.into_iter().filter_map(|name| number(&self.0.get(name)?.0));
        limits.filter(|limit| *limit > 0).min()
    }

    /// Whether any RBD QoS limit is set. A value that cannot be parsed counts as a limit.
    pub fn has_qos_limit(&self) -> bool {
        let mut values = RATE_LIMITS.into_iter().chain(OTHER_LIMITS).filter_map(|name| self.0.get(name));
        values.any(|(value, _)| number(value) != Some(0))
    }

    /// The number of mirror snapshots that librbd keeps for a peer.
    pub(crate) fn mirror_snapshot_limit(&self) -> Option<usize> {
        number(&self.0.get(MIRROR_SNAPSHOT_LIMIT)?.0)?.try_into().ok()
    }

    /// Whether a read from a clone's parent may make librbd copy the object up.
    pub fn copies_on_read(&self) -> bool {
        self.0
            .get(COPY_ON_READ)
            .is_some_and(|(value, _)| !value.eq_ignore_ascii_case("false") && value != "0")
    }

    /// The limit on the size of the journal entries that a client for image I/O writes, in bytes, and the level that sets it.
    /// 0 means no limit. librbd ignores an override that is not a number.
    pub(crate) fn journal_payload(&self) -> (u64, &'static str) {
        let (name, ours) = JOURNAL_PAYLOAD;
        let set = self.0.get(name).filter(|(_, level)| *level != "client");
        set.and_then(|(value, level)| Some((scaled(value, 1024)?, *level)))
            .unwrap_or_else(|| (number(&ours.to_string_lossy()).expect("the constant is a number"), "client"))
    }

    /// Checks that an image with these options can be written safely.
    ///
    /// # Errors
    /// [`Error::UnsafeOption`] for the first option that does not have its safe value.
    pub fn check(&self) -> Result<()> {
        for (name, wanted) in IMAGE_SAFETY {
            if let Some((found, level)) =
                self.0.get(name).filter(|(found, _)| !is_safe((name, wanted), found))
            {
                return Err(Error::UnsafeOption { option: name.into(), found: found.clone(), wanted, level });
            }
        }
        Ok(())
    }
}

fn entry(option: &sys::rbd_config_option_t) -> Option<(&'static str, (String, &'static str))> {
    if option.name.is_null() || option.value.is_null() {
        return None;
    }
    // SAFETY: NUL-terminated strings from librbd, valid until the list is cleaned up.
    let (name, value) = unsafe { (CStr::from_ptr(option.name), CStr::from_ptr(option.value)) };
    let name = checked().find(|known| known.as_bytes() == name.to_bytes())?;
    let level = match option.source {
        sys::RBD_CONFIG_SOURCE_POOL => "pool",
        sys::RBD_CONFIG_SOURCE_IMAGE => "image",
        _ => "client",
    };
    Some((name, (value.to_string_lossy().into_owned(), level)))
}

/// Parses a number in Ceph's option syntax, with an optional SI suffix such as `50M`.
fn number(text: &str) -> Option<u64> {
    scaled(text, 1000)
}

/// Parses a number whose suffix stands for a power of `base`.
fn scaled(text: &str, base: u64) -> Option<u64> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, unit) = text.split_at(end);
    let power = match unit.trim().chars().next() {
        None => 0,
        Some(letter) => u32::try_from("BKMGTPE".find(letter.to_ascii_uppercase())?).ok()?,
    };
    digits.parse::<u64>().ok()?.checked_mul(base.checked_pow(power)?)
}

impl Pool {
    /// The options that this client would use for an image of this pool that has no overrides.
    ///
    /// # Errors
    /// Any error from librbd.
    pub async fn image_options(&self) -> Result<ImageOptions> {
        let (inner, name) = (self.inner.clone(), self.name().to_owned());
        blocking_in(self.id(), "rbd_config_pool_list", move || {
            // SAFETY: the ioctx is live, and `list` passes an array of `count` entries.
            let fill = |options, count| unsafe { sys::rbd_config_pool_list(inner.raw(), options, count) };
            ImageOptions::list("rbd_config_pool_list", &name, fill, sys::rbd_config_pool_list_cleanup)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::number;

    #[test]
    fn numeric_image_option_values_parse_with_si_suffixes() {
        for (text, value) in
            [("0", 0), ("52428800", 52_428_800), ("50M", 50_000_000), ("1 k", 1000), ("2G", 2_000_000_000)]
        {
            assert_eq!(number(text), Some(value), "{text}");
        }
        for text in ["", "M", "-1", "5x", "99999999999999999999", "99E"] {
            assert_eq!(number(text), None, "{text}");
        }
    }
}
