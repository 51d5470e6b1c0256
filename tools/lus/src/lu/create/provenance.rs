//! Keeps `lus apply` and `lus import` from giving the identity of a removed disk to other content.
//!
//! No single source knows every removed disk, so all of these are consulted:
//!
//! | source | tells | is missing |
//! |---|---|---|
//! | the map's history | the last image of an identity | after 500 epochs, and after a restore |
//! | `image_id` in the file | the image at the time of the export | in files by hand or from 0.3 |
//! | image metadata | the identities of that image or of its original | if the disk was lost with the map |
//! | the LU's record | that a daemon has served the id | soon after the LU's removal, unless a restore dropped the LU |
//! | quarantined LUNs | that a host still has the disk | after the host's logout, and for a reused LUN |

use std::collections::{BTreeSet, HashMap, HashSet};

use lus_map::{Backend, Epoch, INCREMENTS_KEPT, ImageSpec, Lu, LuId, LuName, LunQuarantine, LusMap};
use lus_spec::model::Disk;
use lusd_ceph::{Errno, ImageLocation, Pool, TrashSource};

use crate::access::lun::quarantine_logins;
use crate::cli::error::{Failure, Result};
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::lu::former::{self, Former, default_wwn_of, wwn_of};
use crate::lu::release::LU_ID_KEY;

/// The number of increments that are in memory at once. Each can have 8 MiB.
const HISTORY_PAGE: u64 = 16;

/// A value by which a removed disk is looked up.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Key {
    /// An LU's id, or its namespace UUID, which defaults to the id.
    Id(LuId),
    Wwn(String),
    Serial(String),
    FormerName(LuName),
}

/// How an image came by the metadata that names an identity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tag {
    /// Possibly from the image that it was copied, cloned or migrated from.
    Inherited,
    /// A disk with that identity was removed from this very image.
    Own,
}

/// The image with the strongest tag for each identity.
type TaggedImages = HashMap<Key, (Tag, String)>;

/// The traces that removed disks have left in the cluster.
pub(crate) struct Provenance<'a> {
    session: &'a Session,
    /// The LUs that the map's history has removed, oldest first.
    removed: Vec<Lu>,
    /// The newest entry of `removed` for each key.
    index: HashMap<Key, usize>,
    /// The ids and default WWNs of unmapped disks that a host may still have.
    cached: HashSet<Key>,
    /// The images of the map's LUs, which are not searched for tags.
    in_map: HashSet<LuName>,
    /// The search results by pool and namespace.
    tagged: HashMap<(i64, String), TaggedImages>,
}

impl<'a> Provenance<'a> {
    pub(crate) async fn read(session: &'a Session, map: &LusMap) -> Result<Self> {
        let mut removed = Vec::new();
        let last = if session.map_if_any().await?.is_some() { map.epoch().0 } else { 0 };
        let mut after = last.saturating_sub(INCREMENTS_KEPT);
        while after < last {
            let to = last.min(after + HISTORY_PAGE);
            for increment in session.increments(Epoch(after), Epoch(to)).await? {
                removed.extend(increment.removed_lus());
            }
            after = to;
        }
        let mut index = HashMap::new();
        for (position, lu) in removed.iter().enumerate() {
            let keys =
                [Key::Id(lu.id), Key::Wwn(wwn_of(&lu.id, lu.wwn.as_ref())), Key::Serial(lu.serial.clone())];
            let names = lu.former_names.iter().cloned().map(Key::FormerName);
            index.extend(
                keys.into_iter()
                    .chain(lu.uuid.map(LuId).map(Key::Id))
                    .chain(names)
                    .map(|key| (key, position)),
            );
        }
        let mut cached = HashSet::new();
        let of_removed = map.all_quarantined_luns().filter(|it| map.lu(&it.lu).is_none());
        for target in of_removed.map(|it| &it.target).collect::<BTreeSet<_>>() {
            // This waits for the daemons' reports, but returns none if the quarantine ends meanwhile.
            quarantine_logins(session, target).await?;
            let logins = session.logins(std::slice::from_ref(target)).await?;
            for mapping in map.quarantined_luns(target) {
                if map.quarantine_status(mapping, &logins) != LunQuarantine::Free {
                    cached.extend([Key::Id(mapping.lu), Key::Wwn(default_wwn_of(&mapping.lu))]);
                }
            }
        }
        let in_map = map.lus().filter(|lu| lu.trashed.is_none()).map(Lu::name).collect();
        Ok(Self { session, removed, index, cached, in_map, tagged: HashMap::new() })
    }

    /// The last LU with the identity of `disk`, and whether a host still has that identity. A serial number alone counts
    /// only in that case, because people reuse serial numbers as labels.
    fn last_holder(&self, disk: &Disk) -> (Option<&Lu>, bool) {
        let (keys, is_cached) = (keys_of(disk), |lu: &Lu| self.cached.contains(&Key::Id(lu.id)));
        let by_serial = disk.serial.clone().and_then(|serial| self.index.get(&Key::Serial(serial)));
        let by_serial = by_serial.map(|at| &self.removed[*at]).filter(|lu| is_cached(lu));
        let last = keys
            .iter()
            .filter_map(|key| self.index.get(key))
            .max()
            .map(|at| &self.removed[*at])
            .or(by_serial);
        (last, last.is_some_and(is_cached) || keys.iter().any(|key| self.cached.contains(key)))
    }

    /// Checks a `ram:` or `null:` disk, which starts empty.
    pub(super) fn check_volatile(&self, disk: &Disk) -> Result<()> {
        let (last, is_cached) = self.last_holder(disk);
        let former_name = last.map_or_else(|| disk.name.clone(), Lu::name);
        if !is_cached || matches!(former_name, LuName::Null(_)) {
            return Ok(());
        }
        Err(refusal(disk, None, "a host that is logged in still has; log the host out first"))
    }

    /// Checks that the identity of `disk` may go to the image `found`, or to a new image if that is `None`.
    ///
    /// # Errors
    /// EEXIST if the identity belongs to other content.
    pub(super) async fn check_image(
        &mut self,
        disk: &Disk,
        (pool, spec): (&Pool, &ImageSpec),
        found: Option<&str>,
    ) -> Result<()> {
        let cluster = self.session.cluster.fsid();
        let in_file = disk.image.as_ref().filter(|it| it.cluster.as_ref().is_none_or(|fsid| fsid == cluster));
        // An id without a cluster is the administrator's word that this image has the disk's data.
        if in_file.is_some_and(|it| it.cluster.is_none() && Some(&*it.id) == found) {
            return Ok(());
        }
        let elsewhere = |place: String| Err(refusal(disk, found, &format!("has its data in {place}")));
        let (last, is_cached) = self.last_holder(disk);
        if let Some(lu) = last {
            if matches!(&lu.backend, Backend::Rbd { image_id, .. } if Some(image_id.as_str()) == found) {
                return Ok(());
            }
            if let Some(place) = self.locate_lu(lu).await? {
                return elsewhere(place);
            }
        }
        let (keys, was_removed) = (keys_of(disk), last.is_some());
        let tags = match found {
            Some(image_id) => tags(pool, image_id).await?,
            None => Vec::new(),
        };
        let tag = tags.into_iter().filter(|(key, _)| keys.contains(key)).map(|(_, tag)| tag).max();
        let is_original = tag == Some(Tag::Own) || in_file.is_some_and(|it| Some(&*it.id) == found);
        // If the history names a later image, this one is out of date.
        if is_original && !was_removed {
            return Ok(());
        }
        if let Some(original) = in_file.filter(|_| !is_original)
            && let Some(place) = locate(pool, &original.id).await?
        {
            return elsewhere(place);
        }
        if let Some((_, name)) =
            self.search(pool, &keys).await?.filter(|(it, name)| Some(*it) > tag && name != spec.image())
        {
            return elsewhere(use_name(pool, &name));
        }
        if is_cached {
            return Err(refusal(disk, found, "a host that is logged in still has"));
        }
        let was_served = match disk.id {
            Some(id) => was_removed || self.session.record(&id).await?.is_some(),
            None => false,
        };
        match tag != Some(Tag::Inherited) && (was_served || in_file.is_some()) {
            true => Err(refusal(disk, found, "this cluster has had, and whose image was not found")),
            false => Ok(()),
        }
    }

    /// Says why `wwn` must not go to the image `found` of `pool`, if a removed disk had it with other content. See also
    /// [`had_other_image`](Self::had_other_image), for content that was deleted.
    pub(crate) async fn wwn_conflict(
        &mut self,
        wwn: &str,
        pool: &Pool,
        found: &str,
    ) -> Result<Option<String>> {
        let key = Key::Wwn(wwn.to_owned());
        let elsewhere =
            |place: String| format!("its WWN belongs to a removed disk that has its data in {place}");
        if let Some(lu) = self.index.get(&key).map(|at| &self.removed[*at]) {
            if matches!(&lu.backend, Backend::Rbd { image_id, .. } if image_id.as_str() == found) {
                return Ok(None);
            }
            if let Some(place) = self.locate_lu(lu).await? {
                return Ok(Some(elsewhere(place)));
            }
            let why =
                "its WWN belongs to a deleted disk that a logged-in host still has; log the host out first";
            return Ok(self.cached.contains(&Key::Id(lu.id)).then(|| why.to_owned()));
        }
        match self.search(pool, std::slice::from_ref(&key)).await? {
            Some((Tag::Own, name)) => {
                let is_original = tags(pool, found).await?.contains(&(key, Tag::Own));
                Ok((!is_original).then(|| elsewhere(use_name(pool, &name))))
            }
            _ => Ok(None),
        }
    }

    /// Whether the last removed disk with `wwn` had another image than `found`.
    pub(crate) fn had_other_image(&self, wwn: &str, found: &str) -> bool {
        let last = self.index.get(&Key::Wwn(wwn.to_owned())).map(|at| &self.removed[*at]);
        last.is_some_and(|lu| !matches!(&lu.backend, Backend::Rbd { image_id, .. } if image_id == found))
    }

    /// Describes the image of the removed disk that once had `name`, if that image still exists.
    pub(super) async fn renamed(&self, name: &LuName) -> Result<Option<String>> {
        match self.index.get(&Key::FormerName(name.clone())).map(|at| &self.removed[*at]) {
            Some(lu) if !self.in_map.contains(&lu.name()) => self.locate_lu(lu).await,
            _ => Ok(None),
        }
    }

    async fn locate_lu(&self, lu: &Lu) -> Result<Option<String>> {
        let Backend::Rbd { image: spec, image_id } = &lu.backend else { return Ok(None) };
        match image::pool_of(&self.session.cluster, lu, spec).await {
            Err(failure) if failure.errno == Errno::ENOENT => Ok(None),
            pool => locate(&pool?, image_id).await,
        }
    }

    /// Finds an image of `pool` that is tagged with one of `keys`. Reads each pool once.
    async fn search(&mut self, pool: &Pool, keys: &[Key]) -> Result<Option<(Tag, String)>> {
        let place = (pool.id(), pool.namespace().to_owned());
        if !keys.is_empty() && !self.tagged.contains_key(&place) {
            let mut all = Vec::new();
            for image in pool.list_images().await? {
                let spec = ImageSpec::new(pool.name(), pool.namespace(), &image.name);
                if !spec.is_ok_and(|spec| self.in_map.contains(&LuName::Rbd(spec))) {
                    let tags = tags(pool, &image.id).await?;
                    all.extend(tags.into_iter().map(|(key, tag)| (key, (tag, image.name.clone()))));
                }
            }
            all.sort_by_key(|(_, (tag, _))| *tag);
            self.tagged.insert(place.clone(), all.into_iter().collect());
        }
        Ok(keys.iter().filter_map(|key| self.tagged[&place].get(key)).max().cloned())
    }
}

fn keys_of(disk: &Disk) -> Vec<Key> {
    let wwn = disk.wwn.as_ref().map(ToString::to_string).or(disk.id.as_ref().map(default_wwn_of));
    disk.id.into_iter().chain(disk.uuid.map(LuId)).map(Key::Id).chain(wwn.map(Key::Wwn)).collect()
}

/// Whether the image, or the one that it was copied from, has had the id, UUID or WWN of `disk`.
pub(super) async fn has_had_identity(disk: &Disk, pool: &Pool, image_id: &str) -> Result<bool> {
    let keys = keys_of(disk);
    Ok(!keys.is_empty() && tags(pool, image_id).await?.iter().any(|(key, _)| keys.contains(key)))
}

/// The identities that an image's metadata names.
async fn tags(pool: &Pool, image_id: &str) -> Result<Vec<(Key, Tag)>> {
    let metadata = match pool.image_header(image_id, &[former::KEY, LU_ID_KEY]).await {
        Err(error) if error.is_not_found() => return Ok(Vec::new()),
        header => header?.metadata,
    };
    let released = metadata.get(LU_ID_KEY).and_then(|id| id.parse().ok());
    let mut tags = Vec::from_iter(released.map(|id| (Key::Id(LuId(id)), Tag::Inherited)));
    if let Some(former) = metadata.get(former::KEY).and_then(|json| serde_json::from_str::<Former>(json).ok())
    {
        let tag = if former.is_of(image_id) { Tag::Own } else { Tag::Inherited };
        tags.extend(former.identities().flat_map(|(id, wwn)| [(Key::Id(id), tag), (Key::Wwn(wwn), tag)]));
    }
    Ok(tags)
}

/// Says where an image is, and how to use it. `None` if it is gone, or was only the source of a migration.
async fn locate(pool: &Pool, image_id: &str) -> Result<Option<String>> {
    Ok(match pool.find_images(&[image_id.to_owned()]).await?.pop() {
        Some(ImageLocation::Named(name)) => Some(use_name(pool, &name)),
        Some(ImageLocation::Trash { by: TrashSource::User | TrashSource::Other, .. }) => {
            let restore = lus_map::command!("rbd trash restore {}", path(pool, image_id));
            Some(format!("the RBD trash; to get it back: {restore}"))
        }
        _ => None,
    })
}

fn use_name(pool: &Pool, name: &str) -> String {
    format!("{}; to get it back, write that name in the file", path(pool, name))
}

fn path(pool: &Pool, last: &str) -> String {
    let parts = [pool.name(), pool.namespace(), last];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
}

fn refusal(disk: &Disk, found: Option<&str>, which: &str) -> Failure {
    let name = &disk.name;
    let (content, adopt) = match found {
        Some(id) => ("the image", format!("; if {name} does hold that disk's data, write 'image_id: {id}'")),
        None => ("a new, empty", String::new()),
    };
    let uuid = if disk.uuid.is_some() { "uuid, " } else { "" };
    let why = format!(
        "{content} {name} would get the identity of a removed disk that {which}\nfor a new disk, remove id, wwn, \
         {uuid}serial and image_id from the entry{adopt}"
    );
    Failure::new(Errno::EEXIST, why)
}
