//! `lus lu ...`: logical units.
//!
//! Invariants:
//! - An image that this command created is in the map when it succeeds, and gone when it fails; only where the outcome of the
//!   map's change is unknown it stays, and the error says so.
//! - An image is removed after its daemon has let go of it, never before; its unit goes last, so that whatever was interrupted can be repeated.
//! - A command that changes an existing image runs as an [`operation`], with its row in the table: see [`plan`].
//! - Data of an image goes only with `--yes-i-really-mean-it`.

mod access;
pub(crate) mod caps;
mod clone;
pub(crate) mod create;
pub(crate) mod daemons;
mod disk;
pub(crate) mod facts;
mod family;
mod flatten;
mod former;
pub(crate) mod image;
mod info;
mod migrate;
pub(crate) mod mirror;
mod observe;
mod op;
mod operation;
mod patience;
mod place;
mod plan;
mod progress;
mod release;
mod rename;
mod reservation;
mod resize;
mod rm;
mod room;
mod shape;
mod snap;
pub(crate) mod state;
mod step;
mod takeover;
mod trash;

pub(crate) use release::found_in;
pub(crate) use rm::remove_unmapped;
pub(crate) use shape::Shape;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use lus_map::change::lu::AddLu;
use lus_map::{
    Backend, BlockSize, DaemonId, Limits, Lu, LuId, LuName, PhysicalBlockSize, Refusal, Wwn, change,
};
use uuid::Uuid;

use crate::args::{Really, daemon_id};
use crate::error::{Failure, Result};
use crate::limits::LimitArgs;
use crate::output::Reply;
use crate::session::Session;
use crate::size::Size;

const CREATE_EXAMPLES: &str = "\
Examples:
    lus lu create rbd/web1 10G
    lus lu create rbd/team-a/web1 10G --block-size 4096
    lus lu create rbd/web2 10G --data-pool ec --object-size 1M
    lus lu create rbd/web3 10G --like rbd/web2
    lus lu create ram:scratch 1G

SIZE is read as rbd reads it: 512M, 10G, 1T; a bare number counts MiB. The image is made with the pool's default features and \
exclusive-lock. ram:NAME keeps its blocks in its owner's memory and loses them when that ends or it moves, null:NAME \
keeps nothing: both exist to measure and test.

To offer an image that exists: lus lu add.";

const ADD_EXAMPLES: &str = "\
Examples:
    lus lu add rbd/web1
    lus lu add rbd/web1 --wwn 600144f0a1b2c3d4e5f60718293a4b5c --serial 0a1b2c3d

--wwn, --serial, --vendor and --product keep a disk's identity when it moves here from another array, so that hosts take it for \
the same disk. The image needs the feature exclusive-lock.

An image that was removed with lus lu rm --keep-image keeps its block size. With its former --wwn it is the same disk again: it also keeps \
its other names, its access and its limits.";

const UNRESERVE_EXAMPLES: &str = "\
Examples:
    lus lu unreserve rbd/web1                           says what there is
    lus lu unreserve rbd/web1 --yes-i-really-mean-it

Takes away the persistent reservation of a unit and all registrations: for a host that died with them and is not there to release \
them. Whoever relied on the reservation is not protected any more: stop such hosts first. The daemon that serves the unit \
notices within 10 s, and tells the hosts.";

const RESIZE_EXAMPLES: &str = "\
Examples:
    lus lu resize rbd/web1 20G

Hosts are told, and see the new size after a rescan. A smaller size cuts data off and asks for --yes-i-really-mean-it.";

const ACCESS_EXAMPLES: &str = "\
Examples:
    lus lu access rbd/golden read-only
    lus lu access rbd/golden read-write

Hosts are told (MODE PARAMETERS CHANGED), and see a write-protected disk after a rescan: their writes end with DATA PROTECT. What was \
under way when the command was given may still be written.";

const LIMIT_EXAMPLES: &str = "\
Examples:
    lus lu limit rbd/web1 --iops 1000 --bandwidth 100M
    lus lu limit rbd/web1 --burst 60        after a minute of little use: 60,000 operations at once
    lus lu limit rbd/web1 --iops none       the bandwidth stays limited
    lus lu limit rbd/web1 --off
    lus lu limit rbd/web1                   says what there is

The limits hold for all hosts and all paths together, from now on. Discarding and zeroing counts as operations, not as bytes. \
A command that would wait for more than a second gets TASK SET FULL, and its host sends it again. \
To limit one host: lus host limit.";

const RM_EXAMPLES: &str = "\
Examples:
    lus lu rm rbd/web1 --keep-image
    lus lu rm rbd/web1 --yes-i-really-mean-it

Removes the image and its data too, unless --keep-image says otherwise. That may take long: Ctrl-C stops it, and the command goes on when \
it is repeated. While the unit is mapped it is refused; with \
--yes-i-really-mean-it the unit is taken from its hosts first.";

const RELEASE_EXAMPLES: &str = "\
Examples:
    lus lu release rbd/web1
    rbd snap rollback rbd/web1@monday
    lus lu reacquire rbd/web1

For what needs the lock of an image that is served: to roll back, demote, or group its snapshots. To move it to another pool: lus lu migrate. \
The command returns when the image is free. Hosts are told that the disk is not ready; it keeps its LUNs, names and reservations. Unmount it first: \
a host does not expect that data changes under it.";

const REACQUIRE_EXAMPLES: &str = "\
Examples:
    lus lu reacquire rbd/web1
    lus lu reacquire rbd/web1 --image ssd/web1          its data is there now

--image names the image that has the data after a migration. It has to carry the mark that lus lu release made and rbd migration \
copies; another one asks for --yes-i-really-mean-it.";

const MIGRATE_EXAMPLES: &str = "\
Examples:
    lus lu migrate rbd/web1 ssd
    lus lu migrate rbd/web1 ssd/shop1 --data-pool ec
    lus lu migrate ssd/web1 --abort --yes-i-really-mean-it

The disk goes to another pool while hosts use it. They wait for a second or a few, once, and see the same disk: WWN, serial, LUNs and \
reservations stay. Then the command copies the data, which takes its time, and removes the old image. Ctrl-C stops it, and the command \
goes on when it is repeated.

Before it starts, the command checks that the pool has room and that the running daemons can write to it. \
--yes-i-really-mean-it skips the check for room. An image that is mirrored, or has snapshots, cannot migrate. A clone stays a clone: its parent's data does not move.

--abort takes an unfinished migration back, and keeps all that hosts have written. Hosts cannot use the disk while its changes are copied back. \
They wait for 15 s, and then get errors until the copy is complete.";

const RENAME_EXAMPLES: &str = "\
Examples:
    lus lu rename rbd/web1 rbd/shop1

Hosts go on: they know the disk by its WWN and serial. `lus` still finds it by the old name.";

const TRASH_EXAMPLES: &str = "\
Examples:
    lus lu trash rbd/web1
    lus lu restore rbd/web1

Puts the image with its data into RBD's trash. It comes back as the same disk, with its WWN, serial and reservations, and has to be mapped anew. \
Whoever purges the pool's trash (rbd trash purge) removes it for good, and so does lus lu rm.";

const CLONE_EXAMPLES: &str = "\
Examples:
    lus lu clone rbd/web1@monday rbd/web2
    lus lu clone rbd/web1 rbd/web2          as it is now

The clone is a disk of its own, with another WWN and serial. It has the block size, vendor and product of the first one. In the same \
pool it also has its data pool. It is writable, has no limits and is not mirrored. Without @SNAPSHOT the command makes a snapshot for it. The clone reads from that snapshot until it is flattened: lus lu flatten.

A disk cannot be cloned while it migrates or is being flattened.";

const FLATTEN_EXAMPLES: &str = "\
Examples:
    lus lu flatten rbd/web2

Copies what a clone still reads from its parent. Hosts use the disk meanwhile. Then the parent's snapshot can be removed.

The disk's own clones are reopened at the end, which pauses their hosts for a moment. It cannot be flattened while it, a parent or a clone \
migrates, or while a parent or a clone is being flattened.";

const LS_EXAMPLES: &str = "\
OWNER is the daemon that is to serve it. STATE is

    serving    by its owner
    stalled    by its owner, but its pool does not answer
    silent     on record as its owner's, who does not answer
    opening    its owner is opening it, waits for its lock, or cannot open it: see lus health detail
    moving     from the daemon that still serves it to its owner
    takeover   its last daemon is gone, and its owner is taking it over
    released   by its last owner and not taken yet, or let go of with lus lu release
    trashed    with lus lu trash; lus lu restore brings it back
    new        not served yet
    lost       its owner lost it, and has not taken it again yet
    down       its owner is not up
    unplaced   no daemon is there to own it";

const INFO_EXAMPLES: &str = "\
Examples:
    lus lu info rbd/web1
    lus lu info rbd/web1 -f json-pretty

`owner` is the daemon that is to serve it, by the map; `record` says who holds it, in which epoch, through which RADOS client; \
`lock` who has the lock of its image; `step`, while it is not served by its owner, what is to happen next.";

const MOVE_EXAMPLES: &str = "\
Examples:
    lus lu move rbd/web1 b

Its owner ends what is in flight and lets go, then lus.b serves it; hosts with a path to lus.b see no error. It stays there while \
that daemon is up and in: to have it come back there whenever that may be, lus lu pin. The command returns when the map says so; lus \
lu info and lus events show how the move goes on.

A unit ram:NAME loses its data and asks for --yes-i-really-mean-it.";

const PIN_EXAMPLES: &str = "\
Examples:
    lus lu pin rbd/web1 b
    lus lu pin rbd/web1      where it is

It moves to that daemon at once, if that is up and in, and comes back to it by itself when it was away: after a failover, \
or a drain. A unit ram:NAME loses its data when it moves: it asks for --yes-i-really-mean-it, and does not come back by itself while \
its owner is up.";

const TAKEOVER_EXAMPLES: &str = "\
Examples:
    lus lu takeover rbd/web1                            says who holds its lock
    lus lu takeover rbd/web1 --yes-i-really-mean-it

For an image whose lock a client outside of LUS holds: a virtual machine, rbd map, rbd-nbd, another gateway. The daemons never \
break such a lock by themselves. That client is put on the blocklist for good and must be started anew; what it did not write \
is lost. The owner takes the image within some seconds. From one daemon to another: lus lu move.";

/// `lus lu`.
#[derive(Debug, Subcommand)]
pub(crate) enum LuCommand {
    /// Create an image and offer it as a logical unit.
    #[command(after_long_help = CREATE_EXAMPLES)]
    Create {
        /// What to call it: the image POOL/IMAGE or POOL/NAMESPACE/IMAGE, ram:NAME or null:NAME.
        #[arg(value_name = "POOL/IMAGE")]
        lu: LuName,
        /// Its size: 512M, 10G, 1T.
        #[arg(value_name = "SIZE")]
        size: Size,
        #[command(flatten)]
        identity: Identity,
        #[command(flatten)]
        shape: shape::Shape,
    },
    /// Offer an existing image as a logical unit.
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        /// The image: POOL/IMAGE or POOL/NAMESPACE/IMAGE.
        #[arg(value_name = "POOL/IMAGE")]
        lu: LuName,
        #[command(flatten)]
        identity: Identity,
    },
    /// List the logical units.
    #[command(after_long_help = LS_EXAMPLES)]
    Ls,
    /// Show a logical unit: identity, size, who serves it, who holds its lock, where it is mapped.
    #[command(after_long_help = INFO_EXAMPLES)]
    Info {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Move a logical unit to another daemon.
    #[command(after_long_help = MOVE_EXAMPLES)]
    Move {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// The daemon that is to own it: `a` or `lus.a`.
        #[arg(value_name = "DAEMON", value_parser = daemon_id)]
        daemon: DaemonId,
        #[command(flatten)]
        really: Really,
    },
    /// Pin a logical unit to a daemon, so that it goes there whenever it may.
    #[command(after_long_help = PIN_EXAMPLES)]
    Pin {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// The daemon: `a` or `lus.a` [default: its owner]
        #[arg(value_name = "DAEMON", value_parser = daemon_id)]
        daemon: Option<DaemonId>,
        #[command(flatten)]
        really: Really,
    },
    /// Take a logical unit's pin away.
    Unpin {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Take a logical unit from a client outside of LUS that holds its lock.
    #[command(after_long_help = TAKEOVER_EXAMPLES)]
    Takeover {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Let go of a logical unit's image, for rbd to roll back or demote it.
    #[command(after_long_help = RELEASE_EXAMPLES)]
    Release {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Serve a released logical unit again.
    #[command(after_long_help = REACQUIRE_EXAMPLES)]
    Reacquire {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// The image that has its data now
        #[arg(long, value_name = "POOL/IMAGE")]
        image: Option<LuName>,
        #[command(flatten)]
        really: Really,
    },
    /// Move the data of a logical unit to another pool.
    #[command(after_long_help = MIGRATE_EXAMPLES)]
    Migrate {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// The pool, where it keeps its name and namespace, or what to call its image there
        #[arg(value_name = "POOL[/IMAGE]", required_unless_present = "abort")]
        to: Option<migrate::Destination>,
        /// Pool that takes the data, such as an erasure coded one
        #[arg(long, value_name = "POOL")]
        data_pool: Option<String>,
        /// Take an unfinished migration back
        #[arg(long, conflicts_with_all = ["to", "data_pool"])]
        abort: bool,
        #[command(flatten)]
        really: Really,
    },
    /// Take all reservations of a logical unit away.
    #[command(after_long_help = UNRESERVE_EXAMPLES)]
    Unreserve {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Give a logical unit another size.
    #[command(after_long_help = RESIZE_EXAMPLES)]
    Resize {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Its new size: 512M, 10G, 1T.
        #[arg(value_name = "SIZE")]
        size: Size,
        #[command(flatten)]
        really: Really,
    },
    /// Have the writes to a logical unit refused, or taken.
    #[command(after_long_help = ACCESS_EXAMPLES)]
    Access {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// What hosts may do.
        #[arg(value_name = "ACCESS")]
        access: access::Access,
    },
    /// Limit the operations and bytes a second of a logical unit.
    #[command(after_long_help = LIMIT_EXAMPLES)]
    Limit {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Make, list, remove and roll back to snapshots of a logical unit.
    #[command(subcommand)]
    Snap(snap::SnapCommand),
    /// List operations in progress, and give up interrupted ones.
    #[command(subcommand)]
    Op(op::OpCommand),
    /// Offer a clone of a logical unit as another one.
    #[command(after_long_help = CLONE_EXAMPLES)]
    Clone {
        /// The logical unit, and which of its snapshots [default: one that is made now]
        #[arg(value_name = "LU[@SNAPSHOT]", value_parser = clone::source)]
        source: clone::Source,
        /// What to call the clone.
        #[arg(value_name = "POOL/IMAGE")]
        new: LuName,
        /// Pool that takes the clone's data [default: that of the parent, if the clone is in the parent's pool]
        #[arg(long, value_name = "POOL")]
        data_pool: Option<String>,
    },
    /// Make a clone independent of its parent.
    #[command(after_long_help = FLATTEN_EXAMPLES)]
    Flatten {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Give a logical unit another name.
    #[command(after_long_help = RENAME_EXAMPLES)]
    Rename {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// What to call it, in the same pool.
        #[arg(value_name = "POOL/IMAGE")]
        new: LuName,
    },
    /// Put a logical unit and its image into the trash.
    #[command(after_long_help = TRASH_EXAMPLES)]
    Trash {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Take a logical unit out of the trash.
    #[command(after_long_help = TRASH_EXAMPLES)]
    Restore {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Remove a logical unit and its image.
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// The logical unit.
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Leave the image and its data.
        #[arg(long)]
        keep_image: bool,
        #[command(flatten)]
        really: Really,
    },
}

/// How hosts are to know a unit.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Identity {
    /// Bytes of a block [default: 512]
    #[arg(long, value_name = "BYTES", value_parser = block_size())]
    block_size: Option<BlockSize>,
    /// Bytes of a physical block, which hosts align to: no less than a block [default: 4096]
    #[arg(long, value_name = "BYTES", value_parser = physical_block_size())]
    physical_block_size: Option<PhysicalBlockSize>,
    /// World wide name: 16 or 32 hex digits of NAA type 2, 3, 5 or 6 [default: one of type 3, made from the unit's id]
    #[arg(long, value_name = "HEX")]
    wwn: Option<Wwn>,
    /// Serial number [default: the unit's id]
    #[arg(long, value_name = "TEXT")]
    serial: Option<String>,
    /// Vendor, 8 characters at most [default: CEPH]
    #[arg(long, value_name = "TEXT")]
    vendor: Option<String>,
    /// Product, 16 characters at most [default: LUS]
    #[arg(long, value_name = "TEXT")]
    product: Option<String>,
    /// Refuse writes: hosts see a write-protected disk
    #[arg(long)]
    read_only: bool,
    /// The id of a disk that is added again.
    #[arg(skip)]
    id: Option<LuId>,
    /// The limits of a disk that is added again.
    #[arg(skip)]
    limits: Limits,
}

fn block_size() -> impl TypedValueParser<Value = BlockSize> {
    PossibleValuesParser::new(["512", "4096"]).map(|text| match text.as_str() {
        "4096" => BlockSize::B4096,
        _ => BlockSize::B512,
    })
}

/// Allocation units that OSDs in the field have, and the smallest block of all.
fn physical_block_size() -> impl TypedValueParser<Value = PhysicalBlockSize> {
    PossibleValuesParser::new(["512", "4096", "16384", "65536"])
        .map(|text| text.parse().ok().and_then(PhysicalBlockSize::new).unwrap_or_default())
}

impl Identity {
    fn block_size(&self) -> BlockSize {
        self.block_size.unwrap_or(BlockSize::B512)
    }

    /// What is not given, from `lu`; never what tells two disks apart.
    fn or_like(self, lu: &Lu) -> Self {
        Self {
            block_size: self.block_size.or(Some(lu.block_size)),
            physical_block_size: self.physical_block_size.or(Some(lu.physical_block_size)),
            vendor: self.vendor.or_else(|| Some(lu.vendor.clone())),
            product: self.product.or_else(|| Some(lu.product.clone())),
            ..self
        }
    }

    /// That of a disk that hosts know already.
    pub(crate) fn known(wwn: Wwn, serial: Option<String>) -> Self {
        Self { wwn: Some(wwn), serial, ..Self::default() }
    }

    /// The request for a unit of this identity on `backend`.
    fn ask(&self, backend: Backend) -> AddLu {
        let id = self.id.unwrap_or_else(|| LuId(Uuid::new_v4()));
        AddLu {
            block_size: self.block_size(),
            physical_block_size: Some(self.physical_block_size.unwrap_or_default()),
            wwn: self.wwn.clone().filter(|wwn| wwn.as_str() != former::wwn_of(&id, None)),
            limits: self.limits,
            serial: self.serial.clone(),
            vendor: self.vendor.clone(),
            product: self.product.clone(),
            read_only: self.read_only,
            ..AddLu::new(id, backend)
        }
    }
}

impl LuCommand {
    /// Runs the verb.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        match self.plan(session).await {
            Some(plan) => operation::run(session, operation::Work::Command(self), plan).await,
            None => Box::pin(self.execute(session)).await,
        }
    }

    async fn execute(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Create { lu, size, identity, shape } => {
                create::create(session, lu, *size, identity, shape).await
            }
            Self::Add { lu, identity } => create::add(session, lu, identity).await,
            Self::Ls => info::list(session).await,
            Self::Info { lu } => info::info(session, lu).await,
            Self::Move { lu, daemon, really } => place::move_to(session, lu, daemon, really.yes).await,
            Self::Pin { lu, daemon, really } => place::pin(session, lu, daemon.as_ref(), really.yes).await,
            Self::Unpin { lu } => place::unpin(session, lu).await,
            Self::Takeover { lu, really } => takeover::takeover(session, lu, really.yes).await,
            Self::Release { lu } => release::release(session, lu).await,
            Self::Reacquire { lu, image, really } => {
                release::reacquire(session, lu, image.as_ref(), really.yes).await
            }
            Self::Migrate { lu, to: Some(to), data_pool, really, .. } => {
                migrate::migrate(session, lu, to, data_pool.as_deref(), really.yes).await
            }
            Self::Migrate { lu, to: None, really, .. } => migrate::abort(session, lu, really.yes).await,
            Self::Unreserve { lu, really } => reservation::unreserve(session, lu, really.yes).await,
            Self::Resize { lu, size, really } => resize::resize(session, lu, *size, really.yes).await,
            Self::Access { lu, access } => access::set(session, lu, *access).await,
            Self::Limit { lu, limits } => {
                let wanted = limits.wanted()?;
                let changed =
                    session.change(|map, origin| change::lu::limit(map, origin, lu, &wanted)).await?;
                Ok(changed.granted())
            }
            Self::Snap(command) => command.run(session).await,
            Self::Op(command) => command.run(session).await,
            Self::Clone { source, new, data_pool } => {
                clone::clone(session, source, new, data_pool.as_deref()).await
            }
            Self::Flatten { lu } => flatten::flatten(session, lu).await,
            Self::Rename { lu, new } => rename::rename(session, lu, new).await,
            Self::Trash { lu, really } => trash::trash(session, lu, really.yes).await,
            Self::Restore { lu } => trash::restore(session, lu).await,
            Self::Rm { lu, keep_image, really } => rm::remove(session, lu, *keep_image, really.yes).await,
        }
    }
}

/// The failure for a unit that is not there.
fn no_such_lu(lu: &LuName) -> Failure {
    Refusal::NoSuchLu(lu.clone()).into()
}
