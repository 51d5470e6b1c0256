//! Rules for which administrative operations may run on an LU, depending on its state and that of its parents and
//! clones.
//!
//! [`Operation::rule`] is the conflict table. A command checks the table and records itself in the LU in a single map
//! change ([`change::operation::begin`](crate::change::operation::begin)), so two administrators cannot race.
//! `lus-map/README.md` shows the table.

use std::fmt;

use crate::map::LusMap;
use crate::model::disk_group::DiskGroup;
pub use crate::model::operation::{
    ANCESTORS_MAX, COMMAND_BYTES_MAX, OPERATION_WRITER, RUNNING_MAX, RunningOperation,
};
use crate::model::{Backend, Lu};
use crate::value::id::{ClientAddr, LuId, LuName};

macro_rules! operations {
    ($($operation:ident $name:literal;)+) => {
        /// A kind of administrative operation on an LU.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Operation {
            $(#[doc = concat!("`", $name, "`.")] $operation,)+
        }

        impl Operation {
            /// All operations, in the order of the documentation.
            pub const ALL: &[Self] = &[$(Self::$operation),+];

            /// The operation's name, as shown in messages and stored in the map.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$operation => $name,)+
                }
            }
        }
    };
}

operations! {
    Snapshot "snap create";
    RemoveSnapshot "snap rm";
    Rollback "snap rollback";
    GroupSnapshot "group snap create";
    GroupRollback "group snap rollback";
    ScheduledSnapshot "scheduled snapshot";
    Clone "clone";
    Flatten "flatten";
    Grow "resize (grow)";
    Shrink "resize (shrink)";
    Resync "resync";
    Migrate "migrate";
    AbortMigration "migrate --abort";
    Rename "rename";
    Release "release";
    Reacquire "reacquire";
    Trash "trash";
    Restore "restore";
    Remove "rm";
    Detach "rm --keep-image";
}

/// A state of an LU that can conflict with an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The LU was released with `lus lu release`: no daemon serves it, and `rbd` may use its image.
    Released,
    /// The LU was moved to the trash with `lus lu trash`.
    Trashed,
    /// `lus lu migrate` has started and not finished, whether or not the command is still running.
    Migrating,
    /// A migration is switching the LU between its two images, which takes a few seconds.
    Switching,
    /// The LU's image is being migrated outside LUS, with `rbd migration`.
    RbdMigration,
    /// The LU's disk group has a rollback that has started and not finished, whether or not the command is still running.
    GroupRollingBack,
    /// The given operation is in progress.
    Busy(Operation),
}

/// The conflict rules for one operation.
#[derive(Debug, Clone, Copy)]
pub struct Rule {
    /// The operations that may already be running on the LU when this one starts. All others conflict.
    pub concurrent: &'static [Operation],
    /// The states of the LU itself that block the operation.
    pub disk: &'static [State],
    /// The states that block the operation if any LU in this clone's parent chain is in one of them.
    pub ancestors: &'static [State],
    /// The states that block the operation if any direct or indirect clone of the LU is in one of them.
    pub descendants: &'static [State],
}

impl Operation {
    /// Returns the rules for which other operations and LU states conflict with this operation.
    pub fn rule(self) -> Rule {
        use Operation::{Clone, Flatten, Grow, Migrate, Reacquire, RemoveSnapshot, Rename, Snapshot};
        use State::{Busy, Migrating, RbdMigration, Released, Switching, Trashed};
        // An open clone reads its ancestors' headers only once. If two images of one clone chain were flattened or
        // migrated concurrently, one operation could copy from a stale view of the chain.
        const CHANGING: &[State] = &[Busy(Flatten), Busy(Migrate), Migrating, RbdMigration];
        let row = |concurrent, disk| Rule { concurrent, disk, ancestors: &[], descendants: &[] };
        match self {
            Snapshot => row(&[Snapshot, RemoveSnapshot, Clone, Flatten, Grow, Migrate, Rename], &[Switching]),
            RemoveSnapshot => row(&[Snapshot, RemoveSnapshot, Flatten, Grow, Migrate, Rename], &[Switching]),
            Self::Rollback => row(&[], &[Trashed, Migrating, RbdMigration]),
            // The owners take the snapshots, so every member must be in service. A migration could stop that at any time.
            Self::GroupSnapshot | Self::ScheduledSnapshot => row(
                &[Snapshot, RemoveSnapshot, Clone, Flatten, Grow, Rename],
                &[Released, Trashed, Migrating, RbdMigration],
            ),
            Self::GroupRollback => row(&[], &[Trashed, Migrating, RbdMigration]),
            // A clone of a migrating image keeps reading from the old image, which the migration removes.
            Clone => Rule {
                ancestors: &[Migrating, RbdMigration],
                ..row(&[Snapshot, Clone, Grow], &[Trashed, Migrating, RbdMigration])
            },
            // During a migration, librbd's flatten copies nothing from the parent, yet still detaches the image from
            // the parent. A second flatten could detach it while the first one's copy-ups are in flight.
            Flatten => Rule {
                ancestors: CHANGING,
                descendants: CHANGING,
                ..row(&[Snapshot, RemoveSnapshot, Grow, Rename, Reacquire], &[Migrating, RbdMigration])
            },
            Grow => row(&[Snapshot, RemoveSnapshot, Clone, Flatten, Migrate, Rename], &[Switching]),
            // A migration's source image keeps its size, so data cut off by a shrink would reappear.
            Self::Shrink => row(&[], &[Migrating, RbdMigration]),
            // A new copy must not begin during a change that needs one, or the removal of a snapshot.
            Self::Resync => row(&[], &[Trashed, Migrating, RbdMigration]),
            Migrate => Rule { ancestors: CHANGING, ..row(&[], &[Released, Trashed]) },
            Self::AbortMigration => Rule { ancestors: CHANGING, ..row(&[], &[]) },
            Rename => row(&[Snapshot, RemoveSnapshot, Flatten, Grow, Migrate], &[Trashed, Switching]),
            Self::Release | Self::Detach => row(&[], &[Migrating]),
            Reacquire | Self::Restore => row(&[Snapshot, RemoveSnapshot, Clone, Flatten, Grow], &[Migrating]),
            Self::Trash | Self::Remove => row(&[], &[Migrating, RbdMigration]),
        }
    }

    /// Whether the operation's duration depends on the amount of data. A conflicting `lus` command waits for a short
    /// operation to end, but fails if the operation is a long one.
    pub fn is_long(self) -> bool {
        matches!(
            self,
            Self::Rollback
                | Self::GroupRollback
                | Self::Flatten
                | Self::Shrink
                | Self::Migrate
                | Self::AbortMigration
                | Self::Remove
        )
    }

    /// Whether this operation's record in the map must be kept after its `lus` command was interrupted, until an
    /// administrator resumes or clears the operation.
    ///
    /// The daemon that owns the LU continues a flatten after the `lus` command has died. Other operations either stop
    /// with their command or keep their own persistent state, so the next command may drop their records.
    pub fn outlives_its_command(self) -> bool {
        self == Self::Flatten
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Released => f.write_str("is released"),
            Self::Trashed => f.write_str("is in the trash"),
            Self::Migrating => f.write_str("is migrating"),
            Self::Switching => f.write_str("is switching to its other image"),
            Self::RbdMigration => f.write_str("is being migrated with 'rbd migration'"),
            Self::GroupRollingBack => f.write_str("is in a disk group with an unfinished rollback"),
            Self::Busy(operation) => write!(f, "is busy with '{operation}'"),
        }
    }
}

impl RunningOperation {
    /// The kind of operation, or `None` if this version of LUS does not know its name.
    pub fn kind(&self) -> Option<Operation> {
        Operation::ALL.iter().copied().find(|operation| operation.name() == self.operation)
    }
}

/// How another LU is related to the LU that a command operates on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The same LU.
    Itself,
    /// The other LU's image is an ancestor of the command's image.
    Ancestor,
    /// The other LU's image is a direct or indirect clone of the command's image.
    Descendant,
}

/// Image state that a `lus` command read from RBD because the map does not have it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// The LUs whose images are ancestors of this LU's image.
    pub ancestors: Vec<LuId>,
    /// States found in the RBD headers of this image, its ancestors and its clones, each with the image's name.
    pub states: Vec<(Relation, String, State)>,
    /// The LU's migration cannot continue because one of its images is missing.
    pub migration_is_lost: bool,
}

/// A conflict that prevents an operation from starting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The rejected operation.
    pub operation: Operation,
    /// The LU of the rejected operation.
    pub lu: LuName,
    /// Name of the LU or image that causes the conflict.
    pub other: String,
    /// How `other` is related to `lu`.
    pub relation: Relation,
    /// The state of `other` that blocks the operation. `None` if `other` runs an operation that only a newer version of
    /// LUS knows.
    pub state: Option<State>,
    /// If the conflict is with another running operation: the ID of that operation's LU, and the operation.
    pub running: Option<(LuId, RunningOperation)>,
    /// The command that resolves the conflict, if there is one.
    pub remedy: Option<String>,
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, lu, other, .. } = self;
        write!(f, "'{operation}' is not possible now: ")?;
        match self.relation {
            Relation::Itself => write!(f, "logical unit {lu} ")?,
            Relation::Ancestor => write!(f, "{lu} reads from {other}, which ")?,
            Relation::Descendant => write!(f, "{other} reads from {lu}, and ")?,
        }
        match (&self.running, self.state) {
            (Some((_, running)), _) => {
                write!(f, "is busy with '{}' since {}", running.operation, running.since)?
            }
            (None, Some(state)) => write!(f, "{state}")?,
            (None, None) => f.write_str("is busy")?,
        }
        self.remedy.as_ref().map_or(Ok(()), |remedy| write!(f, "; first: {remedy}"))
    }
}

impl Lu {
    /// Whether `client` belongs to a `lus` command that is operating on this LU.
    pub fn has_command(&self, client: &ClientAddr) -> bool {
        let migration = self.migration.iter().map(|migration| &migration.by);
        self.operations.iter().map(|running| &running.by).chain(migration).any(|by| by == client)
    }

    /// The LU's states according to the map, excluding `State::Busy`.
    fn states(&self) -> Vec<State> {
        let is_moving = self.operations.iter().any(|running| running.kind() == Some(Operation::Migrate));
        let Some(migration) = &self.migration else {
            let released = self.released && self.trashed.is_none();
            let states = [
                (released, State::Released),
                (self.trashed.is_some(), State::Trashed),
                (is_moving, State::Switching),
            ];
            return states.into_iter().filter_map(|(holds, state)| holds.then_some(state)).collect();
        };
        let has_old_image =
            matches!(&self.backend, Backend::Rbd { image_id, .. } if *image_id == migration.from_id);
        match self.released || migration.abort.is_some() || (has_old_image && is_moving) {
            true => vec![State::Migrating, State::Switching],
            false => vec![State::Migrating],
        }
    }

    /// The command that an administrator can run to take the LU out of `state`.
    fn remedy(&self, state: State) -> Option<String> {
        let name = self.name();
        match state {
            State::Released => Some(crate::command!("lus lu reacquire {}", name)),
            State::Trashed => Some(crate::command!("lus lu restore {}", name)),
            State::Migrating | State::Switching => {
                self.migration.as_ref().map(|migration| migration.command(&name))
            }
            State::RbdMigration | State::GroupRollingBack | State::Busy(_) => None,
        }
    }
}

impl LusMap {
    /// Whether `lus` commands record their running operations in the map. During an upgrade of LUS the commands only
    /// check for conflicts, because older daemons cannot modify an LU entry that lists an operation.
    pub fn records_operations(&self) -> bool {
        self.upgrade_writer_limit().is_none_or(|kept| kept >= OPERATION_WRITER)
            && self.daemons_know_operations()
    }

    /// Whether all daemons that are up support [`OPERATION_WRITER`], the map format that records running operations.
    pub fn daemons_know_operations(&self) -> bool {
        self.daemons().all(|daemon| !daemon.state.is_up() || daemon.writer >= OPERATION_WRITER)
    }
}

/// Checks whether `operation` may start on `lu`.
///
/// # Errors
/// The first conflict found. Running operations are checked first, so that the caller can wait for them, or remove them
/// from the map if they were interrupted.
pub fn check(map: &LusMap, lu: &Lu, operation: Operation, observed: &Observed) -> Result<(), Box<Conflict>> {
    let rule = operation.rule();
    let conflict = |relation, other: String, state, running, remedy| {
        Err(Box::new(Conflict { operation, lu: lu.name(), other, relation, state, running, remedy }))
    };
    let states_of = |relation| match relation {
        Relation::Itself => rule.disk,
        Relation::Ancestor => rule.ancestors,
        Relation::Descendant => rule.descendants,
    };
    let ancestors = || observed.ancestors.iter().filter_map(|id| map.lu(id));
    let own = lu.operations.iter().map(|running| (Relation::Itself, lu, running));
    let above =
        ancestors().flat_map(|lu| lu.operations.iter().map(move |running| (Relation::Ancestor, lu, running)));
    let below = map.lus().filter(|_| !rule.descendants.is_empty());
    let below =
        below.flat_map(|lu| lu.operations.iter().map(move |running| (Relation::Descendant, lu, running)));
    for (relation, other, running) in
        own.chain(above).chain(below.filter(|(_, _, running)| running.ancestors.contains(&lu.id)))
    {
        let allowed = match (relation, running.kind()) {
            (_, None) => false,
            (Relation::Itself, Some(kind)) => rule.concurrent.contains(&kind),
            (_, Some(kind)) => !states_of(relation).contains(&State::Busy(kind)),
        };
        if !allowed {
            let state = running.kind().map(State::Busy);
            return conflict(
                relation,
                other.name().to_string(),
                state,
                Some((other.id, running.clone())),
                None,
            );
        }
    }
    // An unfinished group rollback excludes every other operation, so that its members and snapshots stay as they are.
    let rollback = map.disk_group_of(&lu.id).and_then(DiskGroup::rollback_command);
    if rollback.is_some() && operation != Operation::GroupRollback {
        return conflict(
            Relation::Itself,
            lu.name().to_string(),
            Some(State::GroupRollingBack),
            None,
            rollback,
        );
    }
    let itself = Some((Relation::Itself, lu)).filter(|_| !observed.migration_is_lost);
    for (relation, other) in itself.into_iter().chain(ancestors().map(|lu| (Relation::Ancestor, lu))) {
        if let Some(state) = other.states().into_iter().find(|state| states_of(relation).contains(state)) {
            return conflict(relation, other.name().to_string(), Some(state), None, other.remedy(state));
        }
    }
    for (relation, other, state) in &observed.states {
        let refused = match (relation, state) {
            // Only a repeated command removes the mark that an interrupted one has left on the image.
            (Relation::Itself, State::Busy(kind)) => *kind != operation && !rule.concurrent.contains(kind),
            _ => states_of(*relation).contains(state),
        };
        if refused {
            let remedy = match state {
                State::Busy(Operation::Flatten) => Some(crate::command!("lus lu flatten {}", other)),
                State::RbdMigration => {
                    Some(crate::command!("rbd migration execute {} && rbd migration commit {}", other, other))
                }
                _ => other.parse().ok().and_then(|name| map.lu_named(&name)?.remedy(*state)),
            };
            return conflict(*relation, other.clone(), Some(*state), None, remedy);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
