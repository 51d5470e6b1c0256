//! One detail line of a health check. Merging and muting use the typed fields; the text is only displayed.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::value::id::LuId;

/// The object that a [`Detail`] is about. Names are plain strings, because the daemons' health reports and lists of
/// logins may hold names that this version of LUS cannot parse.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// The cluster or the map as a whole.
    Cluster,
    /// A daemon, by ID.
    Daemon(String),
    /// A logical unit.
    Lu(LuId),
    /// A host, by iSCSI name.
    Host(String),
    /// A target, by iSCSI name.
    Target(String),
    /// A cluster flag.
    Flag(String),
    /// A floating portal, by its address.
    Portal(std::net::IpAddr),
}

/// One detail line of a [`HealthCheck`](super::HealthCheck).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detail {
    /// The affected object.
    pub subject: Subject,
    /// Distinguishes problems of the same subject, such as two outages of one daemon. Muting a health check stores
    /// hashes of this value, and silences only those occurrences. The value must therefore consist of IDs, epochs and
    /// times, never of prose.
    pub occurrence: String,
    /// The ID of the daemon that reported the problem. `None` if it was inferred from the map or from a probe.
    pub reported_by: Option<String>,
    /// The message. Nothing may depend on its wording.
    pub text: String,
}

impl Detail {
    /// Creates a detail line for a problem that was inferred from the map or a probe, rather than reported by a daemon.
    pub fn new(subject: Subject, text: impl Into<String>) -> Self {
        Self { subject, occurrence: String::new(), reported_by: None, text: text.into() }
    }

    /// Appends `value` to [`occurrence`](Self::occurrence), which tells this problem apart from others of the same
    /// subject.
    #[must_use]
    pub fn with_occurrence(mut self, value: impl fmt::Display) -> Self {
        self.occurrence += &format!("{value}\0");
        self
    }

    /// The LU that this health line is about. `None` for other subjects, and for lines that a daemon reported.
    pub fn inferred_lu(&self) -> Option<LuId> {
        match (&self.subject, &self.reported_by) {
            (Subject::Lu(id), None) => Some(*id),
            _ => None,
        }
    }
}

impl fmt::Display for Detail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Serialize for Detail {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}
