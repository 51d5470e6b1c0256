//! Tests of the device server's public API, which turns a CDB into a plan, data or sense data.

mod alua;
mod atomic;
mod attention;
mod block;
mod conformance;
mod copy;
mod erase;
mod fixture;
mod identity;
mod logs;
mod mode;
mod primary;
mod random;
mod read_only;
mod reservation;
mod table;
mod thresholds;
mod well_known;
