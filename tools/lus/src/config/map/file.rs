//! Reading, writing and rotating map backup files.

use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use lus_map::Timestamp;
use lus_map::backup::BACKUP_BYTES_MAX;
use lusd_ceph::Errno;

use crate::cli::error::{Failure, Result};
use crate::cli::replace;

/// File mode of a map backup, before the umask.
pub(super) const MODE: u32 = 0o644;
/// Prefix and suffix around the timestamp in generated backup file names.
const PREFIX: &str = "lus-map-";
const SUFFIX: &str = ".json";
/// File mode of the secrets file.
pub(super) const SECRET_MODE: u32 = 0o600;

/// The path of the secrets file that accompanies the backup at `path`.
pub(super) fn secrets_path(path: &Path) -> PathBuf {
    with_suffix(path, ".secrets")
}

/// Returns a timestamped backup path in `folder`, creating the directory and its parents if needed.
///
/// # Errors
/// The directory cannot be created.
pub(super) fn timestamped_path(folder: &Path, now: Timestamp) -> Result<PathBuf> {
    if !folder.is_dir() {
        // The parents keep the default mode, because other programs may share them, as with /var/backups.
        let made = folder.parent().map_or(Ok(()), std::fs::create_dir_all);
        let made = made.and_then(|()| std::fs::DirBuilder::new().mode(0o700).create(folder));
        made.map_err(|error| failure("create", folder, &error))?;
    }
    let time: String = now.to_string().chars().filter(char::is_ascii_digit).take(14).collect();
    Ok(folder.join(format!("{PREFIX}{time}{SUFFIX}")))
}

/// Removes all but the last `keep` backups named by [`timestamped_path`], along with their secrets files. `newest` is
/// the backup that was just written. A backup with a later timestamp must date from before the clock was set back, so
/// it counts as the oldest.
///
/// # Errors
/// The directory cannot be read or a file cannot be removed.
pub(super) fn remove_old(folder: &Path, newest: &Path, keep: usize) -> Result<()> {
    let entries = std::fs::read_dir(folder).map_err(|error| failure("read", folder, &error))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut old: Vec<String> = names.filter(|name| is_backup_name(name)).collect();
    let newest = newest.file_name().and_then(OsStr::to_str).unwrap_or_default();
    old.sort_unstable_by(|a, b| (a.as_str() > newest).cmp(&(b.as_str() > newest)).then_with(|| b.cmp(a)));
    for path in old.iter().skip(keep).map(|name| folder.join(name)) {
        // Remove the secrets file first. If it outlived its backup file, a later cleanup would not find it.
        for path in [secrets_path(&path), path] {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(failure("remove", &path, &error));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

fn is_backup_name(name: &str) -> bool {
    let time = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix(SUFFIX));
    time.is_some_and(|time| time.len() == 14 && time.bytes().all(|byte| byte.is_ascii_digit()))
}

fn with_suffix(path: &Path, ending: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(ending);
    name.into()
}

fn failure(what: &str, path: &Path, error: &io::Error) -> Failure {
    let errno = Errno::from_raw(error.raw_os_error().unwrap_or(Errno::EIO.raw()));
    Failure::new(errno, format!("cannot {what} {}: {error}", path.display()))
}

/// Reads a backup file. Reads at most `BACKUP_BYTES_MAX` + 1 bytes, so that the parser can detect an oversized file.
///
/// # Errors
/// The I/O error, with the path.
pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(BACKUP_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    read.map_err(|error| failure("read", path, &error))?;
    Ok(bytes)
}

/// Writes a file atomically: writes and syncs a temporary file, then renames it.
///
/// # Errors
/// The I/O error, with the path. An existing file is left unchanged.
pub(super) fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    if path.is_dir() {
        return Err(Failure::new(Errno::EISDIR, format!("{} is a directory", path.display())));
    }
    if replace::is_special(path) {
        return Err(Failure::invalid(format!("{} is not a regular file; name another file", path.display())));
    }
    if let Some(folder) =
        path.parent().filter(|it| !it.as_os_str().is_empty() && matches!(it.try_exists(), Ok(false)))
    {
        let create = lus_map::command!("mkdir -p {}", folder.display());
        let why = format!("the directory {} does not exist; to create it: {create}", folder.display());
        return Err(Failure::not_found(why));
    }
    let new = with_suffix(path, &format!(".new.{}", std::process::id()));
    let written = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&new)
        .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| std::fs::rename(&new, path));
    written.map_err(|error| {
        let _ = std::fs::remove_file(&new);
        failure("write", path, &error)
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn rotation_keeps_the_most_recent_backups() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("backups");
        let day = |day: u64| Timestamp(1_800_000_000_000_000 + day * 86_400_000_000);
        let write_at = |at| {
            let path = timestamped_path(&folder, day(at)).unwrap();
            write(&secrets_path(&path), "secret", SECRET_MODE).unwrap();
            write(&path, "map", MODE).unwrap();
            path
        };
        let names = || {
            let names = std::fs::read_dir(&folder).unwrap();
            let mut names: Vec<String> =
                names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
            names.sort_unstable();
            names
        };
        let [.., last] = [0, 1, 2, 3].map(write_at);
        std::fs::write(folder.join("lus-map-mine.json"), "").unwrap();
        remove_old(&folder, &last, 2).unwrap();
        assert_eq!(
            names(),
            [
                "lus-map-20270117080000.json",
                "lus-map-20270117080000.json.secrets",
                "lus-map-20270118080000.json",
                "lus-map-20270118080000.json.secrets",
                "lus-map-mine.json"
            ]
        );
        // The clock is set back by two days. The backup just written must be kept, although its name sorts first.
        remove_old(&folder, &write_at(1), 2).unwrap();
        let maps = || names().into_iter().filter(|name| name.ends_with("0000.json")).collect::<Vec<_>>();
        assert_eq!(maps(), ["lus-map-20270116080000.json", "lus-map-20270118080000.json"]);
        remove_old(&folder, &write_at(2), 2).unwrap();
        assert_eq!(maps(), ["lus-map-20270116080000.json", "lus-map-20270117080000.json"]);
        let nested = dir.path().join("no/such");
        write(&timestamped_path(&nested, day(0)).unwrap(), "map", MODE).unwrap();
        assert_eq!(std::fs::metadata(&nested).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn write_replaces_the_file_and_leaves_no_temporary_files() {
        let dir = std::env::temp_dir().join(format!("lus-map-file-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join("map.json");
        std::fs::write(secrets_path(&path), "old").unwrap();
        write(&secrets_path(&path), "new", SECRET_MODE).unwrap();
        let mode = std::fs::metadata(dir.join("map.json.secrets")).unwrap().permissions().mode();
        assert_eq!((read(&secrets_path(&path)).unwrap(), mode & 0o777), (b"new".to_vec(), 0o600));
        assert_eq!(read(&path).unwrap_err().errno, Errno::ENOENT);
        assert_eq!(write(&dir, "x", MODE).unwrap_err().errno, Errno::EISDIR);
        let missing = write(&dir.join("no/such"), "x", MODE).unwrap_err();
        assert_eq!(missing.errno, Errno::ENOENT);
        assert!(missing.message.contains("/no does not exist; to create it: mkdir -p "), "{missing}");
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1, "nothing is left");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
