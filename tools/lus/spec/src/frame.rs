//! The first and last line of a YAML export, which show whether it is complete.
//!
//! Both are comments. Older versions therefore read the file, people can edit it and append to it, and a program that
//! rewrites it drops both. JSON needs no frame, because a truncated object is a syntax error.

use serde_json::Value;

use crate::model::Disk;
use crate::{Error, Result, to_yaml};

const BEGIN: &str = "# lus export: this file is complete only with its end line";
/// The last line of an export.
pub const END: &str = "# end of lus export";

/// Formats an export as a YAML file. `omissions` describe the parts that could not be read.
pub fn to_file(spec: &Value, omissions: &[String]) -> String {
    let omissions: String = omissions.iter().map(|it| format!("# {}\n", Value::from(it.as_str()))).collect();
    format!("{BEGIN}\n{omissions}{}{END}\n", to_yaml(spec))
}

/// Fails if an export in `text` has no end line.
pub(crate) fn check(text: &str) -> Result<()> {
    let mut begins = text.match_indices(BEGIN).map(|(at, _)| at).peekable();
    while let Some(at) = begins.next() {
        if !text[at..begins.peek().copied().unwrap_or(text.len())].contains(END) {
            let why = format!(
                "this export is truncated: the line '{END}' is missing; export again, or add that line if you \
                 shortened the file on purpose"
            );
            return Err(Error::invalid(text[..at].matches('\n').count() + 1, why));
        }
    }
    Ok(())
}

/// Whether `text`, which lists `disks`, has the form of a YAML export of version 0.3.
pub(crate) fn is_unframed_export(text: &str, disks: &[Disk]) -> bool {
    let is_exported = |disk: &Disk| {
        disk.id.is_some() && disk.wwn.is_some() && disk.image.as_ref().is_none_or(|it| it.cluster.is_none())
    };
    text.starts_with("version: 1")
        && !text.contains(END)
        && !disks.is_empty()
        && disks.iter().all(is_exported)
}
