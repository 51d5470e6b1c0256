//! Refuses each removal from a target that has a [setting which API clients cannot show](hidden_settings).
//!
//! The Ceph Dashboard and gwcli rename by removing and adding, and the new name would lack such a setting. The Dashboard
//! sends all removals of an edit first. Refusing them for the whole target therefore fails the edit before it changes
//! anything.

use lus_map::access::{hidden_disk_settings, hidden_settings};
use lus_map::{LuName, command};
use lusd_ceph::Errno;

use super::call::{Call, RoutedRequest};
use super::info::iqn;
use super::request::{Fields, Method};
use super::side_effects::{REALLY, is_confirmed};
use crate::cli::error::{Failure, Result};
use crate::cli::output::first_few;
use crate::cluster::session::Session;

/// Checks `request` before its handler runs. Cinder is exempt, because it adds everything again under the same names.
///
/// # Errors
/// EPERM if the request may be the first half of an edit that drops a setting.
pub(super) async fn check(session: &Session, request: &RoutedRequest, fields: &Fields) -> Result<()> {
    if fields.is_from_cinder || is_confirmed(fields) {
        return Ok(());
    }
    let commands = match (request.method, request.call) {
        (Method::Delete, Call::Target) => "lus target rm",
        (Method::Delete, Call::Client) => "lus host rename or lus host rm",
        (Method::Delete, Call::ClientLun | Call::TargetLun) => "lus lun unmap or lus lu rm --keep-image",
        (Method::Delete, Call::HostGroup) => "lus host group rm",
        (Method::Put, Call::HostGroup) if fields.non_empty("action") == Some("remove") => {
            "lus host group rm or lus lun unmap --group"
        }
        (Method::Delete, Call::Disk) if fields.flag("preserve_image")? == Some(true) => {
            return check_disk(session, &request.names.join("/")).await;
        }
        _ => return Ok(()),
    };
    let target = iqn(&request.names[0])?;
    let Some(map) = session.map_if_any().await?.filter(|map| map.target(&target).is_some()) else {
        return Ok(());
    };
    refuse(hidden_settings(&map, &target), commands)?;
    let remembered = session.remembered().await?.hidden_settings(&map, &target);
    refuse(remembered, commands).map_err(|failure| {
        let forget = command!("lus restriction rm --target {}", target);
        let why = format!(
            "{}\nthose hosts or mappings are removed at present; to forget their restrictions: {forget}",
            failure.message
        );
        Failure::new(failure.errno, why)
    })
}

async fn check_disk(session: &Session, name: &str) -> Result<()> {
    let (Some(map), Ok(name)) = (session.map_if_any().await?, name.parse::<LuName>()) else { return Ok(()) };
    let settings = map.lu_by_current_name(&name).map(|lu| hidden_disk_settings(&map, lu));
    refuse(settings.unwrap_or_default(), "lus lu rm --keep-image")
}

fn refuse(settings: Vec<String>, commands: &str) -> Result<()> {
    if settings.is_empty() {
        return Ok(());
    }
    let why = format!(
        "an edit that begins with this removal could drop settings that API clients do not show: {}\n\
         make the change with {commands}, or send the field {REALLY}=true",
        first_few(settings.into_iter())
    );
    Err(Failure::new(Errno::EPERM, why))
}
