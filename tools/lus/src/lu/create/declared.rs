//! The work on images that `lus apply` does for the disks of a spec. It uses the checks and the operations of the
//! `lus lu` commands.

use std::collections::HashMap;
use std::time::Duration;

use lus_map::caps::{PoolAccess, PoolNamespace};
use lus_map::change::lu::AddLu;
use lus_map::operation::{Operation, check};
use lus_map::{Backend, DaemonId, ImageSpec, Lu, LuName, LusMap, Refusal};
use lus_spec::model::{Disk, State};
use lus_spec::plan::{Disks, NewDisk};
use lus_spec::{ImageFacts, Spellings, exact_size};
use lusd_ceph::{Errno, Image, ImageLocation, Pool, ReadOp};

use super::provenance::{self, Provenance};
use super::{is_empty_image, layout, validate_image, wait_for_release};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::options::Really;
use crate::cli::output::{Reply, print_stderr};
use crate::cli::size::Size;
use crate::cluster::session::Session;
use crate::cluster::{caps, image};
use crate::lu::Intent;
use crate::lu::former::Former;
use crate::lu::observe::observe;
use crate::lu::{Identity, LuCommand, free_space, place};

/// Timeout for reading an image's header, after which its pool counts as unresponsive.
const HEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a name without an image must persist before it counts as left over from an interrupted creation.
const LEFTOVER_WAIT: Duration = Duration::from_secs(3);

/// The work needed for the image of a disk that is not in the map.
pub(crate) struct Inspected {
    /// The disk to add, or `None` to skip it. If the image is yet to be created, its id is a placeholder.
    pub(crate) new: Option<NewDisk>,
    /// The image, or `None` if it is yet to be created or the disk has none.
    pub(crate) image: Option<ImageFacts>,
    /// Whether the image is yet to be created.
    pub(crate) is_missing: bool,
    /// Whether the entry could describe a new disk or is from another cluster, but its image has data.
    pub(crate) has_old_data: bool,
    /// Messages for the user.
    pub(crate) notes: Vec<String>,
}

/// Inspects and creates images. Opens each pool once.
pub(crate) struct Images<'a> {
    session: &'a Session,
    names: caps::PoolNames,
    pools: HashMap<(Option<u64>, String, String), Pool>,
    /// The pools and namespaces that the daemons' caps are known to cover.
    permitted: Vec<(PoolNamespace, PoolAccess)>,
    /// Read on first use.
    provenance: Option<Provenance<'a>>,
    /// The names of the images that the spec does not list, by pool and namespace.
    unlisted: HashMap<(i64, String), Spellings>,
    /// The pool of each image that is yet to be created.
    to_create: Vec<Pool>,
}

impl<'a> Images<'a> {
    pub(crate) async fn new(session: &'a Session) -> Result<Self> {
        let names = caps::PoolNames::read(session).await?;
        Ok(Self {
            session,
            names,
            pools: HashMap::new(),
            permitted: Vec::new(),
            provenance: None,
            unlisted: HashMap::new(),
            to_create: Vec::new(),
        })
    }

    async fn provenance(&mut self, map: &LusMap) -> Result<&mut Provenance<'a>> {
        let read = match self.provenance.take() {
            Some(read) => read,
            None => Provenance::read(self.session, map).await?,
        };
        Ok(self.provenance.insert(read))
    }

    async fn pool(&mut self, id: Option<u64>, spec: &ImageSpec) -> Result<Pool> {
        let key = (id, spec.pool().to_owned(), spec.namespace().to_owned());
        if !self.pools.contains_key(&key) {
            self.pools.insert(key.clone(), image::pool_by_id_or_name(&self.session.cluster, id, spec).await?);
        }
        Ok(self.pools[&key].clone())
    }

    /// Describes an LU's image. `None` for an LU without an image or in the trash.
    pub(crate) async fn facts(&mut self, lu: &Lu) -> Result<Option<ImageFacts>> {
        let (Backend::Rbd { image: spec, image_id }, None) = (&lu.backend, lu.trashed) else {
            return Ok(None);
        };
        let pool = self.pool(lu.pool_id, spec).await?;
        match tokio::time::timeout(HEADER_TIMEOUT, self.read_facts(&pool, image_id)).await {
            Ok(Err(failure)) if failure.errno == Errno::ENOENT => {
                Err(Failure::not_found(format!("the image of {spec} is gone")))
            }
            Ok(facts) => facts.map(Some),
            Err(_) => Err(unresponsive(spec)),
        }
    }

    async fn read_facts(&self, pool: &Pool, image_id: &str) -> Result<ImageFacts> {
        let header = pool.image_header(image_id, &[]).await?;
        // The name of a deleted pool is unknown. Omitting it would put a copy's data into the image's own pool.
        let name = |id| self.names.name(id).map_or_else(|| format!("deleted-pool-{id}"), str::to_owned);
        Ok(ImageFacts { size: header.size, layout: layout::describe(&header, header.data_pool_id.map(name)) })
    }

    /// Says why the name of the missing image `spec` is probably a mistake, if it is.
    pub(crate) async fn doubt_name(
        &mut self,
        map: &LusMap,
        disks: &Disks<'_>,
        spec: &ImageSpec,
    ) -> Result<Option<String>> {
        if let Some(place) = self.provenance(map).await?.renamed(&LuName::Rbd(spec.clone())).await? {
            return Ok(Some(format!("the removed disk of that name has its data in {place}")));
        }
        let pool = self.pool(None, spec).await?;
        let key = (pool.id(), spec.namespace().to_owned());
        let sibling = |name: &str| ImageSpec::new(spec.pool(), spec.namespace(), name).ok().map(LuName::Rbd);
        if !self.unlisted.contains_key(&key) {
            let names = pool.list_images().await?.into_iter().map(|image| image.name);
            let names = names.filter(|name| sibling(name).is_some_and(|name| !disks.lists(&name)));
            self.unlisted.insert(key.clone(), Spellings::new(names));
        }
        Ok(self.unlisted[&key]
            .similar(spec.image())
            .and_then(sibling)
            .map(|name| format!("did you mean {name}?")))
    }

    /// Checks that the pools have room for all missing images that were inspected.
    pub(crate) async fn check_room(&self) -> Result<()> {
        free_space::require_new_images(self.session, "the spec", &self.to_create).await
    }

    /// Checks that a disk which is not in `map` can be added, without changing anything.
    pub(crate) async fn inspect(&mut self, map: &LusMap, disk: &Disk) -> Result<Inspected> {
        let identity = Identity {
            block_size: disk.block_size,
            physical_block_size: disk.physical_block_size,
            wwn: disk.wwn.clone(),
            designators: disk.designators.clone(),
            uuid: disk.uuid,
            serial: disk.serial.clone(),
            vendor: disk.vendor.clone(),
            product: disk.product.clone(),
            id: disk.id,
            ..Identity::default()
        };
        let size = || disk.size.ok_or_else(|| Failure::invalid(format!("{} needs a size", disk.name)));
        let backend = match &disk.name {
            LuName::Rbd(spec) => return self.inspect_image(map, disk, spec, identity).await,
            LuName::Ram(name) => Backend::Ram { name: name.clone(), size_bytes: size()? },
            LuName::Null(name) => Backend::Null { name: name.clone(), size_bytes: size()? },
        };
        if has_identity(disk) {
            self.provenance(map).await?.check_volatile(disk)?;
        }
        let new = Some(NewDisk { request: identity.add_request(backend), details: exact_size(size()?) });
        Ok(Inspected { new, image: None, is_missing: false, has_old_data: false, notes: Vec::new() })
    }

    async fn inspect_image(
        &mut self,
        map: &LusMap,
        disk: &Disk,
        spec: &ImageSpec,
        given: Identity,
    ) -> Result<Inspected> {
        let pool = self.pool(None, spec).await?;
        let new = |identity: &Identity, image_id: &str, details: String| {
            let backend = Backend::Rbd { image: spec.clone(), image_id: image_id.to_owned() };
            let request = AddLu { pool_id: u64::try_from(pool.id()).ok(), ..identity.add_request(backend) };
            Some(NewDisk { request, details })
        };
        let mut found =
            Inspected { new: None, image: None, is_missing: false, has_old_data: false, notes: Vec::new() };
        if let State::Trashed { image_id } = &disk.state {
            match pool.find_images(std::slice::from_ref(image_id)).await?.pop() {
                Some(ImageLocation::Trash { name, .. }) if name == spec.image() => {
                    found.new = new(&given, image_id, "in the trash".to_owned());
                }
                _ => found
                    .notes
                    .push(format!("{spec} is skipped, because its image is no longer in the trash")),
            }
            return Ok(found);
        }
        let (image_id, size) = match image::open_candidate(&pool, spec).await {
            Ok(image) => {
                let seen = (image.id().to_owned(), image.size());
                image.close().await?;
                seen
            }
            Err(failure) if failure.kind == Kind::NoSuchImage => {
                if has_identity(disk) {
                    self.provenance(map).await?.check_image(disk, (&pool, spec), None).await?;
                }
                let no_size =
                    || Failure::not_found(format!("no such image {spec}; give the disk a size to create it"));
                let size = disk.size.ok_or_else(no_size)?;
                Size(size).in_blocks(given.block_size()).map_err(Failure::invalid)?;
                lus_map::check_new_name("image name", spec.image())?;
                self.check_creation(map, &pool, disk, spec).await?;
                found
                    .notes
                    .extend(image::template_warning(spec).map(|it| format!("line {}: {it}", disk.line)));
                let known = disk.id.is_some() || disk.wwn.is_some();
                found.notes.extend(
                    known.then(|| format!("{spec} gets a new, empty image under the identity in the file")),
                );
                if disk.wwn.is_none() && disk.id.is_some_and(|id| id.default_wwn().is_none()) {
                    found
                        .notes
                        .push(format!("{spec} gets a short WWN from its id; for a new disk, omit the id"));
                }
                found.new = new(
                    &given,
                    &format!("line{}-{}", disk.line, uuid::Uuid::new_v4()),
                    format!("new image of {}", exact_size(size)),
                );
                return Ok(Inspected { is_missing: true, ..found });
            }
            Err(failure) => return Err(failure),
        };
        if has_identity(disk) {
            self.provenance(map).await?.check_image(disk, (&pool, spec), Some(&image_id)).await?;
        }
        let former = Former::read(&pool, &image_id).await?;
        // The id alone also names a saved identity.
        let saved_wwn = former.iter().flat_map(Former::identities).find(|(id, _)| Some(*id) == disk.id);
        let wwn = given.wwn.clone().or_else(|| saved_wwn?.1.parse().ok());
        let (restored, notes) =
            Identity { wwn, ..given.clone() }.with_former(former.as_ref(), &disk.name, &image_id);
        // An entry with an id has its own settings, and must not get an identity that the image had at another time.
        let identity = match disk.id {
            Some(id) if restored.id == Some(id) => Identity { settings: given.settings, ..restored },
            Some(_) => Identity { block_size: restored.block_size, ..given },
            None => {
                found.notes = notes.iter().map(|note| format!("{spec}: {note}")).collect();
                restored
            }
        };
        let fit = validate_image(self.session, &self.names, &pool, spec, identity.block_size()).await?;
        self.require_caps(map, fit.places).await?;
        if let Some(id) = &identity.id
            && self.session.record(id).await?.is_some()
        {
            wait_for_release(self.session, id, spec).await?;
        }
        let is_named = disk.image.as_ref().is_some_and(|it| it.id == image_id);
        found.has_old_data = (is_foreign(self.session, disk) || (disk.size.is_some() && !is_named))
            && !provenance::has_had_identity(disk, &pool, &image_id).await?
            && !is_empty_image(&pool, spec, &image_id).await?;
        found.new = new(&identity, &image_id, format!("existing image of {}", exact_size(size)));
        Ok(Inspected { image: Some(self.read_facts(&pool, &image_id).await?), ..found })
    }

    async fn check_creation(
        &mut self,
        map: &LusMap,
        pool: &Pool,
        disk: &Disk,
        spec: &ImageSpec,
    ) -> Result<()> {
        let mut places = vec![(PoolNamespace::new(spec.pool(), spec.namespace()), PoolAccess::Images)];
        self.to_create.push(pool.clone());
        if let Some(data_pool) = &layout::options(&disk.layout)?.data_pool {
            image::named_data_pool(&self.session.cluster, data_pool, spec.namespace()).await?;
            places.push((PoolNamespace::new(data_pool, spec.namespace()), PoolAccess::Images));
        }
        // librbd creates a namespace's directory object together with the namespace.
        if !spec.namespace().is_empty() && !exists(pool, "rbd_directory").await? {
            let namespace = format!("{}/{}", spec.pool(), spec.namespace());
            let create = lus_map::command!("rbd namespace create {}", namespace);
            return Err(Failure::not_found(format!("no namespace {namespace}; create it with: {create}")));
        }
        self.require_caps(map, places).await?;
        image::check_options(pool, spec, None).await
    }

    async fn require_caps(
        &mut self,
        map: &LusMap,
        mut places: Vec<(PoolNamespace, PoolAccess)>,
    ) -> Result<()> {
        places.retain(|place| !self.permitted.contains(place));
        if !places.is_empty() {
            caps::require(self.session, map, &places).await?;
            self.permitted.extend(places);
        }
        Ok(())
    }

    /// Creates the image of `disk`, and stores its id in `request`.
    pub(crate) async fn create(&mut self, disk: &Disk, request: &mut AddLu) -> Result<()> {
        let (LuName::Rbd(spec), Some(size)) = (&disk.name, disk.size) else { return Ok(()) };
        let pool = self.pool(None, spec).await?;
        remove_leftover(&pool, spec).await?;
        image::create(&pool, spec, Size(size), layout::options(&disk.layout)?).await?;
        request.backend =
            validate_image(self.session, &self.names, &pool, spec, request.block_size).await?.backend;
        Ok(())
    }
}

/// Whether the entry is from another cluster's export.
pub(crate) fn is_foreign(session: &Session, disk: &Disk) -> bool {
    disk.image
        .as_ref()
        .and_then(|it| it.cluster.as_deref())
        .is_some_and(|fsid| fsid != session.cluster.fsid())
}

fn has_identity(disk: &Disk) -> bool {
    disk.id.is_some() || disk.wwn.is_some() || disk.serial.is_some() || disk.uuid.is_some()
}

async fn exists(pool: &Pool, object: &str) -> Result<bool> {
    match pool.read(object, ReadOp::new().omap_vals_by_keys(["size"])).await {
        Err(error) if error.is_not_found() => Ok(false),
        read => Ok(read.map(|_| true)?),
    }
}

/// Frees a name that an interrupted creation has registered without writing the image's header. Without this, an apply
/// that was killed while creating images could not be repeated.
async fn remove_leftover(pool: &Pool, spec: &ImageSpec) -> Result<()> {
    let Some(id) = pool.image_id(spec.image()).await? else { return Ok(()) };
    tokio::time::sleep(LEFTOVER_WAIT).await;
    // The object map is written after the header. If it exists, this is a damaged image that may hold data.
    if exists(pool, &Image::header_object_of(&id)).await?
        || exists(pool, &format!("rbd_object_map.{id}")).await?
    {
        return Ok(());
    }
    print_stderr(format_args!("freeing the name {spec}: the creation of image {id} was interrupted"));
    Ok(pool.remove_image(spec.image(), |_, _| {}).await?)
}

/// The failure of a lookup in the pool of `spec` that has timed out.
pub(crate) fn unresponsive(spec: &ImageSpec) -> Failure {
    Failure::new(Errno::ETIMEDOUT, format!("pool '{}' does not answer", spec.pool()))
}

/// Refuses an entry without an ID that uses a former name of `lu`, if another image has that name now.
///
/// # Errors
/// EEXIST; ETIMEDOUT if the pool of that name does not answer.
pub(crate) async fn check_former_name(session: &Session, disk: &Disk, lu: &Lu) -> Result<()> {
    let LuName::Rbd(spec) = &disk.name else { return Ok(()) };
    if disk.id.is_some() || disk.name == lu.name() {
        return Ok(());
    }
    let is_taken = crate::lu::names::is_another_image(session, &disk.name, lu, Intent::Grant).await?;
    if !is_taken.ok_or_else(|| unresponsive(spec))? {
        return Ok(());
    }
    let (now, add) = (lu.name(), lus_map::command!("lus lu add {}", spec));
    let why = format!(
        "{spec} is both an image and a former name of {now}; write {now}, or for that image first run: {add}"
    );
    Err(Failure::new(Errno::EEXIST, why))
}

/// Refuses to prune a disk group that has snapshots, as `lus lu group rm` does.
pub(crate) async fn check_no_snapshots(session: &Session, group: &lus_map::GroupName) -> Result<()> {
    if session.store().snapshots().complete(&lus_map::SnapshotScope::Group(group.clone())).await?.is_empty() {
        return Ok(());
    }
    let remove = lus_map::command!("lus lu group rm {} --yes-i-really-mean-it", group);
    let why =
        format!("disk group {group} has snapshots; to remove it and keep them on the single disks: {remove}");
    Err(Failure::new(Errno::EBUSY, why))
}

/// Checks `operation` against the state table. Short operations are ignored, because the real run waits for them, or
/// clears them if their command has died.
pub(crate) async fn check_operation(
    session: &Session,
    map: &LusMap,
    lu: &Lu,
    operation: Operation,
) -> Result<()> {
    let mut lu = lu.clone();
    lu.operations.retain(|running| running.kind().is_none_or(Operation::is_long));
    Ok(check(map, &lu, operation, &observe(session, map, &lu, operation).await?)
        .map_err(Refusal::Conflict)?)
}

/// Fails if pinning a `ram:` disk to `to` would destroy its data.
pub(crate) fn check_pin(map: &LusMap, name: &LuName, to: &DaemonId) -> Result<()> {
    place::confirm_data_loss(map, name, to, false)
}

/// Runs `lus lu resize`, which refuses to shrink.
pub(crate) async fn grow(session: &Session, lu: LuName, bytes: u64) -> Result<Reply> {
    LuCommand::Resize { lu, size: Size(bytes).into(), really: Really { yes: false } }.run(session).await
}

/// Runs `lus lu rm --keep-image`, which refuses a mapped LU.
pub(crate) async fn detach(session: &Session, lu: LuName) -> Result<Reply> {
    LuCommand::Rm { lu, keep_image: true, really: Really { yes: false } }.run(session).await
}
