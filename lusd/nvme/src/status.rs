//! The status field of a completion (NVMe 1.4, 4.6.1).

/// Do Not Retry.
const DNR: u16 = 0x4000;

/// A status without the phase tag: the code in bits 0 to 7, its type in bits 8 to 10, and Do Not Retry in bit 14.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Status(pub u16);

#[expect(missing_docs, reason = "the names are the specification's")]
impl Status {
    pub const SUCCESS: Self = Self(0);
    pub const INVALID_OPCODE: Self = Self(DNR | 0x01);
    pub const INVALID_FIELD: Self = Self(DNR | 0x02);
    pub const INTERNAL: Self = Self(0x06);
    pub const ABORT_REQUESTED: Self = Self(0x07);
    pub const FUSED_FAILED: Self = Self(0x09);
    pub const FUSED_MISSING: Self = Self(DNR | 0x0a);
    pub const INVALID_NAMESPACE: Self = Self(DNR | 0x0b);
    pub const COMMAND_SEQUENCE_ERROR: Self = Self(DNR | 0x0c);
    pub const SGL_LENGTH_INVALID: Self = Self(DNR | 0x0f);
    pub const SGL_TYPE_INVALID: Self = Self(DNR | 0x11);
    pub const ATOMIC_WRITE_UNIT_EXCEEDED: Self = Self(DNR | 0x14);
    pub const SGL_OFFSET_INVALID: Self = Self(DNR | 0x16);
    pub const KEEP_ALIVE_INVALID: Self = Self(DNR | 0x1a);
    pub const HOST_ID_INCONSISTENT: Self = Self(DNR | 0x18);
    pub const WRITE_PROTECTED: Self = Self(DNR | 0x20);
    pub const TRANSIENT_TRANSPORT_ERROR: Self = Self(0x22);
    pub const LBA_OUT_OF_RANGE: Self = Self(DNR | 0x80);
    pub const CAPACITY_EXCEEDED: Self = Self(DNR | 0x81);
    pub const NAMESPACE_NOT_READY: Self = Self(0x82);
    pub const RESERVATION_CONFLICT: Self = Self(DNR | 0x83);
    pub const ABORT_LIMIT: Self = Self(0x103);
    pub const ASYNC_EVENT_LIMIT: Self = Self(DNR | 0x105);
    pub const INVALID_LOG_PAGE: Self = Self(DNR | 0x109);
    pub const FEATURE_NOT_SAVEABLE: Self = Self(DNR | 0x10d);
    pub const FEATURE_NOT_CHANGEABLE: Self = Self(DNR | 0x10e);
    pub const CONNECT_FORMAT: Self = Self(DNR | 0x180);
    pub const CONTROLLER_BUSY: Self = Self(0x181);
    pub const CONNECT_INVALID_PARAMETERS: Self = Self(DNR | 0x182);
    pub const SIZE_LIMIT_EXCEEDED: Self = Self(DNR | 0x183);
    pub const CONNECT_INVALID_HOST: Self = Self(DNR | 0x184);
    pub const INCOMPATIBLE_NAMESPACE: Self = Self(DNR | 0x185);
    pub const OVERLAPPING_RANGE: Self = Self(DNR | 0x187);
    pub const AUTHENTICATION_REQUIRED: Self = Self(DNR | 0x191);
    pub const WRITE_FAULT: Self = Self(0x280);
    pub const UNRECOVERED_READ: Self = Self(0x281);
    pub const COMPARE_FAILURE: Self = Self(DNR | 0x285);
    pub const PATH_ERROR: Self = Self(0x300);
    pub const ANA_INACCESSIBLE: Self = Self(0x302);

    /// Returns the same status without Do Not Retry.
    #[must_use]
    pub const fn retryable(self) -> Self {
        Self(self.0 & !DNR)
    }

    /// True for a path-related status, after which a host repeats the command, possibly on another controller.
    #[must_use]
    pub const fn is_path_error(self) -> bool {
        self.0 & 0x700 == 0x300
    }
}

impl std::fmt::Debug for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Status({:#x})", self.0)
    }
}
