//! Detects output files that would be lost with the container of `cephadm shell -- lus ...`.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;

use super::error::{Failure, Result};

/// cephadm sets this variable in its containers, all of which are deleted when they exit.
const CEPHADM_VARIABLE: &str = "CONTAINER_IMAGE";

/// Whether a file or directory at `path` would be deleted as soon as this command exits.
///
/// False in an interactive shell or a script in the container, which can still use the file.
pub(crate) fn is_temporary(path: &Path) -> bool {
    let command_line = |process| fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    std::env::var_os(CEPHADM_VARIABLE).is_some()
        && is_main_command(&command_line("1"), &command_line("self"))
        && is_on_root_mount(path)
}

/// Checks an output path before anything is written.
///
/// # Errors
/// EINVAL if the path [is temporary](is_temporary).
pub(crate) fn require_persistent(path: &Path) -> Result<()> {
    if !is_temporary(path) {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "{} is inside cephadm's container, and would be deleted when this command ends; \
         give a relative path below the current directory, which cephadm shell must mount with -v \"$PWD:/cwd\"",
        path.display()
    )))
}

/// Whether the container's first process is the command `own`, or an init program that runs only that command.
fn is_main_command(first: &[u8], own: &[u8]) -> bool {
    !own.is_empty()
        && first.strip_suffix(own).is_some_and(|init| init.is_empty() || init.ends_with(b"\0--\0"))
}

fn is_on_root_mount(path: &Path) -> bool {
    let path = std::path::absolute(path).unwrap_or_default();
    let mount = path.ancestors().find(|folder| folder.is_dir()).and_then(mount_id);
    mount.is_some() && mount == mount_id(Path::new("/"))
}

/// A device number would not do: with some storage drivers, a bind mount has that of the container's root.
fn mount_id(folder: &Path) -> Option<u64> {
    let open = File::open(folder).ok()?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", open.as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_ends_with_the_command_only_if_no_shell_runs_it() {
        let own = b"lus\0report\0";
        assert!(is_main_command(own, own));
        assert!(is_main_command(b"/run/podman-init\0--\0lus\0report\0", own));
        assert!(!is_main_command(b"/run/podman-init\0--\0bash\0", own));
        assert!(!is_main_command(b"/run/podman-init\0--\0bash\0script\0lus\0report\0", own));
        assert!(!is_main_command(b"", b""));
    }

    #[test]
    fn missing_path_is_on_the_mount_of_its_nearest_directory() {
        assert!(is_on_root_mount(Path::new("/no-such-directory/map.json")));
        assert!(is_on_root_mount(Path::new("/proc/../map.json")));
        assert!(!is_on_root_mount(Path::new("/proc/no-such-directory/map.json")));
    }
}
