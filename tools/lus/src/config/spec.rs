//! `lus export` and `lus apply`. The crate `lus-spec` reads, writes and plans; this module does the I/O.
//!
//! ```text
//!   check everything ─► create images ─► set secrets ─► commit the map ─► grow images ─► detach disks ─► remove secrets
//! ```
//!
//! Invariants:
//! - Nothing changes before the whole file has been checked against the map, the secrets and the images.
//! - The identity of a removed disk returns only with its data, and no flag overrides that.
//! - A secret is in place before the map admits its host, and is removed only after the map has its final state.
//! - Each step follows from the difference between the file and the cluster, so an interrupted apply can be repeated.

mod apply;
mod asked;
mod confirm;
mod secrets;
mod tls_keys;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use lus_map::{LuName, LusMap, Refusal, change};
use lus_spec::{Cause, Line};
use lusd_ceph::Errno;
use uuid::Uuid;

use super::progress::Progress;
use crate::cli::confirm::Confirmation;
use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cluster::session::Session;
use crate::lu::create::declared::Images;

pub(crate) const EXPORT_EXAMPLES: &str = "\
Examples:
    lus export > lus.yaml
    lus export -f json-pretty

The output has portals, disks, disk groups, schedules, targets, hosts, host groups, LUNs and limits, in the format that \
`lus apply` reads. Each CHAP secret is written as `secret: keep`. See doc/spec.md.";

pub(crate) const SCHEMA_EXAMPLES: &str = "\
Examples:
    lus schema > lus.schema.json

With the schema, an editor checks and completes the keys of a spec. The command needs no cluster. See doc/spec.md.";

const APPLY_EXAMPLES: &str = "\
Examples:
    lus apply -i lus.yaml --dry-run
    lus apply lus.yaml                  -i may be left out
    lus apply -i lus.yaml --prune

`lus export` prints a file to start from, and doc/spec.md lists the keys. The whole file is checked before the first \
change, and an interrupted apply can be repeated. Missing images are created and smaller ones grow. No image is deleted \
or shrunk, CHAP is removed only by `chap: none`, and TLS only by `tls: false`.";

/// Arguments of `lus apply`.
#[derive(Debug, Args)]
#[command(after_long_help = APPLY_EXAMPLES)]
pub(crate) struct ApplyArgs {
    /// YAML or JSON file, at most 32 MiB (- for stdin)
    #[arg(short, long = "in-file", value_name = "FILE")]
    input: PathBuf,
    /// Check the file and print the difference without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Remove what the file does not list, and reset omitted keys to their defaults; images are kept
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl ApplyArgs {
    /// Prefixes a failure with its place in the file.
    fn at(&self, line: Line, failure: Failure) -> Failure {
        let place = if line == 0 { "--prune".to_owned() } else { format!("line {line}") };
        Failure::new(failure.errno, format!("{}: {place}: {}", self.input.display(), failure.message))
    }

    fn failure(&self, error: lus_spec::Error) -> Failure {
        let failure = match error.cause {
            Cause::Invalid(message) => Failure::invalid(message),
            Cause::Refused(refusal) => {
                let hint = match *refusal {
                    Refusal::LunQuarantined { .. } => {
                        "; apply never reuses a reserved LUN, so use another, or log the hosts out"
                    }
                    Refusal::AlreadyMapped { .. }
                    | Refusal::LunTaken { .. }
                    | Refusal::OtherGroup { .. }
                    | Refusal::InDiskGroup { .. }
                    | Refusal::PortalDiffers { .. }
                        if !self.prune =>
                    {
                        "; --prune removes what the file does not list"
                    }
                    _ => "",
                };
                let failure = Failure::from(*refusal);
                Failure::new(
                    failure.errno,
                    super::login_reports::without_advice(&failure.message).to_owned() + hint,
                )
            }
        };
        self.at(error.line, failure)
    }
}

/// The current map, or an empty one if none has been created yet.
async fn map_or_empty(session: &Session) -> Result<Arc<LusMap>> {
    if let Some(map) = session.map_if_any().await? {
        return Ok(map);
    }
    let first = LusMap::create(&change::create(Uuid::nil(), &session.store().origin()));
    first.map(Arc::new).map_err(|error| Failure::new(Errno::EIO, error.to_string()))
}

/// Runs `lus schema`.
pub(crate) fn schema() -> Reply {
    let schema = lus_spec::schema();
    Reply::file(format!("{schema:#}\n"), schema)
}

/// Runs `lus export`.
///
/// # Errors
/// The map or the secrets cannot be read. An export without its `chap` keys would describe unprotected targets.
pub(crate) async fn export(session: &Session) -> Result<Reply> {
    let map = map_or_empty(session).await?;
    let map = super::map::omit_scratch_disks(&map);
    let secrets = session.secrets().await?;
    let (mut images, mut facts, mut notes) = (Images::new(session).await?, HashMap::new(), Vec::new());
    let mut unresponsive = HashSet::new();
    let mut progress = Progress::new("reading images", map.lus().count());
    for lu in map.lus() {
        progress.advance(1);
        let LuName::Rbd(image) = lu.name() else { continue };
        if unresponsive.contains(image.pool()) {
            notes.push(format!("the size and layout of {image} are omitted: its pool does not answer"));
            continue;
        }
        match images.facts(lu).await {
            Ok(image) => facts.extend(image.map(|image| (lu.id, image))),
            Err(failure) => {
                unresponsive.extend((failure.errno == Errno::ETIMEDOUT).then(|| image.pool().to_owned()));
                notes.push(format!("the size and layout of {image} are omitted: {}", failure.message));
            }
        }
    }
    let spec = lus_spec::export(&map, secrets.as_ref(), &facts);
    let text = lus_spec::to_file(&spec, &notes);
    Ok(notes.into_iter().fold(Reply::file(text, spec), Reply::note))
}
