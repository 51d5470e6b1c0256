//! The size limit for the files that librados reads whole: ceph.conf and keyrings.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use crate::error::{Error, Result};

/// Largest configuration file or keyring, bytes.
pub const CONFIG_FILE_BYTES_MAX: u64 = 4 << 20;

/// Refuses a file above [`CONFIG_FILE_BYTES_MAX`], and every device except `/dev/null`. A missing file is left for its reader to report.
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

/// Checks each file of a search list, as Ceph takes one for `CEPH_CONF` and `keyring`.
pub(crate) fn check_config_files(list: &str) -> Result<()> {
    check_config_file(Path::new(list))?;
    list.split([',', ';', ' ']).try_for_each(|path| check_config_file(Path::new(path)))
}
