//! The files of a report, and their .tar.gz.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use lusd_ceph::Errno;
use serde_json::Value;

use crate::cli::error::{Failure, Result};

/// A report names hosts and addresses, so only its owner may read it.
const MODE: u32 = 0o600;

/// The parts of a report. A part's name is its path without `.json`.
#[derive(Default)]
pub(super) struct Archive {
    parts: BTreeMap<String, String>,
    missing: BTreeMap<String, String>,
}

impl Archive {
    pub(super) fn add(&mut self, name: &str, json: &Value) {
        self.parts.insert(name.to_owned(), format!("{json:#}\n"));
    }

    pub(super) fn add_missing(&mut self, name: &str, reason: impl Display) {
        self.missing.insert(name.to_owned(), reason.to_string());
    }

    /// The parts that could not be collected, each with the reason.
    pub(super) fn missing(&self) -> &BTreeMap<String, String> {
        &self.missing
    }

    /// Creates the file `path`, which unpacks into `folder`. A failed write leaves no file.
    pub(super) fn write(&self, path: &Path, folder: &str, now: Timestamp) -> Result<()> {
        let created = File::options().write(true).create_new(true).mode(MODE).open(path);
        let written = created
            .and_then(|file| self.pack(file, folder, now).inspect_err(|_| drop(fs::remove_file(path))));
        written.map_err(|error| {
            let errno = error.raw_os_error().map_or(Errno::EIO, Errno::from_raw);
            Failure::new(errno, format!("cannot write {}: {error}", path.display()))
        })
    }

    fn pack(&self, file: File, folder: &str, now: Timestamp) -> io::Result<()> {
        let mut builder = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, text) in &self.parts {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(MODE);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(now.as_second().unsigned_abs());
            builder.append_data(&mut header, format!("{folder}/{name}.json"), text.as_bytes())?;
        }
        builder.into_inner()?.finish()?.sync_all()
    }
}
