//! The order of LUS versions.

/// Whether version `one` is older than `other`.
pub fn is_older(one: &str, other: &str) -> bool {
    order(one) < order(other)
}

/// The leading numeric components of a version, so that 0.10.1 sorts after 0.9.
pub(crate) fn order(version: &str) -> Vec<u64> {
    version.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect()
}
