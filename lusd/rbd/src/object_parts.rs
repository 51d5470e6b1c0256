//! Maps a range of an image to its objects, with any striping.

use lusd_ceph::Layout;

/// An object, and the offset in the image of its first byte within a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) object: u64,
    pub(crate) offset: u64,
}

impl Part {
    pub(crate) fn offset_in_object(self, layout: Layout) -> u64 {
        let Layout { object_size, stripe_unit, stripe_count } = layout;
        let stripe = self.offset % (object_size * stripe_count) / (stripe_unit * stripe_count);
        stripe * stripe_unit + self.offset % stripe_unit
    }

    /// Whether the part is all of its object, if the range ends at `end`.
    pub(crate) fn is_whole_object(self, layout: Layout, end: u64) -> bool {
        let last = self.last_byte(layout, u64::MAX, end).map(|offset| Self { offset, ..self });
        self.offset_in_object(layout) == 0
            && last.is_some_and(|last| last.offset_in_object(layout) == layout.object_size - 1)
    }

    /// Returns the offset in the image of the part's last byte, if the range ends at `end` and the object has `size` bytes.
    pub(crate) fn last_byte(self, layout: Layout, size: u64, end: u64) -> Option<u64> {
        let Layout { object_size, stripe_unit, stripe_count } = layout;
        let stripe_bytes = stripe_unit * stripe_count;
        let first_unit = first_unit(layout, self.object);
        let span = end - first_unit;
        let before_end = span / stripe_bytes * stripe_unit + (span % stripe_bytes).min(stripe_unit);
        let last = before_end.min(size).min(object_size).checked_sub(1)?;
        Some(first_unit + last / stripe_unit * stripe_bytes + last % stripe_unit)
            .filter(|last| *last >= self.offset)
    }
}

/// Returns the offset in the image of an object's first byte.
pub(crate) fn first_unit(Layout { object_size, stripe_unit, stripe_count }: Layout, object: u64) -> u64 {
    object / stripe_count * object_size * stripe_count + object % stripe_count * stripe_unit
}

/// Returns the objects of a range.
pub(crate) fn parts(layout: Layout, offset: u64, len: u64) -> impl Iterator<Item = Part> {
    let Layout { object_size, stripe_unit, stripe_count } = layout;
    let (set_bytes, stripe_bytes) = (object_size * stripe_count, stripe_unit * stripe_count);
    let sets = offset / set_bytes..(offset + len).div_ceil(set_bytes);
    (sets.start * stripe_count..sets.end * stripe_count).filter_map(move |object| {
        let first_unit = first_unit(layout, object);
        let units_before = (offset + 1).saturating_sub(first_unit + stripe_unit).div_ceil(stripe_bytes);
        let start = offset.max(first_unit + units_before * stripe_bytes);
        (units_before < object_size / stripe_unit && start < offset + len)
            .then_some(Part { object, offset: start })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_name_each_object_of_a_range_with_its_first_byte() {
        for (stripe_unit, stripe_count) in [(8, 1), (2, 1), (8, 3), (2, 3), (1, 2)] {
            let object_of =
                |byte: u64| byte / (8 * stripe_count) * stripe_count + byte / stripe_unit % stripe_count;
            for (offset, len) in (0..50 * 60).map(|n| (n % 50, 1 + n / 50)) {
                let mut expected = Vec::from_iter(
                    (offset..offset + len).map(|offset| Part { object: object_of(offset), offset }),
                );
                expected.sort_by_key(|part| part.object);
                expected.dedup_by_key(|part| part.object);
                let layout = Layout { object_size: 8, stripe_unit, stripe_count };
                assert_eq!(Vec::from_iter(parts(layout, offset, len)), expected, "{layout:?} {offset}+{len}");
                for part in expected {
                    let bytes = (offset..offset + len).filter(|byte| object_of(*byte) == part.object);
                    assert_eq!(part.is_whole_object(layout, offset + len), bytes.count() == 8);
                }
            }
        }
    }
}
