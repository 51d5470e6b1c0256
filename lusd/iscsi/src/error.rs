//! Protocol errors, each mapped to the wire in one place. A [`WireError`] (malformed PDU) or [`ProtocolError`] (PDU not
//! allowed in the current state) becomes a [`RejectReason`] or closes the connection. [`LoginStatus`] is the status of
//! a login, and [`CloseReason`] records why a connection closed. API misuse by the caller panics.

use crate::pdu::RejectReason;

/// A PDU header or additional header segment with an invalid field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum WireError {
    #[error("task attribute {0} is reserved")]
    TaskAttribute(u8),
    #[error("additional header segment is malformed")]
    AdditionalHeader,
    #[error("both the overflow and underflow bits are set")]
    ResidualFlags,
    #[error("service response {0:#x} is reserved")]
    ServiceResponse(u8),
    #[error("task management response {0} is reserved")]
    TmfResponse(u8),
    #[error("R2T has a zero transfer length")]
    DesiredLength,
    #[error("both the final and continue bits are set")]
    FinalAndContinue,
    #[error("login stage is reserved")]
    Stage,
    #[error("login status {0:#06x} is reserved")]
    LoginStatus(u16),
    #[error("logout reason {0} is reserved")]
    LogoutReason(u8),
    #[error("logout response {0} is reserved")]
    LogoutResponse(u8),
    #[error("SNACK type {0} is reserved")]
    SnackKind(u8),
    #[error("reject reason {0:#x} is reserved")]
    RejectReason(u8),
    #[error("asynchronous event {0} is reserved")]
    AsyncEvent(u8),
}

/// A PDU that the initiator should not have sent; each is answered with a Reject PDU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum ProtocolError {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("opcode {0:#04x} is not an initiator opcode")]
    Opcode(u8),
    #[error("not allowed in a discovery session")]
    DiscoverySession,
    #[error("login request in the full feature phase")]
    LoginInFullFeaturePhase,
    #[error("the initiator task tag is the reserved value")]
    ReservedTag,
    #[error("the task tag is in use")]
    TaskTagInUse,
    #[error("too many immediate requests in progress")]
    TooManyImmediate,
    #[error("the request must have the immediate bit set")]
    NotImmediate,
    #[error("no R2T or NOP-In has this target transfer tag")]
    TargetTransferTag,
    #[error("SNACK at error recovery level 0")]
    Snack,
    #[error("data digest error")]
    DataDigest,
    #[error("text is malformed")]
    Text,
    #[error("a text negotiation is too long")]
    TextTooLong,
}

impl From<&ProtocolError> for RejectReason {
    fn from(error: &ProtocolError) -> Self {
        match error {
            ProtocolError::Wire(_) | ProtocolError::ReservedTag | ProtocolError::TargetTransferTag => {
                Self::InvalidPduField
            }
            ProtocolError::Opcode(_) => Self::CommandNotSupported,
            ProtocolError::DiscoverySession
            | ProtocolError::LoginInFullFeaturePhase
            | ProtocolError::NotImmediate
            | ProtocolError::Text => Self::ProtocolError,
            ProtocolError::TaskTagInUse => Self::TaskInProgress,
            ProtocolError::TooManyImmediate => Self::TooManyImmediateCommands,
            ProtocolError::Snack => Self::SnackReject,
            ProtocolError::DataDigest => Self::DataDigestError,
            ProtocolError::TextTooLong => Self::LongOperationReject,
        }
    }
}

/// Text that is not a list of `key=value` pairs (RFC 7143 6.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum TextError {
    #[error("a pair does not end with a zero byte")]
    Unterminated,
    #[error("a pair has no equals sign")]
    NoEquals,
    #[error("a key name is empty, too long or has characters that are not allowed")]
    KeyName,
    #[error("a value is too long or not UTF-8")]
    Value,
    #[error("too many key=value pairs")]
    TooManyPairs,
    #[error("duplicate key")]
    RepeatedKey,
    #[error("a declared value is not allowed")]
    Declaration,
}

impl From<TextError> for ProtocolError {
    fn from(error: TextError) -> Self {
        match error {
            TextError::TooManyPairs => Self::TextTooLong,
            _ => Self::Text,
        }
    }
}

impl From<TextError> for LoginStatus {
    fn from(_: TextError) -> Self {
        Self::InitiatorError
    }
}

impl From<WireError> for LoginStatus {
    fn from(_: WireError) -> Self {
        Self::InitiatorError
    }
}

/// Status class and detail of a Login Response (RFC 7143 11.13.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[repr(u16)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum LoginStatus {
    #[error("success")]
    Success = 0x0000,
    #[error("target moved temporarily")]
    TargetMovedTemporarily = 0x0101,
    #[error("target moved permanently")]
    TargetMovedPermanently = 0x0102,
    #[error("initiator error")]
    InitiatorError = 0x0200,
    #[error("authentication failure")]
    AuthenticationFailure = 0x0201,
    #[error("authorization failure")]
    AuthorizationFailure = 0x0202,
    #[error("target not found")]
    NotFound = 0x0203,
    #[error("target removed")]
    TargetRemoved = 0x0204,
    #[error("unsupported version")]
    UnsupportedVersion = 0x0205,
    #[error("too many connections")]
    TooManyConnections = 0x0206,
    #[error("missing parameter")]
    MissingParameter = 0x0207,
    #[error("cannot include in session")]
    CannotIncludeInSession = 0x0208,
    #[error("session type not supported")]
    SessionTypeNotSupported = 0x0209,
    #[error("session does not exist")]
    SessionDoesNotExist = 0x020a,
    #[error("invalid during login")]
    InvalidDuringLogin = 0x020b,
    #[error("target error")]
    TargetError = 0x0300,
    #[error("service unavailable")]
    ServiceUnavailable = 0x0301,
    #[error("out of resources")]
    OutOfResources = 0x0302,
}

impl LoginStatus {
    /// All login statuses.
    pub const ALL: [Self; 18] = [
        Self::Success,
        Self::TargetMovedTemporarily,
        Self::TargetMovedPermanently,
        Self::InitiatorError,
        Self::AuthenticationFailure,
        Self::AuthorizationFailure,
        Self::NotFound,
        Self::TargetRemoved,
        Self::UnsupportedVersion,
        Self::TooManyConnections,
        Self::MissingParameter,
        Self::CannotIncludeInSession,
        Self::SessionTypeNotSupported,
        Self::SessionDoesNotExist,
        Self::InvalidDuringLogin,
        Self::TargetError,
        Self::ServiceUnavailable,
        Self::OutOfResources,
    ];

    /// Returns the wire code: Status-Class in the high byte, Status-Detail in the low byte.
    #[must_use]
    pub const fn code(self) -> u16 {
        self as u16
    }

    /// The status with this code, if there is one.
    #[must_use]
    pub fn from_code(code: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|status| status.code() == code)
    }
}

/// The reason why a connection closed, reported by [`crate::Event::Closed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum CloseReason {
    #[error("logout")]
    Logout,
    #[error("login refused: {0}")]
    Login(LoginStatus),
    #[error("login timed out")]
    LoginTimeout,
    #[error("no response to NOP-In ping")]
    NopTimeout,
    #[error("timed out waiting for write data")]
    DataOutTimeout,
    #[error("initiator did not log out when requested")]
    LogoutTimeout,
    #[error("discovery session idle timeout")]
    DiscoveryTimeout,
    #[error("header digest error")]
    HeaderDigest,
    #[error("data segment of {0} bytes exceeds MaxRecvDataSegmentLength")]
    DataSegmentTooLong(u32),
    #[error("CmdSN gap, which is unrecoverable at error recovery level 0")]
    CmdSnGap,
    #[error("closed by the daemon")]
    Daemon,
}

impl CloseReason {
    /// True if an Asynchronous Message should announce the connection drop, because the initiator has no other
    /// indication of it (RFC 7143 11.9.1).
    pub(crate) const fn notifies_initiator(self) -> bool {
        matches!(self, Self::DataOutTimeout | Self::LogoutTimeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_status_codes_round_trip() {
        for status in LoginStatus::ALL {
            assert_eq!(LoginStatus::from_code(status.code()), Some(status));
        }
        assert_eq!(LoginStatus::from_code(0x0303), None);
    }
}
