//! `lus dump`: prints the LUS map at the current or an earlier epoch.

use clap::Args;
use lus_map::Epoch;

use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cluster::session::Session;

const EXAMPLES: &str = "\
Examples:
    lus dump                      the current map
    lus dump 41 -f json-pretty    the map at epoch 41; the last 500 epochs are kept";

/// Arguments of `lus dump`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct DumpArgs {
    /// Epoch to show [default: the current epoch]
    #[arg(value_name = "EPOCH", value_parser = epoch)]
    epoch: Option<Epoch>,
}

fn epoch(text: &str) -> std::result::Result<Epoch, String> {
    text.parse().map(Epoch).map_err(|_| format!("invalid epoch '{text}': expected a whole number"))
}

impl DumpArgs {
    /// Loads and prints the map.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let map = match self.epoch {
            None => session.map().await?,
            Some(epoch) => session.map_at(epoch).await?,
        };
        Ok(Reply::data(map.to_string(), &*map).note(format!("dumped lus map epoch {}", map.epoch())))
    }
}
