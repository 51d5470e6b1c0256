//! EXTENDED COPY (LID1) and RECEIVE COPY RESULTS (SPC-4 6.4, 6.20). Supports block-to-block copies between logical
//! units that are visible to the session.
//!
//! ```text
//!   CDB ─► plan ─► parameter list ─► finish ─► NextStep::Copy(ExtendedCopy)
//!                                                │
//!                                                ▼
//!   the daemon finds each target's LU (`Target::matches`) and copies each `ExtendedCopy::segment`
//!                                                │ progress and result
//!                                                ▼
//!                                            CopyRecord ─► RECEIVE COPY RESULTS
//! ```

mod list;
mod results;

pub(crate) use self::list::{CopyList, extended_copy};
pub use self::list::{CopyStep, ExtendedCopy, Target, copy_destinations};
pub use self::results::CopyRecord;
pub(crate) use self::results::{
    CopyResults, failed_segment_details, operating_parameters, status, third_party_copy,
};

/// MAXIMUM CSCD DESCRIPTOR COUNT: the most copy sources and destinations that one EXTENDED COPY may list.
const TARGETS_MAX: u16 = 8;
/// MAXIMUM SEGMENT DESCRIPTOR COUNT.
const SEGMENTS_MAX: u16 = 16;
/// Bytes of a target descriptor.
const TARGET_BYTES: usize = 32;
/// Bytes of a segment descriptor.
const SEGMENT_BYTES: usize = 28;
/// MAXIMUM DESCRIPTOR LIST LENGTH.
const DESCRIPTORS_BYTES_MAX: u32 =
    TARGETS_MAX as u32 * TARGET_BYTES as u32 + SEGMENTS_MAX as u32 * SEGMENT_BYTES as u32;
/// Length of the parameter list header that precedes the descriptors.
const HEADER_BYTES: usize = 16;
/// MAXIMUM SEGMENT LENGTH, in bytes. Limits how long one EXTENDED COPY command can take.
const SEGMENT_LENGTH_MAX: u32 = 64 << 20;
/// DESCRIPTOR TYPE CODE of a block to block segment.
const BLOCK_TO_BLOCK: u8 = 0x02;
/// DESCRIPTOR TYPE CODE of a target descriptor that identifies a copy source or destination by a designator, such as
/// its WWN.
const IDENTIFICATION: u8 = 0xe4;
