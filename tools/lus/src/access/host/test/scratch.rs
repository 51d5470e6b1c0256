//! Creates and removes the scratch disk.
//!
//! The *claim*, a RADOS object for the target and host, names the disk before the disk exists, and gets its ID afterwards.
//! Only the disk that a claim names is ever removed. A running test watches its claim, so a claim without a watcher that
//! answers belongs to a killed test.

use std::time::Duration;

use clap::Parser;
use lus_map::change::group::{MapGroupLun, QuarantineContext};
use lus_map::change::lun::{MapLun, UnmapLun};
use lus_map::host_test::{IMAGE_DIGITS, IMAGE_PREFIX, is_scratch_name};
use lus_map::{Backend, GroupName, ImageSpec, Iqn, LuId, LuName, LusMap, change, command};
use lusd_ceph::{Errno, Pool, ReadOp, Watch, WatchEvent, WriteOp};
use tokio::task::JoinSet;

use super::{TestArgs, host_commands, script};
use crate::access::lun::quarantine_logins;
use crate::cli::error::{Failure, Result};
use crate::cli::output::print_stderr;
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::lu::{Identity, LuCommand, Shape, remove_unmapped, wwn_of};

/// The attributes of a claim.
const NAME_XATTR: &str = "lu";
const ID_XATTR: &str = "id";
const IMAGE_ID_XATTR: &str = "image_id";
const GROUP_XATTR: &str = "group";
/// The acknowledgement of a running test.
const RUNNING: &[u8] = b"running";
/// How long a running test has to acknowledge a notify.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// The OSD drops the watch of a test that is unresponsive for this long.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between attempts to restore a broken watch.
const WATCH_RETRY: Duration = Duration::from_secs(1);

/// The host under test.
#[derive(Debug, Clone)]
pub(super) struct Subject {
    pub(super) target: Iqn,
    pub(super) host: Iqn,
}

/// A scratch disk that is mapped to its host.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    pub(super) subject: Subject,
    pub(super) name: LuName,
    pub(super) id: LuId,
    pub(super) lun: u16,
    pub(super) wwn: String,
    /// Set if the host's whole group has the disk.
    pub(super) group: Option<GroupName>,
}

/// The scratch disk of a running test.
pub(super) struct Scratch {
    pub(super) disk: Disk,
    claim: Claim,
    /// Acknowledges notifies on the claim until it is dropped.
    _responder: JoinSet<()>,
}

struct Claim {
    pool: Pool,
    subject: Subject,
    image: ImageSpec,
    /// `None` until the LU is known to exist.
    id: Option<LuId>,
    /// Version 0.7 has not recorded this.
    image_id: Option<String>,
    group: Option<GroupName>,
}

/// Parses the `--like` of `lus lu create`.
#[derive(Parser)]
struct Like {
    #[command(flatten)]
    shape: Shape,
}

impl Subject {
    fn object(&self) -> String {
        format!("host_test.{}/{}", self.target, self.host)
    }

    fn cleanup(&self) -> String {
        command!("lus host test {} {} --cleanup", self.target, self.host)
    }

    fn group(&self, map: &LusMap) -> Result<GroupName> {
        let group = map.host(&self.target, &self.host).and_then(|host| host.group.clone());
        group.ok_or_else(|| {
            Failure::not_found(format!("host {} is in no group; see lus host group add", self.host))
        })
    }

    fn busy(&self) -> Failure {
        Failure::new(Errno::EBUSY, format!("another test of host {} is running", self.host))
    }
}

impl Scratch {
    /// Creates a disk and maps it to the host. A failure leaves nothing, or says what it leaves.
    pub(super) async fn create(session: &Session, subject: Subject, args: &TestArgs) -> Result<Self> {
        let map = session.map().await?;
        let (image, shape) = plan(&map, &subject, args)?;
        let group = args.with_group.then(|| subject.group(&map)).transpose()?;
        let pool = session.cluster.pool(session.lus_pool(), None).await?;
        let mut created = WriteOp::new().create(true).setxattr(NAME_XATTR, image.to_string());
        if let Some(group) = &group {
            created = created.setxattr(GROUP_XATTR, group.to_string());
        }
        match pool.write(&subject.object(), created).await {
            Err(error) if error.errno() == Errno::EEXIST => return Err(subject.busy()),
            written => written?,
        };
        let (mut claim, mut responder) =
            (Claim { pool, subject, image, id: None, image_id: None, group }, JoinSet::new());
        match claim.provide(session, args, shape, &mut responder).await {
            Ok(disk) => Ok(Self { disk, claim, _responder: responder }),
            Err(mut failure) => {
                if let Err(left) = claim.remove(session).await {
                    failure.message += &format!("; {}", left.message);
                }
                Err(failure)
            }
        }
    }

    /// Removes the disk and its claim.
    pub(super) async fn remove(self, session: &Session) -> Result<()> {
        let Disk { name, lun, subject, .. } = &self.disk;
        print_stderr(format_args!("removing {name} ..."));
        let recovery = host_commands::recovery(&self.disk);
        if self.claim.remove(session).await? {
            let number = if subject.target.is_nqn() { "namespace ID" } else { "LUN" };
            print_stderr(format_args!(
                "removed {name}. Its {number} {lun} stays reserved until the host logs out{recovery}"
            ));
        } else if session.map().await?.lu(&self.disk.id).is_none() {
            print_stderr(format_args!("{name} was already gone{recovery}"));
        }
        Ok(())
    }

    /// Leaves the disk and its claim, and tells the user how to remove them.
    pub(super) fn keep(self) {
        let (name, detach, cleanup) =
            (&self.disk.name, host_commands::detach(&self.disk), self.disk.subject.cleanup());
        print_stderr(format_args!(
            "keeping {name}, because the host may still use it.\nStop the load. Unmount the disk.\n{detach}Then run: {cleanup}"
        ));
    }
}

/// Chooses the image's name and layout. The defaults follow a disk of the host, because its multipath rules may match
/// on the vendor and product, and the daemons can use that disk's pool.
fn plan(map: &LusMap, subject: &Subject, args: &TestArgs) -> Result<(ImageSpec, Shape)> {
    let first = || map.view(&subject.target, &subject.host).next();
    let like = args.like.clone().or_else(|| first().map(|(_, lu)| lu.name()));
    let backend = like.as_ref().and_then(|name| map.lu_named(name)).map(|lu| &lu.backend);
    let (pool, namespace) = match (&args.pool, backend) {
        (Some(pool), _) => pool.split_once('/').unwrap_or((pool.as_str(), "")),
        (None, Some(Backend::Rbd { image, .. })) => (image.pool(), image.namespace()),
        (None, _) => ("rbd", ""),
    };
    let (_, random) = uuid::Uuid::new_v4().as_u64_pair();
    let image = ImageSpec::new(
        pool,
        namespace,
        &format!("{IMAGE_PREFIX}{:0IMAGE_DIGITS$x}", random % (1 << (4 * IMAGE_DIGITS))),
    );
    let words = ["lus".to_owned()].into_iter().chain(like.map(|like| format!("--like={like}")));
    let shape = Like::try_parse_from(words).map_err(|error| Failure::invalid(error.to_string()))?.shape;
    Ok((image.map_err(|error| Failure::invalid(error.to_string()))?, shape))
}

/// Removes what an earlier test of the host has left. Returns a message if there was anything.
///
/// # Errors
/// EBUSY if that test still runs, or if its disk has been put to another use. Unless the user has asked for the
/// removal (`is_requested`), also if a host still writes to the disk.
pub(super) async fn remove_leftover(
    session: &Session,
    subject: &Subject,
    is_requested: bool,
) -> Result<Option<String>> {
    let (pool, object) = (session.cluster.pool(session.lus_pool(), None).await?, subject.object());
    let found = async {
        let xattrs = pool.read(&object, ReadOp::new().xattrs()).await?.xattrs;
        Ok::<_, lusd_ceph::Error>((xattrs, pool.notify(&object, "", NOTIFY_TIMEOUT).await?.acks))
    };
    let (xattrs, acks) = match found.await {
        Err(error) if error.is_not_found() => return Ok(None),
        found => found?,
    };
    if acks.iter().any(|ack| ack.payload == RUNNING) {
        return Err(subject.busy());
    }
    let text = |key: &str| xattrs.get(key).map(|value| String::from_utf8_lossy(value).into_owned());
    let name =
        text(NAME_XATTR).filter(|name| is_scratch_name(name)).and_then(|name| name.parse::<LuName>().ok());
    let (Some(LuName::Rbd(image)), Ok(id)) = (name, text(ID_XATTR).map(|id| id.parse::<LuId>()).transpose())
    else {
        let remove = command!("rados -p {} rm {}", pool.name(), object);
        return Err(Failure::new(
            Errno::EIO,
            format!("the record of a test is damaged; remove it: {remove}"),
        ));
    };
    let (map, group) = (session.map().await?, text(GROUP_XATTR).and_then(|name| name.parse().ok()));
    let claim = Claim { pool, subject: subject.clone(), image, id, image_id: text(IMAGE_ID_XATTR), group };
    let disk = claim.disk(&map);
    if let Some(disk) = disk.as_ref().filter(|_| !is_requested)
        && script::is_in_use(session, disk.id).await?
    {
        let why = format!(
            "a host still writes to {}, the disk of an earlier test; unmount it, then run: {}",
            disk.name,
            subject.cleanup()
        );
        return Err(Failure::new(Errno::EBUSY, why));
    }
    let recovery = disk.as_ref().map(host_commands::recovery).unwrap_or_default();
    Ok(Some(match claim.remove(session).await? {
        true => format!("removed {}, which an earlier test had left{recovery}", claim.image),
        false => format!("the disk {} of an earlier test was already gone", claim.image),
    }))
}

impl Claim {
    /// A write that fails if the claim is now another test's.
    fn guarded(&self) -> WriteOp {
        WriteOp::new().assert_exists().cmpxattr_eq(NAME_XATTR, self.image.to_string())
    }

    /// Returns the claimed disk, if it is mapped.
    fn disk(&self, map: &LusMap) -> Option<Disk> {
        let name = LuName::Rbd(self.image.clone());
        let lu = map.lu_by_current_name(&name).filter(|lu| Some(lu.id) == self.id)?;
        let lun = map.luns(&self.subject.target).find(|it| it.lu == lu.id)?.lun.number();
        let wwn = wwn_of(&lu.id, lu.wwn.as_ref());
        Some(Disk { subject: self.subject.clone(), name, id: lu.id, lun, wwn, group: self.group.clone() })
    }

    async fn provide(
        &mut self,
        session: &Session,
        args: &TestArgs,
        shape: Shape,
        responder: &mut JoinSet<()>,
    ) -> Result<Disk> {
        let (object, name) = (self.subject.object(), LuName::Rbd(self.image.clone()));
        let watch = self.pool.watch(&object, WATCH_TIMEOUT).await?;
        responder.spawn(respond(self.pool.clone(), object.clone(), watch));
        let create = LuCommand::Create {
            lu: name.clone(),
            size: args.size,
            identity: Identity::default(),
            shape,
            if_exists: Default::default(),
        };
        create.run(session).await?;
        let map = session.map().await?;
        let lu = map.lu_by_current_name(&name).ok_or_else(|| gone(&name))?;
        let Backend::Rbd { image_id, .. } = &lu.backend else { return Err(gone(&name)) };
        (self.id, self.image_id) = (Some(lu.id), Some(image_id.clone()));
        let ids =
            self.guarded().setxattr(ID_XATTR, lu.id.to_string()).setxattr(IMAGE_ID_XATTR, image_id.clone());
        self.pool.write(&object, ids).await?;
        let (Subject { target, host }, lu) = (self.subject.clone(), name.clone());
        let logins = &quarantine_logins(session, &target).await?;
        let mapped = match self.group.clone() {
            Some(group) => {
                let request = MapGroupLun { target, group, lu, lun: None, read_only: false };
                session
                    .change(|map, origin| {
                        change::group::map_lun(
                            map,
                            origin,
                            &request,
                            QuarantineContext { logins, deleted: false },
                        )
                    })
                    .await?
            }
            None => {
                let request =
                    MapLun { target, lu, lun: None, host: Some(host), deleted: false, read_only: false };
                session.change(|map, origin| change::lun::map(map, origin, &request, logins)).await?
            }
        };
        self.disk(&mapped.map).ok_or_else(|| gone(&name))
    }

    /// Removes the disk and then the claim. Returns false if there was no disk.
    async fn remove(&self, session: &Session) -> Result<bool> {
        let removed = async {
            let had_disk = self.remove_disk(session).await?;
            match self.pool.write(&self.subject.object(), self.guarded().remove()).await {
                Err(error) if !error.is_not_found() && error.errno() != Errno::ECANCELED => Err(error.into()),
                _ => Ok(had_disk),
            }
        };
        removed.await.map_err(|failure: Failure| {
            let again = self.subject.cleanup();
            let (image, why) = (&self.image, failure.message);
            Failure::new(
                failure.errno,
                format!("the scratch disk {image} may remain: {why}; then run: {again}"),
            )
        })
    }

    async fn remove_disk(&self, session: &Session) -> Result<bool> {
        let (map, name) = (session.map().await?, LuName::Rbd(self.image.clone()));
        let lu = match (map.lu_by_current_name(&name), self.id) {
            (Some(lu), id) if id.is_none_or(|id| id == lu.id) => lu,
            (None, None) => return self.remove_unregistered_image(session).await,
            // A restore leaves the image, but so does `lus lu rm --keep-image`. The map cannot tell them apart.
            (None, Some(id)) if self.image_id.is_some() && map.lu(&id).is_none() => {
                return match self.mention_image(session).await {
                    Err(failure) if failure.errno != Errno::ENOENT => Err(failure),
                    _ => Ok(false),
                };
            }
            // An administrator has removed or renamed the disk. A disk or image that has the name now is not the test's.
            _ => return Ok(false),
        };
        let Subject { target, host } = &self.subject;
        let (own, others): (Vec<_>, Vec<_>) = (map.all_luns().filter(|it| it.lu == lu.id)).partition(|it| {
            it.target == *target
                && it.group == self.group
                && (it.group.is_some() || it.host.as_ref() == Some(host))
        });
        if !others.is_empty() {
            let why = "it has been mapped to other hosts; unmap it, or keep it with lus lu rename";
            return Err(Failure::new(Errno::EBUSY, why));
        }
        let group = self.group.as_ref().and_then(|group| map.group(target, group));
        if let Some(group) = group.filter(|group| group.luns.iter().any(|it| it.lu == lu.id)) {
            session
                .change(|map, origin| {
                    change::group::unmap_lun(map, origin, (target, &group.name), &name, None)
                })
                .await?;
        } else if !own.is_empty() {
            let request =
                UnmapLun { target: target.clone(), lu: name.clone(), lun: None, host: Some(host.clone()) };
            session.change(|map, origin| change::lun::unmap(map, origin, &request)).await?;
        }
        Box::pin(remove_unmapped(session, &name)).await.map(|_| true)
    }

    /// Tells the user how to remove the test's image, if it still exists.
    async fn mention_image(&self, session: &Session) -> Result<()> {
        let pool = image::pool(&session.cluster, &self.image).await?;
        if pool.image_id(self.image.image()).await? == self.image_id {
            let remove = command!("rbd rm {}", self.image);
            print_stderr(format_args!(
                "the image of the scratch disk remains; unless you need it, run: {remove}"
            ));
        }
        Ok(())
    }

    /// Removes the test's image if it is not an LU yet.
    async fn remove_unregistered_image(&self, session: &Session) -> Result<bool> {
        let removed = async {
            let pool = image::pool(&session.cluster, &self.image).await?;
            let found = pool.image_id(self.image.image()).await?;
            if found.is_none() {
                return Ok(false);
            }
            pool.remove_image(self.image.image(), |_, _| {}).await?;
            Ok::<_, Failure>(true)
        };
        match removed.await {
            Err(failure) if failure.errno == Errno::ENOENT => Ok(false),
            removed => removed,
        }
    }
}

/// The error for a scratch disk that another command has removed.
pub(super) fn gone(name: &LuName) -> Failure {
    Failure::not_found(format!("another command has removed or unmapped the scratch disk {name}"))
}

async fn respond(pool: Pool, object: String, mut watch: Watch) {
    loop {
        match watch.next().await {
            WatchEvent::Notify(asked) => drop(asked.ack(RUNNING)),
            WatchEvent::Lost(_) => {}
            WatchEvent::Error(_) => {
                watch = loop {
                    match pool.watch(&object, WATCH_TIMEOUT).await {
                        Ok(watch) => break watch,
                        Err(_) => tokio::time::sleep(WATCH_RETRY).await,
                    }
                }
            }
        }
    }
}
