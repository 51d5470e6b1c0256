//! The size limit for the files that librados reads whole: ceph.conf and keyrings.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use crate::error::{Error, Result};

/// Maximum size of a configuration file or keyring, in bytes.
pub const CONFIG_FILE_BYTES_MAX: u64 = 4 << 20;

/// Rejects a file larger than [`CONFIG_FILE_BYTES_MAX`], and any device except `/dev/null`. A missing file is accepted
/// here, and is reported later when it is read.
///
/// # Errors
/// [`Error::FileTooLarge`].
pub fn check_config_file(path: &Path) -> Result<()> {
    let Ok(file) = std::fs::metadata(path) else { return Ok(()) };
    let kind = file.file_type();
    let is_null = || std::fs::metadata("/dev/null").is_ok_and(|null| null.rdev() == file.rdev());
    if file.len() > CONFIG_FILE_BYTES_MAX || kind.is_block_device() || (kind.is_char_device() && !is_null()) {
        return Err(Error::FileTooLarge { path: path.display().to_string() });
    }
    Ok(())
}

/// Checks each file in a search list of the kind that Ceph accepts for `CEPH_CONF` and `keyring`.
pub(crate) fn check_config_files(list: &str) -> Result<()> {
    check_config_file(Path::new(list))?;
    list.split([',', ';', ' ']).try_for_each(|path| check_config_file(Path::new(path)))
}
