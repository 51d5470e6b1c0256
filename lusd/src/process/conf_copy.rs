//! Keeps a ceph.conf that only the starting user can read, as on Proxmox VE.
//!
//! Ceph's daemons read the file once, before they switch users. This daemon needs it for every new RADOS client, and after
//! a restart in place. It therefore holds a copy in memory, which librados opens through /proc.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{MemfdFlags, memfd_create};

/// Environment variable that carries the copy's path across a re-exec.
const INHERITED_ENV: &str = "LUSD_CONF_COPY";
const OWN_FILES: &str = "/proc/self/fd";

/// The text of ceph.conf, from before the switch of users.
#[derive(Debug)]
pub struct ConfCopy {
    path: PathBuf,
    text: Vec<u8>,
}

impl ConfCopy {
    /// Reads a regular file. Returns `None` if that fails; the daemon then reports the error when it needs the file.
    pub fn read(path: &Path) -> Option<Self> {
        let file = path.is_file().then(|| File::open(path).ok())??;
        let mut text = Vec::new();
        file.take(lusd_ceph::CONFIG_FILE_BYTES_MAX).read_to_end(&mut text).ok()?;
        Some(Self { path: path.to_owned(), text })
    }

    /// Returns the path of the original.
    pub fn original(&self) -> &Path {
        &self.path
    }

    /// Returns the path of a copy in memory if the original is no longer readable. The copy stays open for the life of the
    /// process, also across a re-exec.
    ///
    /// # Errors
    /// If the copy cannot be created.
    pub fn keep_if_unreadable(&self) -> std::io::Result<Option<PathBuf>> {
        if File::open(&self.path).is_ok() {
            return Ok(None);
        }
        let mut file = File::from(memfd_create("ceph.conf", MemfdFlags::empty())?);
        file.write_all(&self.text)?;
        Ok(Some(Path::new(OWN_FILES).join(file.into_raw_fd().to_string())))
    }

    /// Returns the path of the copy that this process had before its re-exec.
    pub fn inherited() -> Option<PathBuf> {
        super::RestartState::of_process().and_then(|_| std::env::var_os(INHERITED_ENV)).map(PathBuf::from)
    }

    /// Passes `conf`, if it is a copy, to the program that `command` executes in this process.
    pub(super) fn pass_to(conf: Option<&Path>, command: &mut Command) {
        let copy = conf.filter(|conf| conf.starts_with(OWN_FILES));
        command.env_remove(INHERITED_ENV).envs(copy.map(|copy| (INHERITED_ENV, copy)));
    }
}
