//! The table of text keys (RFC 7143 section 13, RFC 7144 3), one row per key. The table drives negotiation during login
//! and in the full feature phase. The [`keys`] function lists its rows for the documentation.

use crate::bhs::DATA_SEGMENT_LENGTH_MAX;
use crate::config::LENGTH_MIN;

/// Maximum length of an iSCSI name, in bytes (RFC 7143 4.2.7.1).
pub(crate) const NAME_LEN_MAX: usize = 223;
/// Maximum length of an alias, in bytes: the limit for a text value (RFC 7143 6.1).
pub(crate) const ALIAS_LEN_MAX: usize = 255;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Key {
    AuthMethod,
    DataDigest,
    DataPduInOrder,
    DataSequenceInOrder,
    DefaultTime2Retain,
    DefaultTime2Wait,
    ErrorRecoveryLevel,
    FirstBurstLength,
    HeaderDigest,
    IfMarkInt,
    IfMarker,
    ImmediateData,
    InitialR2t,
    InitiatorAlias,
    InitiatorName,
    IscsiProtocolLevel,
    MaxBurstLength,
    MaxConnections,
    MaxOutstandingR2t,
    MaxRecvDataSegmentLength,
    OfMarkInt,
    OfMarker,
    SendTargets,
    SessionType,
    TargetAddress,
    TargetAlias,
    TargetName,
    TargetPortalGroupTag,
    TaskReporting,
    XNodeArchitecture,
}

/// How a key's value is negotiated or declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// A list in order of preference. The first value that both sides support wins.
    List,
    /// Boolean: Yes if either side offers Yes.
    Or,
    /// Boolean: Yes if both sides offer Yes.
    And,
    /// A number within this range. The smaller offer wins.
    Min(u32, u32),
    /// A number within this range. The larger offer wins.
    Max(u32, u32),
    /// A number within this range that the initiator declares. No response is sent.
    DeclaredNumber(u32, u32),
    /// Text of at most this many bytes that the initiator declares. No response is sent.
    DeclaredText(usize),
    /// Only targets may send this key.
    FromTarget,
    /// A request rather than a parameter (SendTargets).
    Request,
    /// An obsolete key, always answered with this value (RFC 7143 13.25).
    Obsolete(&'static str),
}

/// The stages in which a key is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stages {
    /// Security negotiation.
    Security,
    /// Operational negotiation.
    Operational,
    /// Security or operational negotiation.
    Login,
    /// Full feature phase.
    FullFeature,
    /// Operational negotiation and full feature phase.
    OperationalAndFullFeature,
    /// All stages.
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NegotiationStage {
    Security,
    Operational,
    FullFeature,
}

impl Stages {
    pub(crate) fn includes(self, stage: NegotiationStage) -> bool {
        match stage {
            NegotiationStage::Security => matches!(self, Self::Security | Self::Login | Self::Any),
            NegotiationStage::Operational => {
                matches!(self, Self::Operational | Self::Login | Self::OperationalAndFullFeature | Self::Any)
            }
            NegotiationStage::FullFeature => {
                matches!(self, Self::FullFeature | Self::OperationalAndFullFeature | Self::Any)
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySpec {
    pub key: Key,
    pub name: &'static str,
    pub rule: Rule,
    pub stages: Stages,
    /// The key is irrelevant in a discovery session ("Irrelevant when: SessionType=Discovery").
    pub normal_only: bool,
    /// True for a session-wide key that only the leading connection negotiates ("LO"). False for a per-connection key.
    pub leading: bool,
    /// The value that applies if the key is not sent.
    pub default: &'static str,
}

const fn row(key: Key, name: &'static str, rule: Rule, stages: Stages, normal_only: bool) -> KeySpec {
    KeySpec { key, name, rule, stages, normal_only, leading: false, default: "" }
}

impl KeySpec {
    /// Whether the key is declarative rather than negotiated.
    pub(crate) const fn is_declared(&self) -> bool {
        matches!(self.rule, Rule::DeclaredNumber(..) | Rule::DeclaredText(_) | Rule::FromTarget)
    }

    /// Marks the key as session-wide, so that only the leading (first) connection negotiates it, and sets its default
    /// value.
    const fn leading(mut self, default: &'static str) -> Self {
        self.leading = true;
        self.default = default;
        self
    }

    /// Sets the default of a per-connection key.
    const fn default(mut self, default: &'static str) -> Self {
        self.default = default;
        self
    }
}

const BURST: Rule = Rule::Min(LENGTH_MIN, DATA_SEGMENT_LENGTH_MAX);
const SECONDS_MAX: u32 = 3600;

/// The key table, in the order of the [`Key`] variants.
pub(crate) const KEYS: [KeySpec; 30] = {
    use Stages::{Any, FullFeature, Login, Operational, OperationalAndFullFeature, Security};
    [
        row(Key::AuthMethod, "AuthMethod", Rule::List, Security, false).default("None"),
        row(Key::DataDigest, "DataDigest", Rule::List, Operational, false).default("None"),
        row(Key::DataPduInOrder, "DataPDUInOrder", Rule::Or, Operational, true).leading("Yes"),
        row(Key::DataSequenceInOrder, "DataSequenceInOrder", Rule::Or, Operational, true).leading("Yes"),
        row(Key::DefaultTime2Retain, "DefaultTime2Retain", Rule::Min(0, SECONDS_MAX), Operational, false)
            .leading("20"),
        row(Key::DefaultTime2Wait, "DefaultTime2Wait", Rule::Max(0, SECONDS_MAX), Operational, false)
            .leading("2"),
        row(Key::ErrorRecoveryLevel, "ErrorRecoveryLevel", Rule::Min(0, 2), Operational, false).leading("0"),
        row(Key::FirstBurstLength, "FirstBurstLength", BURST, Operational, true).leading("65536"),
        row(Key::HeaderDigest, "HeaderDigest", Rule::List, Operational, false).default("None"),
        row(Key::IfMarkInt, "IFMarkInt", Rule::Obsolete("Reject"), Operational, false),
        row(Key::IfMarker, "IFMarker", Rule::Obsolete("No"), Operational, false),
        row(Key::ImmediateData, "ImmediateData", Rule::And, Operational, true).leading("Yes"),
        row(Key::InitialR2t, "InitialR2T", Rule::Or, Operational, true).leading("Yes"),
        row(Key::InitiatorAlias, "InitiatorAlias", Rule::DeclaredText(ALIAS_LEN_MAX), Any, false),
        row(Key::InitiatorName, "InitiatorName", Rule::DeclaredText(NAME_LEN_MAX), Login, false),
        row(Key::IscsiProtocolLevel, "iSCSIProtocolLevel", Rule::Min(0, 31), Operational, true).leading("1"),
        row(Key::MaxBurstLength, "MaxBurstLength", BURST, Operational, true).leading("262144"),
        row(Key::MaxConnections, "MaxConnections", Rule::Min(1, 65_535), Operational, true).leading("1"),
        row(Key::MaxOutstandingR2t, "MaxOutstandingR2T", Rule::Min(1, 65_535), Operational, true)
            .leading("1"),
        row(
            Key::MaxRecvDataSegmentLength,
            "MaxRecvDataSegmentLength",
            Rule::DeclaredNumber(LENGTH_MIN, DATA_SEGMENT_LENGTH_MAX),
            OperationalAndFullFeature,
            false,
        )
        .default("8192"),
        row(Key::OfMarkInt, "OFMarkInt", Rule::Obsolete("Reject"), Operational, false),
        row(Key::OfMarker, "OFMarker", Rule::Obsolete("No"), Operational, false),
        row(Key::SendTargets, "SendTargets", Rule::Request, FullFeature, false),
        row(Key::SessionType, "SessionType", Rule::DeclaredText(NAME_LEN_MAX), Login, false)
            .leading("Normal"),
        row(Key::TargetAddress, "TargetAddress", Rule::FromTarget, Any, false),
        row(Key::TargetAlias, "TargetAlias", Rule::FromTarget, Any, false),
        row(Key::TargetName, "TargetName", Rule::DeclaredText(NAME_LEN_MAX), Login, false),
        row(Key::TargetPortalGroupTag, "TargetPortalGroupTag", Rule::FromTarget, Any, false),
        row(Key::TaskReporting, "TaskReporting", Rule::List, Operational, true).leading("RFC3720"),
        row(Key::XNodeArchitecture, "X#NodeArchitecture", Rule::DeclaredText(ALIAS_LEN_MAX), Any, false),
    ]
};

/// Description of a text key, for generated documentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFacts {
    /// The key's name.
    pub name: &'static str,
    /// How the value is negotiated.
    pub rule: &'static str,
    /// The allowed values.
    pub range: String,
    /// The default value, or empty if the key has none.
    pub default: &'static str,
    /// The stages in which the key is allowed.
    pub stages: &'static str,
    /// The scope of the key's value: "session" or "connection".
    pub scope: &'static str,
    /// Which side may send the key.
    pub sender: &'static str,
    /// True if the key applies only to normal sessions. In a discovery session the target answers it with Irrelevant.
    pub normal_only: bool,
}

/// Lists all supported keys in table order. Any other key is answered with NotUnderstood.
pub fn keys() -> impl Iterator<Item = KeyFacts> {
    KEYS.iter().map(KeySpec::facts)
}

impl KeySpec {
    fn facts(&self) -> KeyFacts {
        let (rule, range, sender) = match self.rule {
            Rule::List => ("the first of the list that both know", "a list".to_owned(), "both"),
            Rule::Or => ("Yes if one says so", "Yes or No".to_owned(), "both"),
            Rule::And => ("Yes if both say so", "Yes or No".to_owned(), "both"),
            Rule::Min(low, high) => ("the smaller number", format!("{low} to {high}"), "both"),
            Rule::Max(low, high) => ("the greater number", format!("{low} to {high}"), "both"),
            Rule::DeclaredNumber(low, high) => ("declared", format!("{low} to {high}"), "both"),
            Rule::DeclaredText(len) => ("declared", format!("text of {len} bytes at most"), "initiator"),
            Rule::FromTarget => ("declared", "text".to_owned(), "target"),
            Rule::Request => ("a request", "text".to_owned(), "initiator"),
            Rule::Obsolete(answer) => (answer, "anything".to_owned(), "initiator"),
        };
        let stages = match self.stages {
            Stages::Security => "security",
            Stages::Operational => "operational",
            Stages::Login => "login",
            Stages::FullFeature => "full feature",
            Stages::OperationalAndFullFeature => "operational, full feature",
            Stages::Any => "any",
        };
        let scope = if self.leading { "session" } else { "connection" };
        KeyFacts {
            name: self.name,
            rule,
            range,
            default: self.default,
            stages,
            scope,
            sender,
            normal_only: self.normal_only,
        }
    }
}

pub(crate) fn find(name: &str) -> Option<&'static KeySpec> {
    KEYS.iter().find(|spec| spec.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_table_is_in_enum_order_and_each_key_is_found_by_name() {
        for (i, spec) in KEYS.iter().enumerate() {
            assert_eq!(spec.key as usize, i, "{}", spec.name);
            assert_eq!(find(spec.name).unwrap().key, spec.key);
        }
        assert!(find("X-com.example").is_none());
    }

    /// RFC 7143 section 13 gives each key's default, and says which keys apply to the whole session.
    #[test]
    fn session_wide_login_keys_and_their_defaults_match_the_rfc() {
        let session_keys: Vec<_> =
            keys().filter(|key| key.scope == "session").map(|key| (key.name, key.default)).collect();
        assert_eq!(
            session_keys,
            [
                ("DataPDUInOrder", "Yes"),
                ("DataSequenceInOrder", "Yes"),
                ("DefaultTime2Retain", "20"),
                ("DefaultTime2Wait", "2"),
                ("ErrorRecoveryLevel", "0"),
                ("FirstBurstLength", "65536"),
                ("ImmediateData", "Yes"),
                ("InitialR2T", "Yes"),
                ("iSCSIProtocolLevel", "1"),
                ("MaxBurstLength", "262144"),
                ("MaxConnections", "1"),
                ("MaxOutstandingR2T", "1"),
                ("SessionType", "Normal"),
                ("TaskReporting", "RFC3720"),
            ]
        );
        let burst = keys().find(|key| key.name == "MaxBurstLength").unwrap();
        assert_eq!((&*burst.range, burst.rule), ("512 to 16777215", "the smaller number"));
        assert_eq!(keys().count(), KEYS.len());
    }
}
