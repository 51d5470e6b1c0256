//! Decides whether an output file may be renamed over a path.

use std::fs;
use std::path::Path;

/// Whether `path` is a device, a pipe or the like. Replacing `/dev/null` or `/dev/stdout` would break the whole machine.
pub(crate) fn is_special(path: &Path) -> bool {
    // `/dev/stdout` links to a regular file when the output is redirected.
    let is_in_dev = || {
        path.parent().is_some_and(|folder| fs::canonicalize(folder).is_ok_and(|it| it == Path::new("/dev")))
    };
    fs::metadata(path).is_ok_and(|found| !found.is_file()) || is_in_dev()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regular_and_missing_files_outside_dev_may_be_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let [file, missing, socket] = ["file", "missing", "socket"].map(|name| folder.path().join(name));
        fs::write(&file, "").unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert!(!is_special(&file) && !is_special(&missing));
        assert!(is_special(&socket));
        assert!(is_special(Path::new("/dev/stdout")) && is_special(Path::new("/dev/missing")));
    }
}
