//! `lus completion`: generates shell completion scripts from the clap command tree.

use clap::Args;
use clap_complete::Shell;

use crate::cli::output::Reply;

const EXAMPLES: &str = "\
Examples:
    lus completion bash > /etc/bash_completion.d/lus";

/// Arguments of `lus completion`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

impl CompletionArgs {
    /// Generates the completion script. Does not connect to the cluster.
    pub(crate) fn run(&self, mut root: clap::Command) -> Reply {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut root, "lus", &mut script);
        Reply::text(String::from_utf8_lossy(&script))
    }
}
