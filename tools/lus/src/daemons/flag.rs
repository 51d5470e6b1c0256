//! `lus set` and `lus unset`: cluster-wide flags in the map.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use lus_map::{Flag, change};

use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cluster::session::Session;

/// Arguments of `lus set`.
#[derive(Debug, Args)]
#[command(after_long_help = set_examples())]
pub(crate) struct SetArgs {
    /// Cluster-wide flag to set
    #[arg(value_name = "FLAG", value_parser = flag())]
    flag: Flag,
}

/// Arguments of `lus unset`.
#[derive(Debug, Args)]
pub(crate) struct UnsetArgs {
    /// Cluster-wide flag to unset
    #[arg(value_name = "FLAG", value_parser = flag())]
    flag: Flag,
}

fn flag() -> impl TypedValueParser<Value = Flag> {
    PossibleValuesParser::new(Flag::ALL.map(Flag::as_str))
        .map(|name| name.parse().expect("clap accepts only valid flag names"))
}

fn set_examples() -> String {
    let examples = "Examples:\n    lus set nomove\n    lus unset nomove\n\nFlags:\n\n".to_owned();
    let flags = Flag::ALL.map(|flag| format!("    {:<12}{}\n", flag.as_str(), flag.help()));
    let end = "\nThe health check LUS_FLAG_SET is raised while any flag is set.";
    examples + &flags.concat() + end
}

impl SetArgs {
    /// Sets the flag.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        Ok(session.change(|map, origin| change::flags::set(map, origin, self.flag)).await?.into_reply())
    }
}

impl UnsetArgs {
    /// Unsets the flag.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        Ok(session.change(|map, origin| change::flags::unset(map, origin, self.flag)).await?.into_reply())
    }
}
