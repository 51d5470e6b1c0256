//! The `lus lu ...` commands, which manage logical units (LUs).
//!
//! Invariants:
//! - If a command creates an image, the image is in the map on success and is removed on failure. The image is left
//!   behind only if the outcome of the map update is unknown, and the error then says so.
//! - An image is removed only after the daemon that serves it has released it. The LU is removed from the map last, so
//!   an interrupted removal can be repeated.
//! - A command that changes an existing image runs as an [`operation`]: it is checked against a table of conflicting
//!   operations and recorded in the map. See [`conflict_class`].
//! - Destroying an image's data requires `--yes-i-really-mean-it`.

pub(crate) mod access;
mod clone;
mod conflict_class;
pub(crate) mod create;
mod disk;
mod family;
mod flatten;
mod former;
mod free_space;
mod group;
mod hold;
mod identity;
mod info;
mod marks;
mod migrate;
mod mirror;
mod names;
mod observe;
mod op_command;
mod operation;
mod place;
mod progress;
mod release;
mod rename;
mod renames;
pub(crate) mod reservation;
mod resize;
mod resync;
mod rm;
mod rollback;
mod schedule;
mod service;
mod shape;
mod snap;
mod step;
pub(crate) mod takeover;
mod trash;
mod writers;
mod zeroes;

pub(crate) use former::{default_wwn_of, wwn_of};
pub(crate) use identity::Identity;
pub(crate) use names::{make_current, update_names};
pub(crate) use release::found_in;
pub(crate) use renames::{Intent, Renames, follow_renames};
pub(crate) use rm::remove_unmapped;
pub(crate) use shape::Shape;
pub(crate) use trash::{check_unmap_lasts, prune_trashed_mappings};

use clap::Subcommand;
use lus_map::{DaemonId, LuName, change};

use crate::cli::error::{Kind, Result};
use crate::cli::existing::{FailIfExists, IfExists};
use crate::cli::limits::LimitArgs;
use crate::cli::options::{Really, Switch, daemon_id};
use crate::cli::output::Reply;
use crate::cli::size::{NewSize, Size};
use crate::cluster::session::Session;

const CREATE_EXAMPLES: &str = "Examples:\
 \n    lus lu create rbd/web1 10G\
 \n    lus lu create rbd/team-a/web1 --size 10G --block-size 4096\
 \n    lus lu create rbd/web2 10G --data-pool ec --object-size 1M\
 \n    lus lu create rbd/web3 10G --like rbd/web2\
 \n    lus lu create ram:scratch 1G\
 \n\nSIZE has the same format as in rbd: 512M, 10G, 1T. A number without a suffix is in MiB. The image is \
 created with the default RBD features plus exclusive-lock.\
 \n\nram:NAME and null:NAME create disks without an RBD image, for tests and benchmarks. A ram disk keeps its \
 data in the memory of the daemon that serves it. The data is lost when that daemon stops or the disk moves to \
 another daemon. A null disk discards all writes.\
 \n\nThe command can be repeated while the disk has no data. To add an existing image, use `lus lu add`.";

const ADD_EXAMPLES: &str = "Examples:\
 \n    lus lu add rbd/web1\
 \n    lus lu add rbd/web1 --wwn 600144f0a1b2c3d4e5f60718293a4b5c --serial 0a1b2c3d\
 \n\nThe image must have the exclusive-lock feature. When you move a disk from another array, pass its --wwn, \
 --serial, --vendor and --product so that hosts recognize it as the same disk.\
 \n\nIf you re-add an image after `lus lu rm --keep-image`, the disk keeps its block size. Pass the disk's \
 former WWN with --wwn to also restore its serial number, vendor, product, access mode, I/O limits and zero detection.";

const UNRESERVE_EXAMPLES: &str = "Examples:\
 \n    lus lu unreserve rbd/web1                           only show the reservation and registered hosts\
 \n    lus lu unreserve rbd/web1 --yes-i-really-mean-it\
 \n\nClears the disk's SCSI or NVMe reservation and all registered reservation keys. Use this when a failed \
 host cannot release its reservation. Stop the hosts that rely on the reservation first, because they lose its \
 protection. The daemon that serves the disk applies the change within 10 s and notifies the hosts.";

const RESIZE_EXAMPLES: &str = "Examples:\
 \n    lus lu resize rbd/web1 20G\
 \n    lus lu resize rbd/web1 --size 20G\
 \n    lus lu resize rbd/web1 +5G          each run adds 5 GiB\
 \n\nNVMe hosts see the new size at once, and iSCSI hosts after a rescan. Shrinking destroys the data beyond the new size and \
 requires --yes-i-really-mean-it.";

const ACCESS_EXAMPLES: &str = "Examples:\
 \n    lus lu access rbd/golden read-only\
 \n    lus lu access rbd/golden read-write\
 \n\nNVMe hosts see the new mode at once. iSCSI hosts get a unit attention (MODE PARAMETERS CHANGED) and need a rescan. \
 Writes to a read-only disk fail with DATA PROTECT, or Namespace is Write Protected. The command waits for the writes that \
 are already in flight.";

const LIMIT_EXAMPLES: &str = "Examples:\
 \n    lus lu limit rbd/web1 --iops 1000 --bandwidth 100M\
 \n    lus lu limit rbd/web1 --write-bandwidth 50M\
 \n    lus lu limit rbd/web1 --burst 60        at 1000 IOPS, allow a burst of 60,000 I/Os after an idle minute\
 \n    lus lu limit rbd/web1 --iops none       remove only the IOPS limit\
 \n    lus lu limit rbd/web1 --off\
 \n    lus lu limit rbd/web1                   show the current limits\
 \n\nThe limits take effect immediately and apply to all hosts and paths combined. A command must stay within \
 the total limits and those of its direction. Discard and write-zeroes commands count as writes, toward IOPS but \
 not toward bandwidth. Busy hosts get equal shares. A command \
 waits for as long as the limits require. To limit a single host, use `lus host limit`.";

const RM_EXAMPLES: &str = "Examples:\
 \n    lus lu rm rbd/web1 --keep-image\
 \n    lus lu rm rbd/web1 --yes-i-really-mean-it\
 \n\nRemoves the logical unit and, unless --keep-image is given, deletes its RBD image with all data. Deleting \
 can take a long time: you can interrupt it with Ctrl-C and repeat the command to resume. A disk that is still \
 mapped to a LUN is removed only with --yes-i-really-mean-it, which unmaps it first.";

const RELEASE_EXAMPLES: &str = "Examples:\
 \n    lus lu release rbd/web1\
 \n    rbd snap rollback rbd/web1@monday\
 \n    lus lu reacquire rbd/web1\
 \n\nUse this before an rbd operation that needs the image's exclusive lock, such as a rollback, a mirror \
 demotion or a group snapshot. The command returns once the lock is released. Until you run `lus lu reacquire`, \
 the disk reports NOT READY to iSCSI hosts and makes NVMe hosts wait, but keeps its LUNs, identifiers and reservations. Unmount the disk first, \
 because hosts do not expect its data to change.\
 \n\nTo move a disk to another pool, use `lus lu migrate` instead.";

const RESUME_EXAMPLES: &str = "Examples:\
 \n    lus lu resume rbd/web1\
 \n\nA disk that crashes or hangs its owners is suspended, and `lus health detail` names the crash reports. The daemons retry it \
 after ten minutes, then at growing intervals, and after an upgrade. This command retries it now. If the cause \
 remains, daemons fail until the disk is suspended again.";

const REACQUIRE_EXAMPLES: &str = "Examples:\
 \n    lus lu reacquire rbd/web1\
 \n    lus lu reacquire rbd/web1 --image ssd/web1          after an rbd migration\
 \n\nUse --image if the disk's data has moved to another image. To guard against picking the wrong image, `lus \
 lu release` stores the disk's id in the image metadata, which `rbd migration` copies to the new image. \
 Switching to an image without that id requires --yes-i-really-mean-it.";

const MIGRATE_EXAMPLES: &str = "Examples:\
 \n    lus lu migrate rbd/web1 ssd\
 \n    lus lu migrate rbd/web1 ssd/shop1 --data-pool ec\
 \n    lus lu migrate ssd/web1 --abort --yes-i-really-mean-it\
 \n\nMoves the disk to another pool while hosts use it. I/O pauses once, for a few seconds at most, while the \
 disk switches to the new image. The command then copies the data, which can take a long time, and removes the \
 old image. You can interrupt it with Ctrl-C and repeat the command to resume. The WWN, serial number, LUNs and \
 reservations do not change.\
 \n\nThe command first checks that the destination pool has enough free space and that the running daemons can \
 write to it. --yes-i-really-mean-it skips the free space check. An image that is mirrored or has snapshots \
 cannot be migrated. A clone stays a clone: its parent's data is not moved.\
 \n\n--abort returns the disk to its old image if the migration has not finished. Everything that hosts have \
 written in the meantime is copied back. The disk is unavailable during that copy: I/O waits \
 until the copy is complete.";

const RENAME_EXAMPLES: &str = "Examples:\
 \n    lus lu rename rbd/web1 rbd/shop1\
 \n\nHosts are not affected, because they identify the disk by its WWN and serial number. Without --forget, the old \
 name still shows the disk and ends access to it. Other commands fail with ENOENT under that name.";

const FORGET_NAMES_EXAMPLES: &str = "Examples:\
 \n    lus lu forget-names rbd/shop1\
 \n\nThe former names of a disk that was renamed or migrated still show it, and end access to it. `lus lu info` lists \
 them. Run this command before a spec uses a former name for a new disk.";

const TRASH_EXAMPLES: &str = "Examples:\
 \n    lus lu trash rbd/web1\
 \n    lus lu restore rbd/web1\
 \n\n`lus lu trash` moves the disk's image to the RBD trash. `lus lu restore` brings the disk back with the same \
 WWN, serial number, reservations and mappings. A mirrored disk is refused, because its copy would be deleted. To delete a trashed image \
 permanently, use `lus lu rm` or `rbd trash purge`.";

const CLONE_EXAMPLES: &str = "Examples:\
 \n    lus lu clone rbd/web1@monday rbd/web2\
 \n    lus lu clone rbd/web1 rbd/web2      clone the current contents\
 \n    lus lu clone rbd/gold@v1 rbd/vm1 --object-size 4M\
 \n\nThe clone is a separate disk with its own WWN and serial number. It inherits the source's block size, \
 vendor, product and zero detection. A clone in the same pool as its source also inherits the data pool. \
 The clone is writable, has no I/O limits and is not mirrored.\
 \n\nWithout @SNAPSHOT, the command creates a snapshot first. The clone depends on the snapshot until you run \
 `lus lu flatten`.\
 \n\nThe first write to each object of a clone copies the whole object from the parent. That is why a clone has \
 objects of 1 MiB instead of the usual 4 MiB, and so four times as many.\
 \n\nA disk cannot be cloned while it is being migrated or flattened.";

const FLATTEN_EXAMPLES: &str = "Examples:\
 \n    lus lu flatten rbd/web2\
 \n\nCopies all data that the clone shares with its parent into the clone, while hosts keep using the disk. \
 Afterwards the parent's snapshot can be removed.\
 \n\nIf the flattened disk has clones of its own, their I/O pauses briefly at the end, while the daemons reopen \
 their images. A disk cannot be flattened while it is being migrated, or while one of its parents or clones is \
 being migrated or flattened.\
 \n\nA mirrored clone needs --yes-i-really-mean-it, because the other site then deletes its copy and makes a new one.";

const LS_EXAMPLES: &str = "OWNER is the daemon that is assigned to serve the disk. STATE is one of:\
 \n\n    serving    the owner daemon is serving the disk normally\
 \n    stalled    the owner daemon has the disk open, but its I/O does not complete\
 \n    silent     the owner daemon is recorded as serving the disk, but is not responding\
 \n    opening    the owner daemon is opening the image, waiting for its lock, or unable to open it\
 \n               (see `lus health detail`)\
 \n    missing    the disk's image or pool no longer exists\
 \n    moving     the disk is being handed over from one daemon to another\
 \n    takeover   the daemon that served the disk has failed, and the new owner is taking over\
 \n    released   not served: taken offline with `lus lu release`, or not yet opened by its new owner\
 \n    trashed    moved to the trash with `lus lu trash` (undo with `lus lu restore`)\
 \n    new        no daemon has served the disk yet\
 \n    lost       the owner daemon has stopped serving the disk (after a restart, for example) and has yet to \
 reopen it\
 \n    down       the owner daemon is down\
 \n    suspended  the disk has crashed or hung daemons; see lus lu resume\
 \n    unplaced   no daemon is available to serve the disk";

const INFO_EXAMPLES: &str = "Examples:\
 \n    lus lu info rbd/web1\
 \n    lus lu info rbd/web1 -f json-pretty\
 \n\nIn the output, `owner` is the daemon that is assigned to serve the disk. `record` is the daemon that has \
 actually taken the disk, with its RADOS client address and an epoch that counts changes of ownership. `lock` is \
 the holder of the image's exclusive lock. If the owner is not serving the disk yet, `step` shows what has to \
 happen next.";

const MOVE_EXAMPLES: &str = "Examples:\
 \n    lus lu move rbd/web1 b\
 \n\nIn this example, the daemon that serves the disk completes its in-flight I/O and hands the disk over to \
 daemon lus.b. Hosts with a path to lus.b see no errors. The disk stays on lus.b as long as that daemon is up \
 and not marked out. To make the disk return to lus.b after a failover, use `lus lu pin`. The command does not \
 wait for the handover; watch it with `lus lu info` or `lus events`.\
 \n\nMoving a RAM disk (ram:NAME) destroys its data and requires --yes-i-really-mean-it.";

const PIN_EXAMPLES: &str = "Examples:\
 \n    lus lu pin rbd/web1 b\
 \n    lus lu pin rbd/web1      pin to the daemon that serves the disk now\
 \n\nThe disk moves to the preferred daemon immediately if that daemon is up and not marked out. After a \
 failover, or after the daemon was drained for maintenance, the disk automatically moves back to that daemon.\
 \n\nMoving a RAM disk (ram:NAME) destroys its data and requires --yes-i-really-mean-it. A RAM disk therefore \
 does not move back automatically while the daemon that serves it is up.";

const TAKEOVER_EXAMPLES: &str = "Examples:\
 \n    lus lu takeover rbd/web1                            only show which client holds the lock\
 \n    lus lu takeover rbd/web1 --yes-i-really-mean-it\
 \n\nUse this when a client outside of LUS, such as a virtual machine, `rbd map`, rbd-nbd or another gateway, \
 holds the image's exclusive lock. LUS daemons wait for such a client, even if it has died. The command blocklists \
 that client permanently: the client loses its unwritten data and must be restarted. The daemon assigned to the \
 disk then acquires the lock within a few seconds.\
 \n\nTo move a disk between LUS daemons, use `lus lu move`.";

/// The subcommands of `lus lu`.
#[derive(Debug, Subcommand)]
pub(crate) enum LuCommand {
    /// Create an RBD image and add it as a logical unit
    #[command(after_long_help = CREATE_EXAMPLES)]
    Create {
        /// Name of the logical unit: POOL/IMAGE, POOL/NAMESPACE/IMAGE, ram:NAME or null:NAME
        #[arg(value_name = "POOL/IMAGE")]
        lu: LuName,
        /// Size, such as 512M, 10G or 1T
        #[arg(value_name = "SIZE")]
        size: Size,
        #[command(flatten)]
        identity: Identity,
        #[command(flatten)]
        shape: shape::Shape,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// Add an existing RBD image as a logical unit
    #[command(after_long_help = ADD_EXAMPLES)]
    Add {
        /// Image to add: POOL/IMAGE or POOL/NAMESPACE/IMAGE
        #[arg(value_name = "POOL/IMAGE")]
        lu: LuName,
        #[command(flatten)]
        identity: Identity,
        #[command(flatten)]
        if_exists: FailIfExists,
    },
    /// List logical units
    #[command(after_long_help = LS_EXAMPLES)]
    Ls {
        /// List only the logical units of this pool
        #[arg(value_name = "POOL")]
        pool: Option<String>,
        /// Accepted as by rbd; the listing always has the details
        #[arg(short, long)]
        long: bool,
    },
    /// Show a logical unit's identity, size, owner, lock holder and LUN mappings
    #[command(after_long_help = INFO_EXAMPLES)]
    Info {
        /// Logical unit to show
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Move a logical unit to another daemon
    #[command(after_long_help = MOVE_EXAMPLES)]
    Move {
        /// Logical unit to move
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Destination daemon, such as `a` or `lus.a`
        #[arg(value_name = "DAEMON", value_parser = daemon_id)]
        daemon: DaemonId,
        #[command(flatten)]
        really: Really,
    },
    /// Pin a logical unit to a preferred daemon, to which it returns after a failover
    #[command(after_long_help = PIN_EXAMPLES)]
    Pin {
        /// Logical unit to pin
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Preferred daemon, such as `a` or `lus.a` [default: the daemon that serves the logical unit now]
        #[arg(value_name = "DAEMON", value_parser = daemon_id)]
        daemon: Option<DaemonId>,
        #[command(flatten)]
        really: Really,
    },
    /// Unpin a logical unit from its preferred daemon
    Unpin {
        /// Logical unit to unpin
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Blocklist a non-LUS client that holds the exclusive lock of a logical unit's image
    #[command(after_long_help = TAKEOVER_EXAMPLES)]
    Takeover {
        /// Logical unit to take over
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Stop serving a logical unit and release its image's exclusive lock
    #[command(after_long_help = RELEASE_EXAMPLES)]
    Release {
        /// Logical unit to release
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Serve a logical unit that was suspended because it crashed or hung daemons
    #[command(after_long_help = RESUME_EXAMPLES)]
    Resume {
        /// Suspended logical unit
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Resume serving a logical unit after `lus lu release`
    #[command(after_long_help = REACQUIRE_EXAMPLES)]
    Reacquire {
        /// Logical unit to resume serving
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Serve the logical unit from this image instead of its old one, for example after `rbd migration`
        #[arg(long, value_name = "POOL/IMAGE")]
        image: Option<LuName>,
        #[command(flatten)]
        really: Really,
    },
    /// Migrate a logical unit to another pool while it is in use
    #[command(after_long_help = MIGRATE_EXAMPLES)]
    Migrate {
        /// Logical unit to migrate
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Destination pool or image; if only a pool is given, the image keeps its name and namespace
        #[arg(value_name = "POOL[/IMAGE]", required_unless_present = "abort")]
        to: Option<migrate::Destination>,
        /// Separate pool for the image's data, such as an erasure-coded pool
        #[arg(long, value_name = "POOL")]
        data_pool: Option<String>,
        /// Revert an unfinished migration
        #[arg(long, conflicts_with_all = ["to", "data_pool"])]
        abort: bool,
        #[command(flatten)]
        really: Really,
    },
    /// Clear a logical unit's SCSI or NVMe reservation and registered keys
    #[command(after_long_help = UNRESERVE_EXAMPLES)]
    Unreserve {
        /// Logical unit whose reservation to clear
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Resize a logical unit
    #[command(after_long_help = RESIZE_EXAMPLES, mut_arg("yes", |flag| flag.visible_alias("allow-shrink")))]
    Resize {
        /// Logical unit to resize
        #[arg(value_name = "LU")]
        lu: LuName,
        /// New size, such as 512M, 10G or 1T, or +1G to add that much
        #[arg(value_name = "SIZE")]
        size: NewSize,
        #[command(flatten)]
        really: Really,
    },
    /// Set a logical unit read-only or read-write
    #[command(after_long_help = ACCESS_EXAMPLES)]
    Access {
        /// Logical unit to change
        #[arg(value_name = "LU")]
        lu: LuName,
        /// New access mode
        #[arg(value_name = "ACCESS")]
        access: access::Access,
    },
    /// Set or show a logical unit's IOPS and bandwidth limits
    #[command(after_long_help = LIMIT_EXAMPLES)]
    Limit {
        /// Logical unit to limit
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Set whether writes of zeroes leave a logical unit's unallocated space unallocated
    #[command(after_long_help = zeroes::EXAMPLES)]
    DetectZeroes {
        /// Logical unit to change
        #[arg(value_name = "LU")]
        lu: LuName,
        /// New setting
        #[arg(value_name = "STATE")]
        state: Switch,
    },
    /// Manage snapshots of a logical unit
    #[command(subcommand)]
    Snap(snap::SnapCommand),
    /// Manage disk groups, whose members are snapshotted, rolled back and cloned together
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Manage snapshot schedules
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
    /// List running operations on images, such as migrations, and clear interrupted ones
    #[command(subcommand)]
    Op(op_command::OpCommand),
    /// Clone a logical unit
    #[command(after_long_help = CLONE_EXAMPLES)]
    Clone {
        /// Logical unit to clone, optionally with @SNAPSHOT [default: take a new snapshot]
        #[arg(value_name = "LU[@SNAPSHOT]", value_parser = clone::source)]
        source: clone::Source,
        /// Name of the clone
        #[arg(value_name = "POOL/IMAGE")]
        new: LuName,
        /// Separate pool for the clone's data [default: the parent's data pool, if the clone is in the parent's pool]
        #[arg(long, value_name = "POOL")]
        data_pool: Option<String>,
        /// RADOS object size: a power of two from 4K to 32M. A first write to an object copies it from the parent
        /// [default: at most 1M, or the parent's if that is striped or exceeds 2 TiB]
        #[arg(long, value_name = "SIZE", value_parser = shape::object_size)]
        object_size: Option<Size>,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// Make a clone independent of its parent
    #[command(after_long_help = FLATTEN_EXAMPLES)]
    Flatten {
        /// Logical unit to flatten
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Replace the copy of a mirrored logical unit at the other site
    #[command(after_long_help = resync::EXAMPLES)]
    Resync {
        /// Logical unit whose copy to replace
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Rename a logical unit and its image
    #[command(after_long_help = RENAME_EXAMPLES)]
    Rename {
        /// Logical unit to rename
        #[arg(value_name = "LU")]
        lu: LuName,
        /// New name, in the same pool and namespace
        #[arg(value_name = "POOL/IMAGE")]
        new: LuName,
        /// Stop answering to the old name, and to all earlier ones
        #[arg(long)]
        forget: bool,
    },
    /// Stop answering to a logical unit's former names
    #[command(after_long_help = FORGET_NAMES_EXAMPLES)]
    ForgetNames {
        /// Logical unit that was renamed or migrated
        #[arg(value_name = "LU")]
        lu: LuName,
    },
    /// Move a logical unit and its image to the trash
    #[command(after_long_help = TRASH_EXAMPLES)]
    Trash {
        /// Logical unit to move to the trash
        #[arg(value_name = "LU")]
        lu: LuName,
        #[command(flatten)]
        really: Really,
    },
    /// Restore a logical unit from the trash
    #[command(after_long_help = TRASH_EXAMPLES)]
    Restore {
        /// Logical unit to restore
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Do not bring back the mappings that the trash has removed
        #[arg(long)]
        unmapped: bool,
    },
    /// Remove a logical unit and its image
    #[command(after_long_help = RM_EXAMPLES)]
    Rm {
        /// Logical unit to remove
        #[arg(value_name = "LU")]
        lu: LuName,
        /// Keep the image and its data
        #[arg(long)]
        keep_image: bool,
        #[command(flatten)]
        really: Really,
    },
}

impl LuCommand {
    /// Runs the subcommand.
    pub(crate) async fn run(&self, session: &Session) -> Result<Reply> {
        let Self::Resize { lu, size: NewSize { size: more, is_relative: true, .. }, .. } = self else {
            return self.run_planned(session).await;
        };
        // The map records an absolute size, so that resuming the command does not add the difference twice. Each
        // repetition means that another resize has finished.
        loop {
            let size = Box::pin(resize::grown_by(session, lu, *more)).await?;
            let absolute = Self::Resize { lu: lu.clone(), size, really: Really { yes: false } };
            match Box::pin(absolute.run_planned(session)).await {
                Err(failure) if failure.kind == Kind::Resized => {}
                done => return done,
            }
        }
    }

    async fn run_planned(&self, session: &Session) -> Result<Reply> {
        let Some(plan) = self.plan(session).await else { return Box::pin(self.execute(session)).await };
        // The disk may be renamed while the command runs.
        let map = if self.may_replace_copy() { session.map_if_any().await? } else { None };
        let lus = Vec::from_iter(plan.lus.iter().filter_map(|name| Some(map.as_ref()?.lu_named(name)?.id)));
        let done = operation::run(session, operation::Work::Command(self), plan).await;
        Box::pin(resync::start_copies(session, &lus, done)).await
    }

    /// Runs one of several commands, whose caller ends with [`resync::start_copies`].
    async fn run_as_step(&self, session: &Session) -> Result<Reply> {
        match self.plan(session).await {
            Some(plan) => operation::run(session, operation::Work::Command(self), plan).await,
            None => Box::pin(self.execute(session)).await,
        }
    }

    async fn execute(&self, session: &Session) -> Result<Reply> {
        match self {
            Self::Create { lu, size, identity, shape, if_exists } => {
                let reply = create::create(session, lu, *size, identity, shape).await?;
                if_exists.check(reply, create::is_empty(session, lu)).await
            }
            Self::Add { lu, identity, if_exists } => {
                if_exists.check(create::add(session, lu, identity).await?)
            }
            Self::Ls { pool, .. } => info::list(session, pool.as_deref()).await,
            Self::Info { lu } => info::info(session, lu).await,
            Self::Move { lu, daemon, really } => place::move_to(session, lu, daemon, really.yes).await,
            Self::Pin { lu, daemon, really } => place::pin(session, lu, daemon.as_ref(), really.yes).await,
            Self::Unpin { lu } => place::unpin(session, lu).await,
            Self::Resume { lu } => place::resume(session, lu).await,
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
                let wanted = limits.requested()?;
                let changed =
                    session.change(|map, origin| change::lu::limit(map, origin, lu, &wanted)).await?;
                Ok(changed.into_reply())
            }
            Self::DetectZeroes { lu, state } => zeroes::set(session, lu, *state == Switch::On).await,
            Self::Snap(command) => command.run(session).await,
            Self::Group(command) => command.run(session).await,
            Self::Schedule(command) => command.run(session).await,
            Self::Op(command) => command.run(session).await,
            Self::Clone { source, new, data_pool, object_size, if_exists } => {
                clone::clone(session, source, new, data_pool.as_deref(), *object_size, *if_exists).await
            }
            Self::Flatten { lu, really } => flatten::flatten(session, lu, really.yes).await,
            Self::Resync { lu, really } => resync::resync(session, lu, really.yes).await,
            Self::Rename { lu, new, forget } => rename::rename(session, lu, new, *forget).await,
            Self::ForgetNames { lu } => rename::forget_names(session, lu).await,
            Self::Trash { lu, really } => trash::trash(session, lu, really.yes).await,
            Self::Restore { lu, unmapped } => trash::restore(session, lu, *unmapped).await,
            Self::Rm { lu, keep_image, really } => rm::remove(session, lu, *keep_image, really.yes).await,
        }
    }
}
