//! What the commands need of RBD images.

use lus_map::{ImageSpec, Lu, LuRecord, LusMap, advice, command};
use lusd_ceph::{
    Chain, Cluster, CreateOptions, Errno, Error, Features, Image, ImageHeader, ImageOptions, Locker,
    MirrorState, OpenMode, Pool, ReadOp,
};

use crate::error::{Failure, Result};
use crate::lu::family::Relative;
use crate::lu::state::Lock;
use crate::session::Session;
use crate::size::Size;

/// The name of the exclusive lock on an image's header object.
const LOCK_NAME: &str = "rbd_lock";
/// Where a header object keeps the image's size: 8 bytes, little endian (rbd's format 2).
const SIZE_KEY: &str = "size";

/// The pool and namespace of an image.
///
/// # Errors
/// ENOENT for a missing pool, with the way to make it.
pub(crate) async fn pool(cluster: &Cluster, spec: &ImageSpec) -> Result<Pool> {
    let namespace = Some(spec.namespace()).filter(|namespace| !namespace.is_empty());
    let pool = spec.pool();
    cluster.pool(pool, namespace).await.map_err(|error| match error.is_not_found() {
        true => Failure::not_found(format!(
            "unrecognized pool '{pool}'; create it with: {}",
            command!("ceph osd pool create {} && rbd pool init {}", pool, pool)
        )),
        false => error.into(),
    })
}

/// The pool of a unit's image: by its number where the map has it, whatever it is called now.
///
/// # Errors
/// ENOENT for a missing pool.
pub(super) async fn pool_of(cluster: &Cluster, lu: &Lu, spec: &ImageSpec) -> Result<Pool> {
    pool_numbered(cluster, lu.pool_id, spec).await
}

/// The pool of an image, by its number `id` if that is known.
///
/// # Errors
/// ENOENT for a missing pool.
pub(super) async fn pool_numbered(cluster: &Cluster, id: Option<u64>, spec: &ImageSpec) -> Result<Pool> {
    let Some(id) = id.and_then(|id| i64::try_from(id).ok()) else { return pool(cluster, spec).await };
    cluster.pool_by_id(id, Some(spec.namespace())).await.map_err(|error| match error.is_not_found() {
        true => Failure::not_found(format!("the pool of image {spec}, number {id}, is gone")),
        false => error.into(),
    })
}

/// As [`look`], by the image's id: another one that has taken its name is another disk.
///
/// # Errors
/// ENOENT that says so.
pub(super) async fn look_at(pool: &Pool, spec: &ImageSpec, image_id: &str) -> Result<Image> {
    open_at(pool, spec, image_id, OpenMode::ReadOnly).await
}

/// As [`look_at`], for what `mode` says.
///
/// # Errors
/// As there.
pub(super) async fn open_at(pool: &Pool, spec: &ImageSpec, image_id: &str, mode: OpenMode) -> Result<Image> {
    if mode == OpenMode::ReadWrite {
        // librbd would hang if the data pool is gone.
        chain(pool, spec, image_id).await?;
    }
    match Image::open_by_id(pool, image_id, mode).await {
        Err(error) if error.is_not_found() => Err(missing(pool, spec).await),
        image => image.map_err(|error| unsafe_option(spec, error)),
    }
}

async fn missing(pool: &Pool, spec: &ImageSpec) -> Failure {
    Failure::not_found(match pool.image_id(spec.image()).await {
        Ok(Some(_)) => format!("another image has taken the name {spec}"),
        _ => format!("no such image {spec}"),
    })
}

/// Opens an image for a look at it: without a watch, without the lock.
///
/// # Errors
/// ENOENT naming the image.
pub(crate) async fn look(pool: &Pool, spec: &ImageSpec) -> Result<Image> {
    Image::open(pool, spec.image(), OpenMode::ReadOnly).await.map_err(|error| match error.is_not_found() {
        true => Failure::not_found(format!("no such image {spec}")),
        false => error.into(),
    })
}

/// Creates an image with the cluster's default features and the exclusive lock; else by `options`.
///
/// # Errors
/// EEXIST with the way to offer the image that is there.
pub(super) async fn create(pool: &Pool, spec: &ImageSpec, size: Size, options: CreateOptions) -> Result<()> {
    let data_pool = options.data_pool.clone();
    // None takes `rbd_default_features`, which have the lock unless somebody configured them away.
    let create = |features| pool.create_image(spec.image(), size.0, CreateOptions { features, ..options });
    let configured = default_features(pool.cluster());
    let features = configured.filter(|features| !features.contains(Features::EXCLUSIVE_LOCK));
    create(features.map(|features| features | Features::EXCLUSIVE_LOCK)).await.map_err(|error| {
        match error.errno() {
            Errno::EEXIST => Failure::new(
                Errno::EEXIST,
                format!(
                    "image {spec} already exists; to offer it as it is: {}",
                    command!("lus lu add {}", spec)
                ),
            ),
            Errno::ENOENT if !spec.namespace().is_empty() => Failure::not_found(format!(
                "no namespace '{}' in pool '{}'; create it with: {}",
                spec.namespace(),
                spec.pool(),
                command!("rbd namespace create {}", format!("{}/{}", spec.pool(), spec.namespace()))
            )),
            Errno::EINVAL | Errno::ENOTSUP if data_pool.is_some() => {
                let data_pool = data_pool.unwrap_or_default();
                Failure::invalid(format!(
                    "{error}; if '{data_pool}' is erasure coded, it has to take overwrites: {}",
                    command!("ceph osd pool set {} allow_ec_overwrites true", data_pool)
                ))
            }
            _ => error.into(),
        }
    })
}

/// What `rbd_default_features` says; none where it is neither a number nor names that are known.
fn default_features(cluster: &Cluster) -> Option<Features> {
    let text = cluster.conf_get("rbd_default_features").ok()?;
    if let Ok(bits) = text.trim().parse() {
        return Some(Features(bits));
    }
    text.split(',').try_fold(Features(0), |all, name| {
        let bit =
            (0..u64::BITS).map(|bit| Features(1 << bit)).find(|bit| bit.names().any(|n| n == name.trim()))?;
        Some(all | bit)
    })
}

/// Refuses what a daemon would refuse to serve, with the way out.
///
/// # Errors
/// EINVAL for an image without the exclusive lock, EROFS for a mirror's copy, EPERM for an unsafe option, ENOENT if something that it needs is gone.
pub(super) async fn fit(pool: &Pool, image: &Image, spec: &ImageSpec) -> Result<()> {
    check_options(pool, spec, Some(&chain(pool, spec, image.id()).await?.header)).await?;
    if !image.features().await?.contains(Features::EXCLUSIVE_LOCK) {
        return Err(Failure::invalid(format!(
            "image {spec} lacks the feature exclusive-lock; enable it with: {}",
            command!("rbd feature enable {} exclusive-lock", spec)
        )));
    }
    match image.mirror_state().await? {
        MirrorState::NonPrimary => Err(copy(spec)),
        _ => Ok(()),
    }
}

/// EROFS for the copy of a mirror.
pub(super) fn copy(spec: &ImageSpec) -> Failure {
    Failure::new(
        Errno::EROFS,
        format!(
            "image {spec} is the copy of a mirror that is primary elsewhere; make this one primary with: {}",
            command!("rbd mirror image promote {}", spec)
        ),
    )
}

/// Whether an image is the copy of a mirror.
///
/// # Errors
/// What opening it gives; ENOENT for a missing image.
pub(super) async fn is_copy(pool: &Pool, image_id: &str) -> Result<bool> {
    let image = Image::open_by_id(pool, image_id, OpenMode::ReadOnly).await?;
    let state = image.mirror_state().await;
    image.close().await?;
    Ok(state? == MirrorState::NonPrimary)
}

/// The size in bytes, read from the header: a thousandth of what opening the image costs.
///
/// # Errors
/// What reading gives; ENOENT for a missing image; EIO for a header in no known form.
pub(super) async fn size(pool: &Pool, image_id: &str) -> Result<u64> {
    let header = Image::header_object_of(image_id);
    let reply = pool.read(&header, ReadOp::new().omap_vals_by_keys([SIZE_KEY])).await?;
    let bytes = reply.omap.get(SIZE_KEY).and_then(|raw| raw.as_ref().try_into().ok());
    bytes.map(u64::from_le_bytes).ok_or_else(|| Failure::new(Errno::EIO, format!("{header}: malformed size")))
}

/// Who holds the lock of an image, and which daemon that is as far as the map knows.
///
/// # Errors
/// What listing gives; ENOENT for a missing image.
pub(super) async fn locks(
    pool: &Pool,
    image_id: &str,
    map: &LusMap,
    record: Option<&LuRecord>,
) -> Result<Vec<Lock>> {
    let lockers = lockers(pool, image_id).await?;
    Ok(lockers.iter().map(|locker| Lock::of(locker, map, record)).collect())
}

/// Who holds the lock of an image.
///
/// # Errors
/// What listing gives; ENOENT for a missing image.
pub(super) async fn lockers(pool: &Pool, image_id: &str) -> Result<Vec<Locker>> {
    Ok(pool.list_lockers(&Image::header_object_of(image_id), LOCK_NAME).await?)
}

/// An image's header and all that it depends on.
///
/// # Errors
/// ENOENT if the image, or a pool or parent that it needs, is gone.
pub(super) async fn chain(pool: &Pool, spec: &ImageSpec, image_id: &str) -> Result<Chain> {
    match pool.image_chain(image_id, &[]).await {
        Ok(Chain { missing: Some(missing), .. }) => {
            Err(Failure::not_found(format!("image {spec} is unusable: {missing}")))
        }
        Err(error) if error.is_not_found() => Err(missing(pool, spec).await),
        chain => Ok(chain?),
    }
}

/// The pool that holds the data objects of an image of `pool`.
///
/// # Errors
/// ENOENT.
pub(super) async fn data_pool(pool: &Pool, header: &ImageHeader) -> Result<Pool> {
    let Some(id) = header.data_pool_id else { return Ok(pool.clone()) };
    Ok(pool.cluster().pool_by_id(id, Some(pool.namespace())).await?)
}

/// A pool that the user has named for an image's data.
///
/// # Errors
/// ENOENT.
pub(super) async fn named_data_pool(cluster: &Cluster, pool: &str, namespace: &str) -> Result<Pool> {
    cluster.pool(pool, Some(namespace)).await.map_err(|error| match error.is_not_found() {
        true => Failure::not_found(format!("unrecognized pool '{pool}'")),
        false => error.into(),
    })
}

/// The snapshot that a clone reads from, as `POOL/IMAGE@SNAPSHOT`. `None` for an image that is no clone.
///
/// # Errors
/// Errors from reading the parent's header.
pub(super) async fn parent_name(session: &Session, header: &ImageHeader) -> Result<Option<String>> {
    let Some(link) = header.head_parent() else { return Ok(None) };
    let parent = Relative::parent(session, link).await?;
    let snapshot = parent.pool.snapshot_entry(&link.image_id, link.snapshot_id).await?;
    let name = format!(
        "{}@{}",
        parent.name,
        snapshot.map_or_else(|| link.snapshot_id.to_string(), |entry| entry.name)
    );
    Ok(Some(advice::printable(&name).into_owned()))
}

/// Refuses librbd options with which no daemon would open `spec` in `pool`. `header` has the overrides that the image has or inherits.
///
/// # Errors
/// EPERM with the command that corrects the option.
pub(super) async fn check_options(pool: &Pool, spec: &ImageSpec, header: Option<&ImageHeader>) -> Result<()> {
    let options = header.into_iter().fold(pool.image_options().await?, ImageOptions::with_overrides);
    options.check().map_err(|error| unsafe_option(spec, error))
}

/// The same for a new image `spec` that inherits the overrides of another one.
///
/// # Errors
/// As [`check_options`].
pub(super) async fn check_inherited_options(
    pool: &Pool,
    spec: &ImageSpec,
    (from, header): (&ImageSpec, &ImageHeader),
) -> Result<()> {
    pool.image_options().await?.with_overrides(header).check().map_err(|error| {
        let is_inherited = matches!(error, Error::UnsafeOption { level: "image", .. });
        unsafe_option(if is_inherited { from } else { spec }, error)
    })
}

/// Adds the remedy to the error for an unsafe option.
fn unsafe_option(spec: &ImageSpec, error: Error) -> Failure {
    match &error {
        Error::UnsafeOption { option, found, wanted, level } => {
            Failure::new(error.errno(), advice::unsafe_option(spec, option, found, wanted, level))
        }
        _ => error.into(),
    }
}

/// Whether an image begins with a LUKS header. librbd marks the header of a formatted clone with another magic.
///
/// # Errors
/// Read errors.
pub(super) async fn is_encrypted(image: &Image) -> Result<bool> {
    Ok(image.size() >= 6 && matches!(&image.read_at(0, 6).await?[..], b"LUKS\xba\xbe" | b"RBDL\xba\xbe"))
}

/// EBUSY for an image that migrates.
pub(super) fn migrating(spec: &ImageSpec) -> Failure {
    let why = format!(
        "image {spec} migrates, and some of its data is in another one; to end that, see: {}",
        command!("rbd status {}", spec)
    );
    Failure::new(Errno::EBUSY, why)
}
