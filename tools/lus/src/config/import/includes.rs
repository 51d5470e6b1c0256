//! Finds and reads the files that a `targets.conf` includes.
//!
//! Invariant: an include never fails silently. A missing target would shift the IDs of the later ones, and so give
//! disks the WWNs of other disks.

use std::fs;
use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern};

use super::tgt::syntax::{BYTES_MAX, FILES_MAX, Includes};
use crate::cli::text;

/// tgt's configuration directory.
const TGT_DIRECTORY: &str = "/etc/tgt";
/// The characters that make a path a pattern.
const WILDCARDS: [char; 3] = ['*', '?', '['];

/// The included files of a configuration on this machine. The directory of the main file stands in for `/etc/tgt`, so
/// that a copy of that directory can be imported on any machine. Relative paths start there too.
pub(super) struct Files {
    directory: PathBuf,
    /// Whether the main file is in `/etc/tgt` or below it. tgt then saw the same directories as we do.
    is_original: bool,
}

impl Files {
    /// The includes of the main file `file`.
    pub(super) fn beside(file: &Path) -> Self {
        let directory = file.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
        let [own, tgt] = [directory, Path::new(TGT_DIRECTORY)].map(fs::canonicalize);
        let is_original = matches!((own, tgt), (Ok(own), Ok(tgt)) if own.starts_with(&tgt));
        Self { directory: if is_original { TGT_DIRECTORY.into() } else { directory.to_owned() }, is_original }
    }

    /// The paths that `pattern` matches, sorted.
    fn matches(&self, pattern: &Path) -> Result<Vec<PathBuf>, String> {
        let is_plain =
            |part: &std::path::Component<'_>| !part.as_os_str().to_string_lossy().contains(WILDCARDS);
        let start = self.directory.join(pattern.components().take_while(is_plain).collect::<PathBuf>());
        if !start.is_dir() && !self.is_original {
            return Err(format!(
                "{} is missing; copy that directory from the tgt server, or remove the line if it has no files there",
                start.display()
            ));
        }
        let pattern = Path::new(&Pattern::escape(&self.directory.to_string_lossy())).join(pattern);
        let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::new() };
        let found = glob::glob_with(&pattern.to_string_lossy(), options);
        let found = found.map_err(|error| format!("invalid pattern: {}", error.msg))?;
        found.take(FILES_MAX + 1).collect::<Result<_, _>>().map_err(|error| error.to_string())
    }
}

impl Includes for Files {
    fn list(&mut self, pattern: &str, optional: bool) -> Result<Vec<String>, String> {
        if pattern.contains(['{', '\\']) || pattern.contains("**") {
            return Err("only *, ? and [...] are supported in a pattern; list the files instead".to_owned());
        }
        let relative = Path::new(pattern).strip_prefix(TGT_DIRECTORY).unwrap_or(Path::new(pattern));
        let path = self.directory.join(relative);
        let mut paths = if pattern.contains(WILDCARDS) {
            self.matches(relative)?
        } else if path.is_dir() {
            let entries = fs::read_dir(&path).and_then(|entries| {
                entries.take(FILES_MAX + 1).map(|entry| Ok(entry?.path())).collect::<Result<_, _>>()
            });
            entries.map_err(|error| format!("cannot read {}: {error}", path.display()))?
        } else if path.is_file() || (optional && !path.exists()) {
            vec![path]
        } else {
            return Err(format!("{} is missing or not a file; copy it from the tgt server", path.display()));
        };
        if paths.len() > FILES_MAX {
            return Err(format!("the pattern matches more than {FILES_MAX} files"));
        }
        // Keep a path that cannot be examined, such as a dangling link in a copy, so that reading it fails.
        paths.retain(|path| fs::metadata(path).map_or(!optional, |metadata| metadata.is_file()));
        let mut names: Vec<String> = paths.iter().map(|path| name(path)).collect();
        names.sort();
        Ok(names)
    }

    fn read(&mut self, name: &str) -> Result<String, String> {
        let raw = text::read_file(Path::new(name), BYTES_MAX as u64).map_err(|failure| failure.message)?;
        Ok(decoded(&raw))
    }
}

/// The name by which the parser recognizes a file that it has read already.
pub(super) fn name(path: &Path) -> String {
    path.strip_prefix(".").unwrap_or(path).components().collect::<PathBuf>().to_string_lossy().into_owned()
}

/// Decodes a configuration file. Invalid bytes are replaced, because old files have comments in Latin-1 or GBK.
pub(super) fn decoded(raw: &[u8]) -> String {
    String::from_utf8_lossy(&text::decoded(raw)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn include_paths_under_etc_tgt_resolve_relative_to_the_imported_files_directory() {
        let copy = tempfile::Builder::new().prefix("tgt[1]").tempdir().unwrap();
        let directory = copy.path().join("conf.d");
        fs::create_dir_all(directory.join("directory.conf")).unwrap();
        for file in ["b.conf", "a.conf", ".hidden.conf", "a.conf.bak"] {
            fs::write(directory.join(file), b"# caf\xe9\n").unwrap();
        }
        let mut files = Files::beside(&copy.path().join("targets.conf"));
        let mut list = |pattern, optional| {
            let names = files.list(pattern, optional)?;
            Ok::<_, String>(
                names.iter().map(|name| name.rsplit('/').next().unwrap()).collect::<Vec<_>>().join(" "),
            )
        };
        assert_eq!(list("/etc/tgt/conf.d/*.conf", false).unwrap(), "a.conf b.conf");
        assert_eq!(list("conf.d/[b-z].conf", false).unwrap(), "b.conf");
        assert_eq!(list("/etc/tgt/conf.d", false).unwrap(), ".hidden.conf a.conf a.conf.bak b.conf");
        assert_eq!(list("conf.d/*.none", false).unwrap(), "");
        assert_eq!(list("none.conf", true).unwrap(), "");
        assert!(list("none.conf", false).unwrap_err().contains("copy it"));
        assert!(list("/etc/tgt/temp/*.conf", false).unwrap_err().contains("temp is missing"));
        assert!(list("conf.d/{a,b}.conf", false).unwrap_err().contains("list the files"));
        assert_eq!(files.read(&name(&directory.join("a.conf"))).unwrap(), "# caf\u{fffd}\n");
    }
}
