//! Checks whether a RADOS client could serve an image or write to a pool, without opening the image and without changing anything.

use lus_map::request::PoolRef;
use lus_map::{Backend, BlockSize, ImageSpec, Lu, Migration, advice, command};
use lusd_ceph::{Chain, Cluster, Error, Features, Image, Mark, Pool, ReadOp};

use super::images::{check_image, pool_of};

/// The metadata key that `lus lu snap rollback` sets until the rollback is complete.
pub const ROLLBACK: &str = Mark::Rollback.key();
/// Name of a RADOS object that does not exist. An operation on it tests a client's cephx caps without changing
/// anything.
const NO_OBJECT: &str = "lus_no_such_object";

/// Why a client could not serve an image.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// A problem with the image itself, which would affect every daemon.
    #[error("{0}")]
    Image(String),
    /// A read failed, or the client's capabilities are too narrow.
    #[error(transparent)]
    Ceph(#[from] Error),
}

/// Returns the reason why librbd must not open an image for writing, with the remedy, or `None` if it may. `chain` must
/// have been read with the metadata key [`ROLLBACK`].
pub fn quarantine_reason(image: &ImageSpec, chain: &Chain, block_size: BlockSize) -> Option<String> {
    if let Some(missing) = &chain.missing {
        // librbd blocks the client's callback thread when it opens such an image for writing.
        let remove = command!("lus lu rm {} --yes-i-really-mean-it", image);
        return Some(format!(
            "{missing}; its data is lost, and the logical unit can only be removed: {remove}"
        ));
    }
    if let Some(hazard) = &chain.hazard {
        return Some(lus_map_store::describe_hazard(image, hazard));
    }
    let (unit, block) = (chain.header.layout.contiguous(), block_size.bytes());
    if !unit.is_multiple_of(block.into()) {
        let release = command!("lus lu release {}", image);
        let copy = format!("{image}-restriped");
        let deep_copy = command!("rbd deep cp --stripe-unit 4K --stripe-count 1 {} {}", image, copy);
        let reacquire = command!("lus lu reacquire {} --image {}", image, copy);
        return Some(format!(
            "its image has a stripe unit of {unit} bytes, so a crash could tear its blocks of {block} bytes; to serve a \
             copy with a larger one: {release} && {deep_copy} && {reacquire}"
        ));
    }
    let snapshot = chain.header.metadata.get(ROLLBACK)?;
    let resume = command!("lus lu snap rollback {} {} --yes-i-really-mean-it", image, snapshot);
    let accept = command!("lus lu reacquire {} --yes-i-really-mean-it", image);
    Some(format!(
        "its image is half rolled back; to finish the rollback: {resume}; or to serve the mixed \
         data: {accept}"
    ))
}

/// The description of [`Error::UnsafeOption`], with the remedy. `None` for other errors.
pub fn option_reason(image: &ImageSpec, error: &Error) -> Option<String> {
    let Error::UnsafeOption { option, found, wanted, level } = error else { return None };
    Some(advice::unsafe_option(image, option, found, wanted, level))
}

/// Checks that `client` could serve `lu`.
///
/// # Errors
/// [`ProbeError`].
pub async fn disk(client: &Cluster, lu: &Lu) -> Result<(), ProbeError> {
    let Backend::Rbd { image, image_id } = &lu.backend else { return Ok(()) };
    let pool = pool_of(client, lu, image).await?;
    if let Some(absent) = check_image(&pool, image, image_id).await? {
        return Err(ProbeError::Image(absent.to_string()));
    }
    let chain = pool.image_chain(image_id, &[ROLLBACK]).await?;
    if let Some(reason) = quarantine_reason(image, &chain, lu.block_size) {
        return Err(ProbeError::Image(reason));
    }
    if !chain.header.features.contains(Features::EXCLUSIVE_LOCK) {
        let enable = command!("rbd feature enable {} exclusive-lock", image);
        return Err(ProbeError::Image(format!("its image lacks the feature exclusive-lock; run: {enable}")));
    }
    if let Err(error) = pool.image_options().await?.with_overrides(&chain.header).check() {
        return Err(option_reason(image, &error).map_or(ProbeError::Ceph(error), ProbeError::Image));
    }
    for used in &chain.pools {
        let pool = client.pool_by_id(used.id, Some(&used.namespace)).await?;
        may_use(&pool, used.writable).await?;
    }
    Ok(())
}

/// Checks that `client` may write to a pool.
///
/// # Errors
/// EPERM if it may not; ENOENT for a missing pool.
pub async fn pool(client: &Cluster, pool: &PoolRef) -> Result<(), Error> {
    client.wait_for_latest_osdmap().await?;
    may_use(&client.pool_by_id(pool.id, Some(&pool.namespace)).await?, true).await
}

/// Waits until the OSDs have answered for the objects that librbd uses to create the destination of `migration`.
pub(super) async fn destination(client: &Cluster, migration: &Migration) -> Result<(), Error> {
    let to = &migration.to;
    let pool = client.pool(to.pool(), Some(to.namespace())).await?;
    for object in
        ["rbd_directory", "rbd_info", "rbd_mirroring", "rbd_trash", &format!("rbd_id.{}", to.image())]
    {
        pool.probe_object(object).await?;
    }
    if let Some(id) = pool.image_id(to.image()).await? {
        pool.probe_object(&Image::header_object_of(&id)).await?;
        pool.probe_object(&format!("rbd_object_map.{id}")).await?;
    }
    let Some(data_pool) = &migration.data_pool else { return Ok(()) };
    client.pool(data_pool, Some(to.namespace())).await?.probe_object("rbd_info").await
}

/// Checks that the client's caps allow reading from `pool`, or writing if `writes` is set, with an operation on a
/// nonexistent object. An OSD checks caps before it looks for the object, so only a permission or blocklist error
/// counts as a failure.
async fn may_use(pool: &Pool, writes: bool) -> Result<(), Error> {
    let tried = match writes {
        true => pool.break_lock(NO_OBJECT, "rbd_lock", "client.0", "").await,
        false => pool.read(NO_OBJECT, ReadOp::new().stat()).await.map(drop),
    };
    tried.or_else(|error| if error.is_permission_denied() || error.is_fenced() { Err(error) } else { Ok(()) })
}
