//! Helpers that generate and check the conformance tables in a crate's README.md. The iSCSI and SCSI tests both include
//! this file.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Returns the repository root.
fn root() -> PathBuf {
    let mut current = Path::new(env!("CARGO_MANIFEST_DIR"));
    while !current.join("doc/internals/conformance.md").is_file() {
        current = current.parent().expect("doc/internals/conformance.md above the crate");
    }
    current.to_owned()
}

/// Asserts that the section `part` of the crate's README.md equals `text`, or rewrites it if `LUS_BLESS` is set.
pub(crate) fn check_part(part: &str, text: &str) {
    // Tests run in parallel, and each may rewrite the whole document.
    static DOCUMENT_LOCK: Mutex<()> = Mutex::new(());
    let _guard = DOCUMENT_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("README.md");
    let (begin, end) = (format!("<!-- {part}: made by a test -->\n"), format!("<!-- {part}: end -->\n"));
    let document = fs::read_to_string(&path).expect("the document");
    let (head, rest) = document.split_once(&begin).expect("the part begins");
    let (found, tail) = rest.split_once(&end).expect("the part ends");
    if std::env::var_os("LUS_BLESS").is_some() && found != text {
        fs::write(&path, [head, &begin, text, &end, tail].concat()).expect("writable");
        return;
    }
    assert_eq!(found, text, "{} is stale: run this test with LUS_BLESS=1", path.display());
}

/// Formats test references for a README.md, and panics if a cited test does not exist. A reference is `file::test`
/// or a file name (in this crate), `lusd: file::test` (anywhere under `lusd`), `qa NAME` (in `qa/checks`) or `suite
/// NAME` (in `qa/suites/lus`).
pub(crate) fn format_test_references(tests: &[&str]) -> String {
    let names: Vec<_> = tests
        .iter()
        .map(|test| {
            assert!(exists(test), "no test '{test}'");
            if test.contains("::") && !test.contains(": ") { format!("`{test}`") } else { (*test).to_owned() }
        })
        .collect();
    names.join(", ")
}

fn exists(test: &str) -> bool {
    if let Some(name) = test.strip_prefix("qa ") {
        return root().join("qa/checks").join(name).is_file();
    }
    if let Some(name) = test.strip_prefix("suite ") {
        return root().join("qa/suites/lus").join(name).is_dir();
    }
    let here = Path::new(env!("CARGO_MANIFEST_DIR")).to_owned();
    let (place, test) = match test.strip_prefix("lusd: ") {
        Some(test) => (root().join("lusd"), test),
        None => (here, test),
    };
    let (file, function) = match test.split_once("::") {
        Some((file, function)) => (format!("{file}.rs"), Some(format!("fn {function}("))),
        None => (test.to_owned(), None),
    };
    let is_file = test.split_once("::").is_some_and(|(folder, file)| {
        place.join("tests").join(folder).join(file).with_extension("rs").is_file()
    });
    is_file || contains_test(&place, &file, function.as_deref())
}

/// True if a file named `file` exists under `folder` and contains `function`, if one is given.
fn contains_test(folder: &Path, file: &str, function: Option<&str>) -> bool {
    let Ok(entries) = fs::read_dir(folder) else { return false };
    entries.flatten().any(|entry| {
        let path = entry.path();
        if path.is_dir() {
            return contains_test(&path, file, function);
        }
        let text = || fs::read_to_string(&path).unwrap_or_default();
        path.file_name().is_some_and(|name| name == file)
            && function.is_none_or(|function| text().contains(function))
    })
}

/// Returns the Rust paths cited in the conformance pages that match no source under `lusd`. A citation has the form
/// `file::item`, `folder::file`, or `name::*` for a whole file or folder.
#[allow(dead_code, reason = "one crate's test looks for all names")]
pub(crate) fn missing_names() -> Vec<String> {
    let pages = ["doc/internals/conformance.md", "lusd/iscsi/README.md", "lusd/scsi/README.md"];
    let document = pages.map(|page| fs::read_to_string(root().join(page)).expect(page)).concat();
    let mut sources = Vec::new();
    collect(&root().join("lusd"), &mut sources);
    let is_name = |name: &&str| {
        name.contains("::") && name.chars().all(|c| c.is_ascii_alphanumeric() || "_:*".contains(c))
    };
    let names = document.split('`').skip(1).step_by(2).filter(is_name);
    names.filter(|name| !reference_exists(name, &sources)).map(str::to_owned).collect()
}

fn reference_exists(name: &str, sources: &[(PathBuf, String)]) -> bool {
    let mut parts = name.rsplit("::");
    let (Some(item), Some(file)) = (parts.next(), parts.next()) else { return false };
    sources.iter().any(|(path, text)| {
        let of_file = path.file_stem().is_some_and(|stem| stem == file);
        let in_folder = path.parent().and_then(Path::file_name).is_some_and(|folder| folder == file);
        match item {
            "*" => of_file || in_folder,
            _ => {
                let kinds = [format!("fn {item}("), format!("static {item}:"), format!("mod {item};")];
                of_file && kinds.iter().any(|kind| text.contains(kind))
                    || in_folder && path.file_stem().is_some_and(|stem| stem == item)
            }
        }
    })
}

fn collect(folder: &Path, sources: &mut Vec<(PathBuf, String)>) {
    for entry in fs::read_dir(folder).expect("a folder").flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect(&path, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).expect("text");
            sources.push((path, text));
        }
    }
}
