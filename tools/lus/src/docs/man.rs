//! `lus man`: generates man pages from the clap command tree.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_mangen::Man;
use lusd_ceph::Errno;

use crate::cli::container;
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;

const EXAMPLES: &str = "\
Examples:
    lus man /usr/local/share/man/man8
    man lus-lu-create";

/// Arguments of `lus man`.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct ManArgs {
    /// Output directory
    #[arg(value_name = "FOLDER")]
    folder: PathBuf,
}

impl ManArgs {
    /// Writes one man page per command. Does not connect to the cluster.
    pub(crate) fn run(&self, root: clap::Command) -> Result<Reply> {
        container::require_persistent(&self.folder)?;
        let mut root = root.disable_help_subcommand(true);
        root.build();
        write(&root, &self.folder).map(|()| Reply::default()).map_err(|error| {
            let errno = error.raw_os_error().map_or(Errno::EIO, Errno::from_raw);
            Failure::new(errno, format!("cannot write into {}: {error}", self.folder.display()))
        })
    }
}

/// Writes the man pages of `command` and all its subcommands.
fn write(command: &Command, folder: &Path) -> io::Result<()> {
    Man::new(command.clone()).section("8").manual("LUS").generate_to(folder)?;
    command.get_subcommands().filter(|sub| !sub.is_hide_set()).try_for_each(|sub| write(sub, folder))
}
