//! `--confirm`, for the commands that can have several kinds of risk.

use std::collections::BTreeSet;

use clap::{Args, ValueEnum};
use lusd_ceph::Errno;

use crate::cli::error::Failure;

/// A kind of change that needs a confirmation. Scripts depend on the names, and on their meanings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Risk {
    /// A restore replaces an existing configuration
    ReplaceMap,
    /// A restriction ends, or a restore adds access
    WiderAccess,
    /// A key that was removed or replaced returns
    WithdrawnKeys,
    /// Hosts lose a disk or a portal that they use, or are locked out
    Disruption,
    /// Snapshots, a RAM disk, or secrets and keys are destroyed, or a restore cannot tell which LUNs hosts still use
    DataLoss,
    /// The file looks truncated, or has a name or address that is probably a mistake
    SuspectInput,
}

/// The risks that the user accepts.
#[derive(Debug, Default, Args)]
pub(crate) struct Confirmation {
    /// Accept these kinds of risk, separated by commas; the command still stops at any other
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    confirm: Vec<Risk>,
    /// Accept all risks, which the command lists without this flag
    #[arg(long = "yes-i-really-mean-it")]
    all: bool,
}

impl Confirmation {
    pub(crate) fn accepts(&self, risk: Risk) -> bool {
        self.all || self.confirm.contains(&risk)
    }
}

/// The risks of one command. The user sees them all at once.
pub(crate) struct Findings<'a> {
    confirmation: &'a Confirmation,
    found: Vec<(Risk, Failure)>,
}

impl<'a> Findings<'a> {
    pub(crate) fn new(confirmation: &'a Confirmation) -> Self {
        Self { confirmation, found: Vec::new() }
    }

    pub(crate) fn add(&mut self, risk: Risk, failure: Failure) {
        self.found.push((risk, failure));
    }

    /// Adds a risk whose refusal is EPERM, if there is a `description`.
    pub(crate) fn add_if_any(&mut self, risk: Risk, description: Option<String>) {
        self.found.extend(description.map(|it| (risk, Failure::new(Errno::EPERM, it))));
    }

    pub(crate) fn accepts(&self, risk: Risk) -> bool {
        self.confirmation.accepts(risk)
    }

    /// The kinds that the user has not accepted.
    pub(crate) fn unconfirmed(&self) -> Vec<String> {
        names(self.found.iter().map(|(risk, _)| *risk).filter(|it| !self.confirmation.accepts(*it)))
    }

    /// The options with which the command would proceed, if it lacks any.
    pub(crate) fn needed_options(&self) -> Option<String> {
        let all = self.found.iter().map(|(risk, _)| risk).chain(&self.confirmation.confirm);
        (!self.unconfirmed().is_empty())
            .then(|| format!("--yes-i-really-mean-it, or only --confirm {}", names(all.copied()).join(",")))
    }

    /// The failure that lists all risks, unless each is accepted. `advice` precedes the options to pass.
    pub(crate) fn refusal(&self, advice: &str) -> Option<Failure> {
        let (_, first) = self.found.iter().find(|(risk, _)| !self.confirmation.accepts(*risk))?;
        let (risks, options) = (self.messages().join("\n"), self.needed_options()?);
        Some(Failure::new(first.errno, format!("{risks}\nnothing was changed; {advice} pass {options}")))
    }

    pub(crate) fn messages(&self) -> Vec<String> {
        self.found.iter().map(|(_, it)| it.message.clone()).collect()
    }
}

fn names(risks: impl Iterator<Item = Risk>) -> Vec<String> {
    let values = BTreeSet::from_iter(risks).into_iter().filter_map(|it| it.to_possible_value());
    values.map(|it| it.get_name().to_owned()).collect()
}
