//! API endpoints that create, resize and remove LUs.

use lus_map::{LuId, LuName, Wwn};
use lusd_ceph::Errno;
use uuid::Uuid;

use super::info;
use super::request::{Fields, Method};
use super::response::ApiResponse;
use super::settings::{BACKSTORE, LEGACY_BACKSTORE};
use crate::cli::error::{Failure, Result};
use crate::cli::options::Really;
use crate::cli::size::Size;
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::lu::create::is_empty_image;
use crate::lu::default_wwn_of;
use crate::lu::{Identity, Intent, LuCommand, Shape, follow_renames, make_current, remove_unmapped};

/// Handles `api/disk/{pool}/{image}`.
pub(super) async fn disk(
    session: &Session,
    method: Method,
    pool: &str,
    image: &str,
    fields: &Fields,
) -> Result<ApiResponse> {
    let lu: LuName = format!("{pool}/{image}")
        .parse()
        .map_err(|bad: lus_map::InvalidName| Failure::invalid(bad.to_string()))?;
    match method {
        Method::Get => info::disk(session, &lu).await,
        Method::Put => change(session, lu, fields).await,
        Method::Delete => remove(session, lu, fields).await,
    }
}

/// Returns the current name of the disk in the field `disk` of a request that maps or unmaps it, and a note if the request
/// has a former name.
pub(super) async fn named_by(
    session: &Session,
    method: Method,
    fields: &Fields,
) -> Result<(LuName, Option<String>)> {
    let mut disk = fields.required("disk")?;
    let intent = if method == Method::Delete { Intent::Revoke } else { Intent::Grant };
    let note = make_current(session, vec![&mut disk], intent).await?.pop();
    if method == Method::Delete {
        crate::lu::check_unmap_lasts(session, &disk).await?;
    }
    Ok((disk, note))
}

async fn change(session: &Session, mut lu: LuName, fields: &Fields) -> Result<ApiResponse> {
    fields.reject_controls()?;
    let size: Option<Size> = fields.optional("size")?;
    match fields.non_empty("mode") {
        Some("create") => create(session, lu, size, fields).await,
        Some("resize") => {
            let size = size.ok_or_else(|| Failure::invalid("the field 'size' is missing"))?;
            let note = make_current(session, vec![&mut lu], Intent::Change).await?.pop();
            let resized = LuCommand::Resize { lu, size: size.into(), really: Really { yes: false } }
                .run(session)
                .await?;
            Ok(ApiResponse::from(resized).with_warning(note))
        }
        Some("reconfigure") => {
            info::disk(session, &lu).await?;
            Ok(ApiResponse::done(format!("logical unit '{lu}' is unchanged")))
        }
        Some(mode) => Err(Failure::invalid(format!("invalid disk mode '{mode}'"))),
        None => Err(Failure::invalid("the field 'mode' is missing: create, resize or reconfigure")),
    }
}

/// Adds an existing image as an LU. If a size is given, creates the image first, unless `create_image` is false.
async fn create(session: &Session, lu: LuName, size: Option<Size>, fields: &Fields) -> Result<ApiResponse> {
    if let Some(other) =
        fields.non_empty("backstore").filter(|given| ![BACKSTORE, LEGACY_BACKSTORE].contains(given))
    {
        return Err(Failure::invalid(format!("unsupported backstore '{other}': use '{BACKSTORE}'")));
    }
    if fields.non_empty("count").is_some_and(|count| count != "1") {
        return Err(Failure::invalid("'count' must be 1: only one disk can be created per request"));
    }
    let identity = match fields.non_empty("wwn") {
        Some(text) => identity(text)?,
        None => Identity::default(),
    };
    follow_renames(session, std::slice::from_ref(&lu), Intent::Change).await?;
    let size = size.filter(|_| fields.flag("create_image").is_ok_and(|flag| flag != Some(false)));
    fields.flag("create_image")?;
    let command = match size {
        Some(size) if !is_leftover_image(session, &lu, size).await? => {
            LuCommand::Create { lu, size, identity, shape: Shape::default(), if_exists: Default::default() }
        }
        _ => LuCommand::Add { lu, identity, if_exists: Default::default() },
    };
    let made = command.run(session).await.map_err(|failure| match failure.errno {
        Errno::ENOENT if size.is_none() => {
            Failure::not_found(format!("{}; or specify a size to create it", failure.message))
        }
        _ => failure,
    });
    Ok(made?.into())
}

/// Whether the RBD image to be created already exists but is not exported as an LU. Using such an image lets an API
/// client retry a request that created the image but failed before adding the LU. ceph-iscsi does the same.
///
/// # Errors
/// EEXIST if the image has data, or a different size.
async fn is_leftover_image(session: &Session, lu: &LuName, size: Size) -> Result<bool> {
    let LuName::Rbd(spec) = lu else { return Ok(false) };
    if session.load_or_create_map().await?.lu_by_current_name(lu).is_some() {
        return Ok(false);
    }
    let pool = image::pool(&session.cluster, spec).await?;
    let image = match image::open_read_only(&pool, spec).await {
        Err(failure) if failure.errno == Errno::ENOENT => return Ok(false),
        image => image?,
    };
    let (is, id) = (Size(image.size()), image.id().to_owned());
    image.close().await?;
    let difference = match is == size {
        true if is_empty_image(&pool, spec, &id).await? => return Ok(true),
        true => "older data".to_owned(),
        false => format!("a size of {is}"),
    };
    let why =
        format!("image {spec} already exists with {difference}; omit the size to add the existing image");
    Err(Failure::new(Errno::EEXIST, why))
}

/// Converts the request's `wwn` field into a SCSI identity. The field holds an LU id or a WWN as shown by `api/config`,
/// so that a removed LU can be recreated with the same identity.
fn identity(text: &str) -> Result<Identity> {
    let id = Uuid::try_parse(text).ok().filter(|id| id.hyphenated().to_string() == text.to_ascii_lowercase());
    let wwn: Wwn = id
        .map_or_else(|| text.to_owned(), |id| default_wwn_of(&LuId(id)))
        .parse()
        .map_err(|bad: lus_map::InvalidName| Failure::invalid(format!("the field 'wwn': {bad}")))?;
    let serial = id.map(|id| id.simple().to_string());
    Ok(Identity::known(wwn, serial))
}

/// Removes an LU and keeps or deletes its image according to `preserve_image`. ceph-iscsi deletes the image if the
/// field is missing; LUS rejects the request instead.
async fn remove(session: &Session, lu: LuName, fields: &Fields) -> Result<ApiResponse> {
    let preserves = fields.flag("preserve_image")?;
    if preserves == Some(false) {
        follow_renames(session, std::slice::from_ref(&lu), Intent::Remove).await?;
    }
    match preserves {
        Some(true) => {
            let command = LuCommand::Rm { lu, keep_image: true, really: Really { yes: false } };
            Ok(command.run(session).await?.into())
        }
        Some(false) => Ok(remove_unmapped(session, &lu).await?.into()),
        None => Err(Failure::invalid(
            "the field 'preserve_image' is missing: true keeps the image, false destroys it with all its data",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wwn_field_accepts_an_lu_id_or_a_wwn() {
        let shown = |text: &str| format!("{:?}", identity(text).unwrap());
        let of_id = shown("00000000-0000-0000-0000-000000000001");
        assert!(
            of_id.contains("3000000000000001") && of_id.contains("00000000000000000000000000000001"),
            "{of_id}"
        );
        assert!(shown("60014050b7c2a5591f34f0ea6d43d1c5").contains("60014050b7c2a5591f34f0ea6d43d1c5"));
        let (id, wwn) = ("6ba7b810-9dad-41d1-80b4-00c03aebaa37", "6024c5506ba7b8109dad41d180b400c0");
        assert!(shown(id).contains(wwn), "{}", shown(id));
        assert!(identity("my disk").unwrap_err().message.contains("'wwn'"));
    }
}
