//! Cluster flags in the style of `ceph osd set`. Each one disables an automatic action of the leader.

use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};

use crate::value::id::InvalidName;

/// A cluster flag for `lus set` and `lus unset`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Flag {
    /// No daemon is automatically excluded from getting LUs; only an administrator can exclude one. Rebalancing moves
    /// LUs even to a daemon that has failed repeatedly (is flapping).
    NoOut,
    /// LUs move to another daemon only on failover or on an administrator's command.
    NoMove,
    /// No daemon is marked down, and LUs stay assigned to a daemon that is not up.
    NoFailover,
}

impl Flag {
    /// All flags.
    pub const ALL: [Self; 3] = [Self::NoOut, Self::NoMove, Self::NoFailover];

    /// The flag's name on the command line and in the map.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoOut => "noout",
            Self::NoMove => "nomove",
            Self::NoFailover => "nofailover",
        }
    }

    /// One-line description for command help and health details.
    pub fn help(self) -> &'static str {
        match self {
            Self::NoOut => {
                "logical units move back even to a daemon that fails repeatedly (flapping); a down daemon stays in, \
                 and its logical units still fail over"
            }
            Self::NoMove => {
                "logical units and portals are not moved automatically: no failback, no balancing; failover, drains and manual moves still work"
            }
            Self::NoFailover => {
                "no daemon is marked down, and the logical units of a daemon that is not up wait for it to restart"
            }
        }
    }
}

impl fmt::Display for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Flag {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let known = Self::ALL.into_iter().find(|flag| flag.as_str() == text);
        known.ok_or_else(|| InvalidName::new("flag", text, "valid flags are noout, nomove and nofailover"))
    }
}

impl Serialize for Flag {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}
