//! RBD image helpers for the `lus lu` commands, with user-facing error messages.

use lus_map::{BlockSize, ImageSpec, Lu, LuRecord, LusMap, advice, command};
use lus_spec::exact_size;
use lusd_ceph::{
    Chain, Cluster, CreateOptions, Errno, Error, Features, Image, ImageHeader, ImageOptions, Locker,
    MirrorState, OpenMode, Pool, ReadOp, TearingJournal,
};

use crate::cli::error::{Failure, Kind, Result};
use crate::cli::size::Size;
use crate::cluster::state::Lock;

/// The name of the exclusive lock on an image's header object.
const LOCK_NAME: &str = "rbd_lock";
/// The omap key of the image size in a header object (RBD format 2). The value is 8 bytes, little endian.
const SIZE_KEY: &str = "size";
/// The most objects that librbd allows in an image with an object map.
const OBJECT_MAP_OBJECTS_MAX: u64 = 256_000_000;
/// The largest object size of an image in bytes.
const OBJECT_BYTES_MAX: u64 = 32 << 20;

/// Opens the pool and namespace that `spec` names.
///
/// # Errors
/// ENOENT for a missing pool, with the command that creates it.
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

/// Opens the pool of an LU's image. Uses the pool id if the map has one, so that a renamed pool is still found.
///
/// # Errors
/// ENOENT for a missing pool.
pub(crate) async fn pool_of(cluster: &Cluster, lu: &Lu, spec: &ImageSpec) -> Result<Pool> {
    pool_by_id_or_name(cluster, lu.pool_id, spec).await
}

/// Opens the pool of an image by `id` if that is known, otherwise by name.
///
/// # Errors
/// ENOENT for a missing pool.
pub(crate) async fn pool_by_id_or_name(cluster: &Cluster, id: Option<u64>, spec: &ImageSpec) -> Result<Pool> {
    let Some(id) = id.and_then(|id| i64::try_from(id).ok()) else { return pool(cluster, spec).await };
    cluster.pool_by_id(id, Some(spec.namespace())).await.map_err(|error| match error.is_not_found() {
        true => Failure::not_found(format!("the pool of image {spec}, number {id}, is gone")),
        false => error.into(),
    })
}

/// Opens an image read-only by id, so that another image that has taken its name is never opened by mistake.
///
/// # Errors
/// ENOENT. The message says whether another image now has the name.
pub(crate) async fn open_read_only_by_id(pool: &Pool, spec: &ImageSpec, image_id: &str) -> Result<Image> {
    open_by_id(pool, spec, image_id, OpenMode::ReadOnly).await
}

/// Opens an image by id in the given `mode`.
///
/// # Errors
/// ENOENT if the image or one of its dependencies is missing; EPERM for an unsafe librbd option.
pub(crate) async fn open_by_id(
    pool: &Pool,
    spec: &ImageSpec,
    image_id: &str,
    mode: OpenMode,
) -> Result<Image> {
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
    match pool.image_id(spec.image()).await {
        Ok(Some(_)) => Failure::not_found(format!("another image has taken the name {spec}")),
        _ => no_such_image(spec),
    }
}

fn no_such_image(spec: &ImageSpec) -> Failure {
    Failure::not_found(format!("no such image {spec}")).with_kind(Kind::NoSuchImage)
}

/// Opens an image read-only by name, without a watch or the exclusive lock.
///
/// # Errors
/// ENOENT naming the image.
pub(crate) async fn open_read_only(pool: &Pool, spec: &ImageSpec) -> Result<Image> {
    Image::open(pool, spec.image(), OpenMode::ReadOnly).await.map_err(|error| match error.is_not_found() {
        true => no_such_image(spec),
        false => error.into(),
    })
}

/// Like [`open_read_only`], for an image that is to become an LU. Checks it first, because even this open can hang.
///
/// # Errors
/// ENOENT; EBUSY for a [`Hazard`](lusd_ceph::Hazard).
pub(crate) async fn open_candidate(pool: &Pool, spec: &ImageSpec) -> Result<Image> {
    if let Some(id) = pool.image_id(spec.image()).await?
        && let Ok(chain) = pool.image_chain(&id, &[]).await
    {
        check_hazard(spec, &chain)?;
    }
    open_read_only(pool, spec).await
}

fn check_hazard(spec: &ImageSpec, chain: &Chain) -> Result<()> {
    let Some(hazard) = &chain.hazard else { return Ok(()) };
    Err(Failure::new(Errno::EBUSY, lus_map_store::describe_hazard(spec, hazard)))
}

/// Creates an image with `options`. Its features default to the cluster's, plus exclusive-lock.
///
/// # Errors
/// EEXIST, with the command that adds the existing image.
pub(crate) async fn create(pool: &Pool, spec: &ImageSpec, size: Size, options: CreateOptions) -> Result<()> {
    lus_map::check_new_name("image name", spec.image())?;
    // A pool can override the cluster's defaults, so this only explains a refusal.
    let too_large = check_new_size(pool.cluster(), spec, size, &options).err();
    let (data_pool, given) = (options.data_pool.clone(), options.features);
    // `None` selects `rbd_default_features`, which includes exclusive-lock unless it was configured otherwise.
    let create = |features| pool.create_image(spec.image(), size.0, CreateOptions { features, ..options });
    let configured = default_features(pool.cluster());
    let features = given.or(configured.filter(|features| !features.contains(Features::EXCLUSIVE_LOCK)));
    create(features.map(|features| features | Features::EXCLUSIVE_LOCK)).await.map_err(|error| {
        if let Some(failure) = too_large.filter(|_| error.errno() == Errno::EINVAL) {
            return failure;
        }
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
                    "{error}; if '{data_pool}' is erasure coded, it must allow overwrites: {}",
                    command!("ceph osd pool set {} allow_ec_overwrites true", data_pool)
                ))
            }
            _ => error.into(),
        }
    })
}

/// Returns a warning if the name of a new image contains a placeholder of Jinja, ERB, a shell or the like.
pub(crate) fn template_warning(spec: &ImageSpec) -> Option<String> {
    let name = spec.image();
    let is_enclosed =
        |(open, close)| name.split_once(open).is_some_and(|(_, rest): (_, &str)| rest.contains(close));
    let has_variable =
        name.split('$').skip(1).any(|rest| rest.starts_with(|c: char| c.is_alphabetic() || c == '('));
    (has_variable || [('{', '}'), ('<', '>'), ('%', '%')].into_iter().any(is_enclosed))
        .then(|| format!("the name of the new image '{spec}' looks like a template that was not filled in"))
}

/// Like [`check_size`], for an image that is to be created with `options` and the cluster's defaults.
fn check_new_size(cluster: &Cluster, spec: &ImageSpec, size: Size, options: &CreateOptions) -> Result<()> {
    let default_size = || 1_u64.checked_shl(cluster.conf_get("rbd_default_order").ok()?.parse().ok()?);
    let layout =
        options.features.or_else(|| default_features(cluster)).zip(options.object_size.or_else(default_size));
    layout.map_or(Ok(()), |(features, object_size)| check_size(spec, size, features, object_size))
}

/// Checks that the object map of an image can cover `size`. librbd's own refusal gives no reason.
///
/// # Errors
/// EINVAL, with the object size that would suffice.
pub(crate) fn check_size(spec: &ImageSpec, size: Size, features: Features, object_size: u64) -> Result<()> {
    let limit = object_size.saturating_mul(OBJECT_MAP_OBJECTS_MAX);
    if size.0 <= limit || !features.contains(Features::OBJECT_MAP) {
        return Ok(());
    }
    let remedy = match size.0.div_ceil(OBJECT_MAP_OBJECTS_MAX).next_power_of_two() {
        needed @ ..=OBJECT_BYTES_MAX => format!("that is created with --object-size {}", exact_size(needed)),
        _ => "without the feature object-map".to_owned(),
    };
    Err(Failure::invalid(format!(
        "image {spec} cannot have {size}: with objects of {}, its object map covers at most {}; use an image {remedy}",
        Size(object_size),
        exact_size(limit)
    )))
}

/// Parses `rbd_default_features`. Returns `None` if it is neither a number nor a list of known feature names.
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

/// Checks that a LUS daemon could serve this image as an LU. Errors include the remedy.
///
/// # Errors
/// EINVAL for an image without exclusive-lock, EROFS for a non-primary mirror, EPERM for an unsafe option, ENOENT for a
/// missing pool or parent, EBUSY for a [`Hazard`](lusd_ceph::Hazard).
pub(crate) async fn check_servable(pool: &Pool, image: &Image, spec: &ImageSpec) -> Result<()> {
    let chain = chain(pool, spec, image.id()).await?;
    check_hazard(spec, &chain)?;
    check_options(pool, spec, Some(&chain.header)).await?;
    if !image.features().await?.contains(Features::EXCLUSIVE_LOCK) {
        return Err(Failure::invalid(format!(
            "image {spec} lacks the feature exclusive-lock; enable it with: {}",
            command!("rbd feature enable {} exclusive-lock", spec)
        )));
    }
    match image.mirror_state().await? {
        MirrorState::NonPrimary => Err(non_primary_error(spec)),
        _ => Ok(()),
    }
}

/// Checks that each block lies in one object. RADOS would otherwise write its parts separately, and a crash could tear it.
///
/// # Errors
/// EINVAL.
pub(crate) fn check_striping(image: &Image, spec: &ImageSpec, block_size: BlockSize) -> Result<()> {
    let (unit, block) = (image.layout().contiguous(), block_size.bytes());
    if unit.is_multiple_of(block.into()) {
        return Ok(());
    }
    Err(Failure::invalid(format!(
        "image {spec} has a stripe unit of {unit} bytes, so a crash could tear its blocks of {block} bytes; to copy it with \
         a larger one: {}",
        command!("rbd deep cp --stripe-unit 4K --stripe-count 1 {} NEW_IMAGE", spec)
    )))
}

/// Checks that the journal of a new disk cannot tear a sector. Existing disks only get a health warning.
///
/// # Errors
/// EPERM with the command that corrects the setting.
pub(crate) async fn check_journal(pool: &Pool, image: &Image, spec: &ImageSpec) -> Result<()> {
    let level = match image.tearing_journal(pool, lusd_scsi::MAX_TRANSFER_BYTES).await? {
        None => return Ok(()),
        Some(TearingJournal::Payload(level)) => Some(level),
        Some(TearingJournal::ObjectSize) => None,
    };
    Err(Failure::new(Errno::EPERM, advice::tearing_journal(spec, level)))
}

/// Returns the EROFS error for an image that is a non-primary mirror.
pub(crate) fn non_primary_error(spec: &ImageSpec) -> Failure {
    Failure::new(
        Errno::EROFS,
        format!(
            "image {spec} is the copy of a mirror that is primary elsewhere; if that site is lost, follow doc/site.md, \
             and otherwise demote it there and run: {}",
            command!("lus map promote {}", spec)
        ),
    )
}

/// Returns true if an image is a non-primary mirror.
///
/// # Errors
/// ENOENT for a missing image; any other error from opening it.
pub(crate) async fn is_non_primary(pool: &Pool, image_id: &str) -> Result<bool> {
    let image = Image::open_by_id(pool, image_id, OpenMode::ReadOnly).await?;
    let state = image.mirror_state().await;
    image.close().await?;
    Ok(state? == MirrorState::NonPrimary)
}

/// Reads an image's size in bytes from its header, which is far cheaper than opening the image.
///
/// # Errors
/// ENOENT for a missing image; EIO for a malformed header; any other read error.
pub(crate) async fn size(pool: &Pool, image_id: &str) -> Result<u64> {
    let header = Image::header_object_of(image_id);
    let reply = pool.read(&header, ReadOp::new().omap_vals_by_keys([SIZE_KEY])).await?;
    let bytes = reply.omap.get(SIZE_KEY).and_then(|raw| raw.as_ref().try_into().ok());
    bytes.map(u64::from_le_bytes).ok_or_else(|| Failure::new(Errno::EIO, format!("{header}: malformed size")))
}

/// Lists the holders of an image's exclusive lock. Uses the map and the LU's ownership record to identify the daemon
/// behind each one.
///
/// # Errors
/// ENOENT for a missing image; any other RADOS error.
pub(crate) async fn locks(
    pool: &Pool,
    image_id: &str,
    map: &LusMap,
    record: Option<&LuRecord>,
) -> Result<Vec<Lock>> {
    let lockers = lockers(pool, image_id).await?;
    Ok(lockers.iter().map(|locker| Lock::of(locker, map, record)).collect())
}

/// Lists the holders of an image's exclusive lock.
///
/// # Errors
/// ENOENT for a missing image; any other RADOS error.
pub(crate) async fn lockers(pool: &Pool, image_id: &str) -> Result<Vec<Locker>> {
    Ok(pool.list_lockers(&Image::header_object_of(image_id), LOCK_NAME).await?)
}

/// Reads an image's header and those of the images that it depends on.
///
/// # Errors
/// ENOENT if the image, or a pool or parent that it needs, is gone.
pub(crate) async fn chain(pool: &Pool, spec: &ImageSpec, image_id: &str) -> Result<Chain> {
    match pool.image_chain(image_id, &[]).await {
        Ok(Chain { missing: Some(missing), .. }) => {
            Err(Failure::not_found(format!("image {spec} is unusable: {missing}")))
        }
        Err(error) if error.is_not_found() => Err(missing(pool, spec).await),
        chain => Ok(chain?),
    }
}

/// Opens the pool that holds an image's data objects: its separate data pool if `header` names one, otherwise `pool`.
///
/// # Errors
/// ENOENT.
pub(crate) async fn data_pool(pool: &Pool, header: &ImageHeader) -> Result<Pool> {
    let Some(id) = header.data_pool_id else { return Ok(pool.clone()) };
    Ok(pool.cluster().pool_by_id(id, Some(pool.namespace())).await?)
}

/// Opens the pool that the user gave as `--data-pool`.
///
/// # Errors
/// ENOENT.
pub(crate) async fn named_data_pool(cluster: &Cluster, pool: &str, namespace: &str) -> Result<Pool> {
    cluster.pool(pool, Some(namespace)).await.map_err(|error| match error.is_not_found() {
        true => Failure::not_found(format!("unrecognized pool '{pool}'")),
        false => error.into(),
    })
}

/// Fails if a librbd option for image `spec` has an unsafe value, with which the daemons would refuse to open it.
/// `header` supplies the image's own or inherited option overrides.
///
/// # Errors
/// EPERM with the command that corrects the option.
pub(crate) async fn check_options(pool: &Pool, spec: &ImageSpec, header: Option<&ImageHeader>) -> Result<()> {
    let options = header.into_iter().fold(pool.image_options().await?, ImageOptions::with_overrides);
    options.check().map_err(|error| unsafe_option(spec, error))
}

/// Like [`check_options`], for a new image `spec` that will inherit the overrides of another image.
///
/// # Errors
/// As [`check_options`].
pub(crate) async fn check_inherited_options(
    pool: &Pool,
    spec: &ImageSpec,
    (from, header): (&ImageSpec, &ImageHeader),
) -> Result<()> {
    pool.image_options().await?.with_overrides(header).check().map_err(|error| {
        let is_inherited = matches!(error, Error::UnsafeOption { level: "image", .. });
        unsafe_option(if is_inherited { from } else { spec }, error)
    })
}

/// Converts a librbd error. If it is about an unsafe option, adds the command that corrects the option.
fn unsafe_option(spec: &ImageSpec, error: Error) -> Failure {
    match &error {
        Error::UnsafeOption { option, found, wanted, level } => {
            Failure::new(error.errno(), advice::unsafe_option(spec, option, found, wanted, level))
        }
        _ => error.into(),
    }
}

/// Returns true if an image begins with a LUKS header. librbd uses a different magic number for the header of a
/// formatted clone.
///
/// # Errors
/// Read errors.
pub(crate) async fn is_encrypted(image: &Image) -> Result<bool> {
    Ok(image.size() >= 6 && matches!(&image.read_at(0, 6).await?[..], b"LUKS\xba\xbe" | b"RBDL\xba\xbe"))
}

/// Returns the EBUSY error for an image that is being migrated.
pub(crate) fn migrating(spec: &ImageSpec) -> Failure {
    let why = format!(
        "image {spec} is being migrated, and some of its data is in another image; to finish the migration, see: {}",
        command!("rbd status {}", spec)
    );
    Failure::new(Errno::EBUSY, why)
}
