//! A logical unit: identity, geometry, limits, and the state that can change at run time.
//!
//! READ and WRITE access only atomics. Locks protect the state that is off the I/O path, such as the identity that
//! INQUIRY reports, and serialize MODE SELECT commands.

mod access;
mod identity;
mod limits;
mod operation;
mod reserved;
mod space;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};

pub use self::access::AccessState;
use self::access::TRANSITION;
pub use self::identity::{Identity, IdentityError, Naa, SERIAL_BYTES_MAX};
pub use self::limits::{Limits, MAX_TRANSFER_BYTES};
pub(crate) use self::limits::{UNMAP_DESCRIPTOR_BYTES, UNMAP_HEADER_BYTES};
pub use self::operation::Operation;
use self::operation::{FORMAT_UNIT, OperationCell, SANITIZE};
use self::space::SpaceTracker;
pub use self::space::SpaceUsage;
pub(crate) use self::space::{THRESHOLD_RANGE_TENTHS, threshold_exponent};
use crate::alua::{PortGroupState, PortGroups, PublishedAlua};
use crate::attention::{AttentionLog, UnitAttention};
use crate::block::{BlockOp, EraseKind};
use crate::nexus::NexusLu;
use crate::reservation::PrState;
use crate::sense::{CheckCondition, Fault, SenseFormat};
use crate::spc::ModeParameters;

/// LOGICAL BLOCK LENGTH.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BlockSize {
    /// 512 bytes.
    B512,
    /// 4096 bytes.
    B4096,
}

impl BlockSize {
    /// Converts a size in bytes. Returns `None` unless it is 512 or 4096.
    pub const fn from_bytes(bytes: u32) -> Option<BlockSize> {
        match bytes {
            512 => Some(BlockSize::B512),
            4096 => Some(BlockSize::B4096),
            _ => None,
        }
    }

    /// Base 2 logarithm of the size in bytes.
    pub const fn shift(self) -> u32 {
        match self {
            BlockSize::B512 => 9,
            BlockSize::B4096 => 12,
        }
    }

    /// Size in bytes.
    pub const fn bytes(self) -> u64 {
        1 << self.shift()
    }
}

/// Parameters for creating a [`LogicalUnit`].
#[derive(Clone, Debug)]
pub struct LogicalUnitConfig {
    /// The identity reported by INQUIRY.
    pub identity: Identity,
    /// Logical block length.
    pub block_size: BlockSize,
    /// LOGICAL BLOCKS PER PHYSICAL BLOCK EXPONENT, 0 to 15.
    pub physical_block_exponent: u8,
    /// Size in bytes, rounded down to whole blocks when the LU is created.
    pub capacity_bytes: u64,
    /// Reject all commands that modify the medium.
    pub read_only: bool,
    /// Thin provisioning: UNMAP and WRITE SAME deallocate blocks, which then read as zeroes.
    pub thin: bool,
    /// Soft threshold of a thin LU: hosts are warned when the free space reported by [`LogicalUnit::set_space_usage`] drops to
    /// this percentage. 0 disables the warning. `None` means that free space is unknown and thresholds are not
    /// supported.
    pub soft_threshold_percent: Option<u8>,
    /// The backend has a volatile write cache (WCE=1), so writes are durable only after a flush.
    pub write_cache: bool,
    /// Transfer limits and I/O geometry.
    pub limits: Limits,
}

impl LogicalUnitConfig {
    /// A writable, thin logical unit of 512 byte blocks in 4 KiB physical blocks, without a write cache.
    pub fn new(identity: Identity, capacity_bytes: u64) -> LogicalUnitConfig {
        LogicalUnitConfig {
            identity,
            block_size: BlockSize::B512,
            physical_block_exponent: 3,
            capacity_bytes,
            read_only: false,
            thin: true,
            soft_threshold_percent: None,
            write_cache: false,
            limits: Limits::default(),
        }
    }
}

/// An invalid [`LogicalUnitConfig`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogicalUnitError {
    /// LOGICAL BLOCKS PER PHYSICAL BLOCK EXPONENT does not fit its four bits.
    #[error("physical block exponent {0} is above 15")]
    PhysicalBlockExponent(u8),
    /// The soft threshold is above 100 percent.
    #[error("soft threshold of {0} percent is above 100")]
    SoftThreshold(u8),
    /// A limit is zero, not a multiple of the block size, or too large for its field in the Block Limits page.
    #[error("a limit is zero, not a whole number of blocks, or too large: {0:?}")]
    Limits(Limits),
}

/// A logical unit; shared by all sessions and shards.
#[derive(Debug)]
pub struct LogicalUnit {
    identity: RwLock<Arc<Identity>>,
    /// The ALUA state reported to hosts. `access` is written only under this lock.
    alua: RwLock<PublishedAlua>,
    block_size: BlockSize,
    physical_block_exponent: u8,
    thin: bool,
    space: Option<SpaceTracker>,
    write_cache: bool,
    limits: RwLock<Limits>,
    /// The one limit that READ and WRITE need. It never changes, so they take no lock.
    transfer_bytes_max: u64,
    /// Always a multiple of the block size.
    capacity_bytes: AtomicU64,
    access: AtomicU8,
    operation: OperationCell,
    read_only: AtomicBool,
    /// SWP of the Control mode page.
    software_write_protect: AtomicBool,
    /// D_SENSE of the Control mode page.
    descriptor_sense: AtomicBool,
    /// TAS of the Control mode page.
    task_aborted_status: AtomicBool,
    /// Serializes MODE SELECT commands: held while one is checked and applied.
    mode_select: Mutex<()>,
    pub(crate) attentions: AttentionLog,
    pub(crate) pr_state: Arc<PrState>,
}

impl LogicalUnit {
    /// Creates a logical unit in state `access`. The daemon updates the state as it gains and loses ownership.
    pub fn new(config: LogicalUnitConfig, access: AccessState) -> Result<LogicalUnit, LogicalUnitError> {
        const EXPONENT_MAX: u8 = 15;
        if config.physical_block_exponent > EXPONENT_MAX {
            return Err(LogicalUnitError::PhysicalBlockExponent(config.physical_block_exponent));
        }
        if let Some(percent) = config.soft_threshold_percent.filter(|percent| *percent > 100) {
            return Err(LogicalUnitError::SoftThreshold(percent));
        }
        if !config.limits.fits(config.block_size.bytes()) {
            return Err(LogicalUnitError::Limits(config.limits));
        }
        Ok(LogicalUnit {
            identity: RwLock::new(Arc::new(config.identity)),
            alua: RwLock::new(PublishedAlua { groups: PortGroups::default(), access }),
            block_size: config.block_size,
            physical_block_exponent: config.physical_block_exponent,
            thin: config.thin,
            space: config.soft_threshold_percent.filter(|_| config.thin).map(SpaceTracker::new),
            write_cache: config.write_cache,
            limits: RwLock::new(config.limits),
            transfer_bytes_max: config.limits.transfer_bytes_max,
            capacity_bytes: AtomicU64::new(whole_blocks(config.capacity_bytes, config.block_size)),
            access: AtomicU8::new(access as u8),
            operation: OperationCell::default(),
            read_only: AtomicBool::new(config.read_only),
            software_write_protect: AtomicBool::new(false),
            descriptor_sense: AtomicBool::new(false),
            task_aborted_status: AtomicBool::new(ModeParameters::default().task_aborted_status),
            mode_select: Mutex::new(()),
            attentions: AttentionLog::default(),
            pr_state: Arc::default(),
        })
    }

    /// Returns the identity reported by INQUIRY.
    pub fn identity(&self) -> Arc<Identity> {
        self.identity.read().clone()
    }

    /// Replaces the identity. A change raises INQUIRY DATA HAS CHANGED for every nexus.
    pub fn set_identity(&self, identity: Identity) {
        {
            let mut current = self.identity.write();
            if **current == identity {
                return;
            }
            *current = Arc::new(identity);
        }
        self.raise(UnitAttention::InquiryDataHasChanged, None);
    }

    /// Logical block length.
    pub fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// LOGICAL BLOCKS PER PHYSICAL BLOCK EXPONENT.
    pub fn physical_block_exponent(&self) -> u8 {
        self.physical_block_exponent
    }

    /// Whether the LU is thin provisioned and so supports UNMAP.
    pub fn is_thin(&self) -> bool {
        self.thin
    }

    /// The free space percentage at which hosts get a thin provisioning warning (0 disables the warning), or `None` if
    /// the LU does not support thresholds.
    pub fn soft_threshold_percent(&self) -> Option<u8> {
        self.space.as_ref().map(SpaceTracker::threshold_percent)
    }

    /// Space usage of the backing storage, if known.
    pub fn space_usage(&self) -> Option<SpaceUsage> {
        self.space.as_ref().and_then(SpaceTracker::usage)
    }

    /// Updates the space usage of the backing storage. If free space has dropped to the soft threshold, raises a unit
    /// attention for every nexus and returns true. The warning is not repeated until free space has recovered. Does
    /// nothing if the LU does not support thresholds.
    pub fn set_space_usage(&self, usage: SpaceUsage) -> bool {
        let reached = self.space.as_ref().is_some_and(|cell| cell.set(usage));
        if reached {
            self.raise(UnitAttention::ThinProvisioningSoftThresholdReached, None);
        }
        reached
    }

    /// Whether free space is at or below the soft threshold.
    pub fn is_low_on_space(&self) -> bool {
        self.space.as_ref().is_some_and(SpaceTracker::is_low)
    }

    /// Whether the backend has a volatile write cache.
    pub fn has_write_cache(&self) -> bool {
        self.write_cache
    }

    /// Transfer limits and I/O geometry.
    pub fn limits(&self) -> Limits {
        *self.limits.read()
    }

    /// MAXIMUM TRANSFER LENGTH in bytes.
    #[inline]
    pub(crate) fn transfer_bytes_max(&self) -> u64 {
        self.transfer_bytes_max
    }

    /// Replaces the limits, except for the maximum transfer length. If hosts can see the change, raises INQUIRY DATA HAS
    /// CHANGED for every nexus and returns true. Commands that are already planned keep their plan.
    ///
    /// # Errors
    /// Fails, and changes nothing, if a limit does not fit the block size or its field.
    pub fn set_limits(&self, limits: Limits) -> Result<bool, LogicalUnitError> {
        let limits = Limits { transfer_bytes_max: self.transfer_bytes_max, ..limits };
        if !limits.fits(self.block_size.bytes()) {
            return Err(LogicalUnitError::Limits(limits));
        }
        let differs =
            std::mem::replace(&mut *self.limits.write(), limits).advertised() != limits.advertised();
        if differs {
            self.raise(UnitAttention::InquiryDataHasChanged, None);
        }
        Ok(differs)
    }

    /// Size in bytes, whole blocks.
    pub fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes.load(Ordering::Acquire)
    }

    /// Size in logical blocks.
    pub fn blocks(&self) -> u64 {
        self.capacity_bytes() >> self.block_size.shift()
    }

    /// Resizes the LU online. If the capacity changed, raises CAPACITY DATA HAS CHANGED for every nexus and returns
    /// true.
    pub fn set_capacity_bytes(&self, capacity_bytes: u64) -> bool {
        let capacity_bytes = whole_blocks(capacity_bytes, self.block_size);
        let differs = self.capacity_bytes.swap(capacity_bytes, Ordering::AcqRel) != capacity_bytes;
        if differs {
            self.raise(UnitAttention::CapacityDataHasChanged, None);
        }
        differs
    }

    /// The LU's access state on this daemon.
    #[inline]
    pub fn access(&self) -> AccessState {
        AccessState::from_discriminant(self.access.load(Ordering::Acquire))
    }

    /// Sets the access state for commands planned from now on. If a target port group changes state as a result, every
    /// nexus gets a unit attention. Commands already in flight are left to the daemon's per-LU ownership check (the
    /// gate); see also [`LogicalUnit::not_serving_sense`].
    pub fn set_access(&self, access: AccessState) {
        self.update_alua(|alua| {
            alua.access = access;
            self.access.store(access as u8, Ordering::Release);
        });
    }

    /// The sanitize or format operation that is in progress or has failed, if any.
    #[inline]
    pub fn operation(&self) -> Operation {
        self.operation.get()
    }

    /// Records the progress, completion or failure of a sanitize or format. Also used to restore the saved sanitize or
    /// format state when this daemon starts serving the LU.
    pub fn set_operation(&self, operation: Operation) {
        self.operation.set(operation);
    }

    /// Starts a sanitize or format operation.
    ///
    /// # Errors
    /// If another operation is in progress, returns the CHECK CONDITION that reports it.
    pub fn begin_operation(&self, operation: Operation) -> Result<(), CheckCondition> {
        self.operation.begin(operation).map_err(|other| other.check().unwrap_or(Fault::Aborted.into()))
    }

    /// Fails if a running or failed sanitize or format blocks the command with this operation code.
    #[inline]
    pub(crate) fn check_operation(&self, opcode: u8) -> Result<(), CheckCondition> {
        let operation = self.operation();
        if operation == Operation::None {
            return Ok(());
        }
        match operation.check() {
            Some(check) if !operation.is_cleared_by(opcode) => Err(check),
            _ => Ok(()),
        }
    }

    /// Updates the target port groups from the LUS map. With no groups the LU does not use ALUA. The REPORT TARGET PORT
    /// GROUPS response depends only on these groups and the access state. If that response changes, every nexus gets a
    /// unit attention. Takes no lock that READ or WRITE use.
    pub fn set_port_groups(&self, groups: PortGroups) {
        self.update_alua(|alua| alua.groups = groups);
    }

    fn update_alua(&self, change: impl FnOnce(&mut PublishedAlua)) {
        let mut alua = self.alua.write();
        let before = alua.clone();
        change(&mut alua);
        if before.groups.is_empty() != alua.groups.is_empty() {
            self.raise(UnitAttention::InquiryDataHasChanged, None); // The TPGS field of the INQUIRY data has changed.
        }
        if !before.has_same_states(&alua) {
            self.raise(UnitAttention::AsymmetricAccessStateChanged, None);
        }
    }

    /// Whether the LU has target port groups, that is, uses ALUA.
    pub fn is_asymmetric(&self) -> bool {
        !self.alua.read().groups.is_empty()
    }

    /// Calls `each` for every target port group, in the order in which they are reported.
    pub fn each_port_group(&self, mut each: impl FnMut(u16, PortGroupState)) {
        let alua = self.alua.read();
        alua.states().for_each(|(tag, state)| each(tag, state));
    }

    /// The groups that REPORT TARGET PORT GROUPS lists at the port whose group is `asked`.
    pub(crate) fn port_groups_reported_at(&self, asked: u16) -> Vec<(u16, PortGroupState)> {
        self.alua.read().reported_at(asked)
    }

    /// Returns the CHECK CONDITION for a command that was accepted while this daemon served the LU, but was not
    /// executed because the daemon stopped serving while the command waited (for data, a buffer or the ownership gate).
    ///
    /// The sense is ASYMMETRIC ACCESS STATE CHANGED if that unit attention is still pending for `nexus`, and otherwise
    /// follows from the access state. An LU that is changing owner reports ASYMMETRIC ACCESS STATE TRANSITION, so that
    /// hosts query the ALUA states and retry on the new path. Reporting STANDBY would make hosts fail this path.
    pub fn not_serving_sense(&self, nexus: Option<&NexusLu>) -> CheckCondition {
        // Wait until a concurrent `set_access` has raised its unit attention, or the retry would be refused too.
        drop(self.alua.read());
        let attention = nexus
            .and_then(|nexus| nexus.take_only(&self.attentions, UnitAttention::AsymmetricAccessStateChanged));
        attention.unwrap_or_else(|| {
            CheckCondition::new(match self.access() {
                AccessState::Serving | AccessState::Standby => TRANSITION,
                other => other.code().unwrap_or(TRANSITION),
            })
        })
    }

    /// True if the medium is write protected, either by configuration or by the SWP (software write protect) bit of the
    /// Control mode page.
    pub fn is_write_protected(&self) -> bool {
        self.read_only.load(Ordering::Acquire) || self.software_write_protect()
    }

    /// True if the configuration protects the medium against writes.
    pub fn is_read_only(&self) -> bool {
        self.read_only.load(Ordering::Acquire)
    }

    /// Sets the configured write protection. A change raises MODE PARAMETERS CHANGED for every nexus, because MODE
    /// SENSE reports write protection in its WP bit.
    pub fn set_read_only(&self, read_only: bool) {
        if self.read_only.swap(read_only, Ordering::AcqRel) != read_only {
            self.raise(UnitAttention::ModeParametersChanged, None);
        }
    }

    /// The format in which sense data of this logical unit is sent.
    pub fn sense_format(&self) -> SenseFormat {
        if self.descriptor_sense.load(Ordering::Acquire) {
            SenseFormat::Descriptor
        } else {
            SenseFormat::Fixed
        }
    }

    /// Raises a unit attention for every nexus other than `except`. REPORTED LUNS DATA HAS CHANGED belongs to a session
    /// rather than an LU, so use [`NexusLu::establish`] for that one.
    pub fn raise(&self, attention: UnitAttention, except: Option<&NexusLu>) {
        assert_ne!(attention, UnitAttention::ReportedLunsDataHasChanged, "belongs to a session");
        self.attentions.raise(attention, except.map(NexusLu::attentions));
    }

    /// Applies the effects of a logical unit reset, other than aborting commands (SAM-5 6.3.3). Restores the default
    /// mode parameters, releases an SPC-2 reservation (persistent ones stay), and raises `attention` for every nexus
    /// other than `except`: [`UnitAttention::DeviceReset`] for LOGICAL UNIT RESET, [`UnitAttention::BusReset`] for a
    /// target reset.
    pub fn reset(&self, attention: UnitAttention, except: Option<&NexusLu>) {
        {
            let _guard = self.lock_mode_select();
            ModeParameters::default().apply(self);
        }
        self.pr_state.end_spc2();
        self.raise(attention, except);
    }

    /// Rechecks the state that may have changed while `op` waited for its data: access state, write protection and
    /// capacity. Costs a few atomic loads. Must be called before submitting to the backend, because librbd silently
    /// clips writes past the end of the image.
    #[inline]
    pub fn admit(&self, op: &BlockOp) -> Result<(), CheckCondition> {
        self.access().check()?;
        self.check_operation(match op {
            BlockOp::Erase(erasure) if erasure.kind == EraseKind::Format => FORMAT_UNIT,
            BlockOp::Erase(_) => SANITIZE,
            _ => 0,
        })?;
        if op.modifies() {
            self.check_writable()?;
        }
        let capacity_bytes = self.capacity_bytes();
        if op.end() > capacity_bytes {
            return Err(CheckCondition::lba_out_of_range(capacity_bytes >> self.block_size.shift()));
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn check_writable(&self) -> Result<(), CheckCondition> {
        if self.read_only.load(Ordering::Acquire) {
            return Err(Fault::WriteProtected.into());
        }
        if self.software_write_protect() {
            return Err(Fault::SoftwareWriteProtected.into());
        }
        Ok(())
    }

    pub(crate) fn software_write_protect(&self) -> bool {
        self.software_write_protect.load(Ordering::Acquire)
    }

    pub(crate) fn set_software_write_protect(&self, on: bool) {
        self.software_write_protect.store(on, Ordering::Release);
    }

    pub(crate) fn set_descriptor_sense(&self, on: bool) {
        self.descriptor_sense.store(on, Ordering::Release);
    }

    /// The TAS bit of the Control mode page (SPC-4): whether a task aborted by another nexus completes with TASK
    /// ABORTED rather than with no response. If set, COMMANDS CLEARED BY ANOTHER INITIATOR is not raised (SAM-5 5.6).
    /// [`LogicalUnit::reset`] sets the bit, so read the bit before a reset.
    pub fn task_aborted_status(&self) -> bool {
        self.task_aborted_status.load(Ordering::Acquire)
    }

    pub(crate) fn set_task_aborted_status(&self, on: bool) {
        self.task_aborted_status.store(on, Ordering::Release);
    }

    /// Takes the lock that must be held while mode parameters change.
    pub(crate) fn lock_mode_select(&self) -> MutexGuard<'_, ()> {
        self.mode_select.lock()
    }
}

fn whole_blocks(bytes: u64, block_size: BlockSize) -> u64 {
    bytes >> block_size.shift() << block_size.shift()
}
