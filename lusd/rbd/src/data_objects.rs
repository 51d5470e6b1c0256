//! The names and the pool of an image's data objects.

use lusd_ceph::{Features, ImageHeader, Pool};
use smallvec::SmallVec;

/// The image features that do not change where an image's data is, or who must see its reads.
pub(crate) const SUPPORTED: Features = Features(
    Features::LAYERING.0
        | Features::STRIPINGV2.0
        | Features::EXCLUSIVE_LOCK.0
        | Features::OBJECT_MAP.0
        | Features::FAST_DIFF.0
        | Features::DEEP_FLATTEN.0
        | Features::DATA_POOL.0
        | Features::OPERATIONS.0,
);

/// Whether [`DataObjects`] describes where the image's data is.
pub(crate) fn is_plain(header: &ImageHeader) -> bool {
    SUPPORTED.contains(header.features) && header.migration.is_none() && header.layout.stripe_count == 1
}

/// The data objects of an image.
pub(crate) struct DataObjects {
    pub(crate) pool: i64,
    pub(crate) namespace: String,
    pub(crate) prefix: String,
    pub(crate) object_size: u64,
    /// No read may go beyond this offset of the image.
    pub(crate) end: u64,
}

impl DataObjects {
    /// Describes the current data of an image whose header is in `pool`.
    pub(crate) fn of(pool: &Pool, header: &ImageHeader) -> Self {
        Self {
            pool: header.data_pool_id.unwrap_or(pool.id()),
            namespace: pool.namespace().to_owned(),
            prefix: header.object_prefix.clone(),
            object_size: header.layout.object_size,
            end: header.size,
        }
    }

    /// Returns the number of the object that holds the whole range, if one does.
    pub(crate) fn object_of(&self, offset: u64, len: u64) -> Option<u64> {
        // RADOS takes a length of zero for the whole object.
        let fits = len > 0 && offset % self.object_size + len <= self.object_size && offset + len <= self.end;
        fits.then_some(offset / self.object_size)
    }
}

/// Returns the name of a data object: the prefix, a dot, and the object's number in 16 hexadecimal digits.
pub(crate) fn object_name(prefix: &str, object: u64) -> SmallVec<[u8; 64]> {
    let mut name = SmallVec::from_slice(prefix.as_bytes());
    name.push(b'.');
    name.extend((0..16).rev().map(|digit| b"0123456789abcdef"[(object >> (4 * digit)) as usize & 15]));
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_object_name_is_the_image_prefix_and_the_object_number_in_16_hex_digits() {
        assert_eq!(*object_name("rbd_data.3.10ab", 0x1f0), *b"rbd_data.3.10ab.00000000000001f0");
    }
}
