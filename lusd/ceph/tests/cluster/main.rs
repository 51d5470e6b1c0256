//! Tests of the librados and librbd wrappers against a real cluster: `eval "$(tools/vstart env)"` first.

mod chain;
mod fence;
mod full;
mod migration;
mod quiesce;
mod rados;
mod rbd;
mod refresh;
mod requests;
mod rollback;
mod support;
