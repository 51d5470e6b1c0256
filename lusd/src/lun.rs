//! Logical units: the gate, the backends, and the one who owns them.

pub mod answers;
pub mod backend;
pub mod buffer;
pub mod clients;
pub mod copy;
pub mod denied;
pub mod describe;
pub mod erase;
pub mod errnos;
pub mod failing;
pub mod fencer;
pub mod fresh;
pub mod gate;
pub mod images;
pub mod job;
pub mod owner;
pub mod probe;
pub mod queue;
pub mod ram;
pub mod refusals;
pub mod reserve;
pub mod room;
pub mod throttle;
pub mod unit;
pub mod work;
