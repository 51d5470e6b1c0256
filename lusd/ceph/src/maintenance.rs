//! Protects acknowledged writes from maintenance that librbd runs for any client: snapshots, flattens, and rebuilds of the
//! object map. Start with `header_watch`.

mod ceph;
mod completions;
pub(crate) mod data_objects;
pub(crate) mod first_copy;
pub(crate) mod flatten;
pub(crate) mod header_watch;
mod librbd;
mod mirror_snapshots;
pub(crate) mod notification;
pub(crate) mod owner_notes;
pub(crate) mod preparations;
pub(crate) mod quiesce;
pub(crate) mod rebuild;
pub(crate) mod refresh;
pub(crate) mod refusal;
#[cfg(test)]
mod tests;
pub(crate) mod write_hold;
