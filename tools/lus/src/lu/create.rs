//! `lus lu create` and `lus lu add`.

pub(crate) mod declared;
pub(crate) mod layout;
pub(crate) mod provenance;

use lus_map::caps::{PoolAccess, PoolNamespace};
use lus_map::change::lu::AddLu;
use lus_map::{Backend, BlockSize, Holder, ImageSpec, Lu, LuId, LuName, LusMap, Refusal, change, command};
use lusd_ceph::{Counted, CreateOptions, Errno, Pool, SnapshotKind};
use tokio::time::Instant;

use super::disk::Disk;
use super::former::{self, Former};
use super::release::{RELEASE_POLL, RELEASE_WAIT};
use super::shape::Shape;
use super::{Identity, marks, takeover};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::existing::creation;
use crate::cli::output::Reply;
use crate::cli::size::Size;
use crate::cluster::session::{ChangeOutcome, Session};
use crate::cluster::{caps, image, pool_timeout};

/// Creates an LU and, for an RBD backend, its image.
///
/// # Errors
/// Any refusal of the map change; errors from creating the image.
pub(super) async fn create(
    session: &Session,
    lu: &LuName,
    size: Size,
    identity: &Identity,
    shape: &Shape,
) -> Result<Reply> {
    let (options, identity) = &shape.resolve(session, lu, identity).await?;
    size.in_blocks(identity.block_size()).map_err(Failure::invalid)?;
    let backend = match lu {
        LuName::Rbd(spec) => return create_rbd(session, spec, size, identity, options.clone()).await,
        LuName::Ram(name) => Backend::Ram { name: name.clone(), size_bytes: size.0 },
        LuName::Null(name) => Backend::Null { name: name.clone(), size_bytes: size.0 },
    };
    let ask = identity.add_request(backend);
    let changed = session.change(|map, origin| change::lu::add(map, origin, &ask)).await?;
    Ok(reply(&changed, lu, !changed.modified, created(&changed, lu)))
}

/// Whether the existing LU `name` has what a new one would. The data of a RAM disk is unknown.
pub(super) async fn is_empty(session: &Session, name: &LuName) -> Result<bool> {
    let LuName::Rbd(_) = name else { return Ok(matches!(name, LuName::Null(_))) };
    let disk = Disk::find(session, name).await?;
    is_empty_image(&disk.pool, &disk.spec, &disk.image_id).await
}

/// Whether an image has no data, no parent and no snapshot.
///
/// # Errors
/// The image cannot be read.
pub(crate) async fn is_empty_image(pool: &Pool, spec: &ImageSpec, id: &str) -> Result<bool> {
    // A pool can mirror each new image, which gives it snapshots.
    let snapshots = pool.snapshot_entries(id).await?;
    Ok(snapshots.iter().all(|entry| entry.kind == SnapshotKind::Mirror)
        && pool.image_header(id, &[]).await?.parent.is_none()
        && is_unwritten(pool, spec, id).await?)
}

/// Whether an image has no data of its own.
pub(super) async fn is_unwritten(pool: &Pool, spec: &ImageSpec, id: &str) -> Result<bool> {
    if pool.image_header(id, &[]).await?.migration.is_some() {
        return Ok(false);
    }
    let image = image::open_read_only_by_id(pool, spec, id).await?;
    let written = image.count_bytes(&Counted::Own, 0..image.size(), false).await;
    image.close().await?;
    Ok(written? == 0)
}

/// Returns the message for `lus lu create`: "created", or the message in `changed` if the LU already existed.
fn created(changed: &ChangeOutcome, name: &LuName) -> String {
    match changed.modified {
        true => format!("logical unit '{name}' created"),
        false => changed.message.clone(),
    }
}

async fn create_rbd(
    session: &Session,
    spec: &ImageSpec,
    size: Size,
    identity: &Identity,
    options: CreateOptions,
) -> Result<Reply> {
    let name = LuName::Rbd(spec.clone());
    let map = session.load_or_create_map().await?;
    if let Some(lu) = map.lu_by_current_name(&name) {
        return existing(session, lu, spec, Some(size), identity).await;
    }
    let pool = image::pool(&session.cluster, spec).await?;
    let place = (PoolNamespace::new(spec.pool(), spec.namespace()), PoolAccess::Images);
    caps::require(session, &map, &[place]).await?;
    image::check_options(&pool, spec, None).await?;
    image::create(&pool, spec, size, options).await?;
    match register_lu(session, &pool, spec, identity).await {
        Ok(changed) => Ok(image::template_warning(spec)
            .into_iter()
            .fold(reply(&changed, &name, !changed.modified, created(&changed, &name)), Reply::note)),
        Err(failure) => Err(undo(session, &pool, spec, failure).await),
    }
}

/// Validates an image and adds it to the map as an LU.
pub(super) async fn register_lu(
    session: &Session,
    pool: &Pool,
    spec: &ImageSpec,
    identity: &Identity,
) -> Result<ChangeOutcome> {
    let names = caps::PoolNames::read(session).await?;
    let fit = validate_image(session, &names, pool, spec, identity.block_size()).await?;
    let map = session.load_or_create_map().await?;
    caps::require(session, &map, &fit.places).await?;
    // Adding the LU to the map detects duplicates only among explicitly set WWNs. So also compare with the other LUs'
    // default WWNs, which are derived from their ids.
    if let Some(wwn) = &identity.wwn
        && let Some(holder) = map.lus().find(|lu| former::wwn_of(&lu.id, lu.wwn.as_ref()) == wwn.as_str())
        && !holder.backend.is_named(&fit.backend.name())
    {
        return Err(Refusal::WwnTaken { wwn: wwn.clone(), holder: holder.name() }.into());
    }
    if let Some(id) = &identity.id {
        wait_for_release(session, id, spec).await?;
    }
    let mut ask = identity.add_request(fit.backend);
    ask.pool_id = fit.pool_id;
    session.change(|map, origin| change::lu::add(map, origin, &ask)).await
}

/// Waits until the daemon that served a removed LU has released it, because the LU's id is about to be reused.
async fn wait_for_release(session: &Session, id: &LuId, spec: &ImageSpec) -> Result<()> {
    let deadline = Instant::now() + RELEASE_WAIT;
    loop {
        let (record, map) = (session.record(id).await?, session.map().await?);
        let is_up = |holder: &&Holder| {
            map.instance(&holder.daemon, holder.up_from).is_some_and(|it| it.state.is_up())
        };
        let holder = record.as_ref().and_then(|record| record.state.holder()).filter(is_up);
        let Some(holder) = holder.filter(|_| map.lu(id).is_none()) else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Errno::EBUSY,
                format!("lus.{} has not released {spec} yet; repeat the command", holder.daemon),
            ));
        }
        tokio::time::sleep(RELEASE_POLL).await;
    }
}

/// An image that has passed the checks for serving it as an LU.
pub(crate) struct ValidatedImage {
    /// The LU's backend (image name and id), to be stored in the map.
    pub(crate) backend: Backend,
    /// The id of the image's pool.
    pub(crate) pool_id: Option<u64>,
    /// The pools and namespaces that the image and its parents use.
    pub(crate) places: Vec<(PoolNamespace, PoolAccess)>,
}

/// Checks that an image can be served as an LU.
///
/// # Errors
/// ENOENT for a missing image; EINVAL or EROFS for one that cannot be served. The message includes the remedy.
pub(crate) async fn validate_image(
    session: &Session,
    names: &caps::PoolNames,
    pool: &Pool,
    spec: &ImageSpec,
    block_size: BlockSize,
) -> Result<ValidatedImage> {
    let image = image::open_candidate(pool, spec).await?;
    let checked = async {
        image::check_servable(pool, &image, spec).await?;
        image::check_striping(&image, spec, block_size)?;
        marks::check_not_copied(pool, spec, image.id()).await?;
        if let Err(failure) = image::check_journal(pool, &image, spec).await {
            // An earlier release may have served the image, and its disk must be able to return.
            let former = former::Former::read(pool, image.id()).await?;
            former.filter(|former| former.has_served(image.id(), block_size)).ok_or(failure)?;
        }
        Size(image.size())
            .in_blocks(block_size)
            .map_err(|why| Failure::invalid(format!("image {spec}: {why}")))
    };
    let checked = checked.await;
    let image_id = image.id().to_owned();
    image.close().await?;
    if checked? == 0 {
        return Err(Failure::invalid(format!(
            "image {spec} has no size; give it one with: {}",
            command!("rbd resize --size SIZE {}", spec)
        )));
    }
    let places = caps::places(session, names, pool, &image_id).await?;
    let backend = Backend::Rbd { image: spec.clone(), image_id };
    Ok(ValidatedImage { backend, pool_id: u64::try_from(pool.id()).ok(), places })
}

/// Removes the image that a failed command has just created, unless the map may refer to it. Adds a note to `failure`
/// if the image remains.
pub(super) async fn undo(session: &Session, pool: &Pool, spec: &ImageSpec, mut failure: Failure) -> Failure {
    let unknown = failure.errno == Errno::ETIMEDOUT;
    let in_map = match session.map_if_any().await {
        Ok(map) => map.is_some_and(|map| map.lu_by_current_name(&LuName::Rbd(spec.clone())).is_some()),
        Err(_) => true,
    };
    if unknown || in_map {
        failure.message += &format!(
            "; image {spec} was created and is left: see 'lus lu ls', then: {}",
            command!("lus lu add {}", spec)
        );
        return failure;
    }
    if let Err(error) = pool.remove_image(spec.image(), |_, _| {}).await {
        failure.message += &format!("; image {spec} was created and could not be removed again: {error}");
    }
    failure
}

/// Adds an existing image as an LU.
///
/// # Errors
/// ENOENT for a missing image; EINVAL for an image that cannot be served; any refusal of the map change.
pub(super) async fn add(session: &Session, lu: &LuName, identity: &Identity) -> Result<Reply> {
    let LuName::Rbd(spec) = lu else {
        return Err(Failure::invalid(format!(
            "{lu} is not an image; create it with: {}",
            command!("lus lu create {} SIZE", lu)
        )));
    };
    let map = session.load_or_create_map().await?;
    if let Some(found) = map.lu_by_current_name(lu) {
        // The LU already exists. Repeating `lus lu add` must succeed, so fill in the properties saved in the image
        // (block size, serial and so on) as the first run did.
        let identity = restore_identity(session, &map, spec, identity)
            .await
            .map_or_else(|_| identity.clone(), |(identity, _)| identity);
        return existing(session, found, spec, None, &identity).await;
    }
    let pool = image::pool(&session.cluster, spec).await?;
    let (identity, notes) = restore_identity(session, &map, spec, identity).await?;
    let changed =
        register_lu(session, &pool, spec, &identity).await.map_err(|failure| match failure.kind {
            Kind::NoSuchImage => Failure::not_found(format!(
                "{}; to create it: {}",
                failure.message,
                command!("lus lu create {} SIZE", spec)
            )),
            _ => failure,
        })?;
    let notes = notes
        .into_iter()
        .chain(encryption(&pool, spec).await)
        .chain(unverified_promotion(&pool, spec).await)
        .chain(foreign_locks(session, &pool, &changed.map, lu).await?);
    Ok(notes.fold(reply(&changed, lu, !changed.modified, changed.message.clone()), Reply::note))
}

/// Completes `identity` with the properties that `lus lu rm --keep-image` stored in the image.
async fn restore_identity(
    session: &Session,
    map: &LusMap,
    spec: &ImageSpec,
    identity: &Identity,
) -> Result<(Identity, Vec<String>)> {
    let pool = image::pool(&session.cluster, spec).await?;
    let Some(id) = pool.image_id(spec.image()).await? else { return Ok((identity.clone(), Vec::new())) };
    let name = LuName::Rbd(spec.clone());
    let (mut identity, mut notes) =
        identity.with_former(Former::read(&pool, &id).await?.as_ref(), &name, &id);
    notes.extend(identity.drop_taken_second_wwn(map, &name));
    Ok((identity, notes))
}

/// Returns a note if another tool has promoted the image, perhaps by force.
async fn unverified_promotion(pool: &Pool, spec: &ImageSpec) -> Option<String> {
    let id = pool.image_id(spec.image()).await.ok()??;
    lusd_safeguards::record_arrival(pool, &id).await.ok()?.then(|| {
        format!(
            "image {spec} was promoted without lus map promote; if that was forced, it may mix the data of two points in \
             time; see: lus health detail"
        )
    })
}

/// Returns a note for the user if the image is LUKS-encrypted. Gives up after a short timeout if its data pool is
/// unresponsive.
pub(crate) async fn encryption(pool: &Pool, spec: &ImageSpec) -> Option<String> {
    let read = async {
        let image = image::open_read_only(pool, spec).await?;
        let is_encrypted = image::is_encrypted(&image).await;
        image.close().await?;
        is_encrypted
    };
    let is_encrypted = tokio::time::timeout(pool_timeout::INITIAL_TIMEOUT, read).await.ok()?.ok()?;
    is_encrypted.then(|| {
        format!("image {spec} is encrypted with LUKS, and LUS does not decrypt it: hosts see the LUKS header and ciphertext, and need the passphrase")
    })
}

/// Returns a note for each client outside of LUS that holds the image's lock, unless it is fenced.
pub(crate) async fn foreign_locks(
    session: &Session,
    pool: &Pool,
    map: &LusMap,
    name: &LuName,
) -> Result<Vec<String>> {
    let Some(Backend::Rbd { image_id, .. }) = map.lu_named(name).map(|lu| &lu.backend) else {
        return Ok(Vec::new());
    };
    let blocking = takeover::blocking_lock(session, image::locks(pool, image_id, map, None).await?).await;
    Ok(Vec::from_iter(blocking.map(|lock| {
        format!(
            "image {name} is in use by {lock}: it will be served once that client releases it. If that client is dead, run: {}",
            command!("lus lu takeover {}", name)
        )
    })))
}

/// Handles an LU that already exists. Succeeds if its size and identity match the request.
async fn existing(
    session: &Session,
    lu: &Lu,
    spec: &ImageSpec,
    size: Option<Size>,
    identity: &Identity,
) -> Result<Reply> {
    change::lu::not_in_trash(lu)?;
    if let (Some(wanted), Backend::Rbd { image_id, .. }) = (size, &lu.backend) {
        let pool = image::pool_of(&session.cluster, lu, spec).await?;
        let is = Size(image::size(&pool, image_id).await?);
        if is != wanted {
            return Err(Failure::new(
                Errno::EEXIST,
                format!(
                    "logical unit {spec} already exists with a size of {is}; change it with: {}",
                    command!("lus lu resize {} SIZE", spec)
                ),
            ));
        }
    }
    let is_same =
        identity.wwn.as_ref().is_some_and(|wwn| wwn.as_str() == former::wwn_of(&lu.id, lu.wwn.as_ref()));
    let ask =
        AddLu { wwn: identity.wwn.clone().filter(|_| !is_same), ..identity.add_request(lu.backend.clone()) };
    let changed = session.change(|map, origin| change::lu::add(map, origin, &ask)).await?;
    Ok(reply(&changed, &lu.name(), true, changed.message.clone()))
}

/// Builds the success reply, with a note if no daemon is up to serve the LU.
pub(super) fn reply(changed: &ChangeOutcome, name: &LuName, existed: bool, said: String) -> Reply {
    let reply = creation(existed, said);
    let placed = changed.map.lu_named(name).and_then(|lu| changed.map.placement(&lu.id));
    match placed {
        Some(_) => reply,
        None => reply.note("no daemon is up: the first one that starts will own it"),
    }
}
