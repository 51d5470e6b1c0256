//! librbd: images, their I/O, and the objects that store their state.

pub(crate) mod admin;
pub(crate) mod blocks;
pub(crate) mod chain;
mod children;
pub(crate) mod directory;
mod exclusive_lock;
pub(crate) mod extents;
pub(crate) mod header;
pub(crate) mod image;
pub(crate) mod image_options;
pub(crate) mod io;
pub(crate) mod journal;
pub(crate) mod mark;
pub(crate) mod migration;
pub(crate) mod mirror;
pub(crate) mod mirror_history;
pub(crate) mod object_map;
pub(crate) mod readers;
pub(crate) mod snapshot;
pub(crate) mod untrimmed;
