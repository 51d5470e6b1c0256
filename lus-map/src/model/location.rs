//! The stored limits and version requirements of preferred locations.

/// Required feature while a disk, pool or floating portal prefers a location. An older leader would move them back.
pub(crate) const LOCATIONS: &str = "locations";
/// The lowest writer level that supports preferred locations.
pub(crate) const LOCATION_WRITER: u32 = 10;
/// Maximum number of pools with a preferred location. With the longest names, they still fit into the entry `meta`.
pub const POOL_LOCATIONS_MAX: usize = 256;
