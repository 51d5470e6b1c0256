//! Decides how a migration continues, based on the headers of both images.
//!
//! Invariant: a new image that hosts may have written to is never recreated.
//!
//! librbd updates the old image's header first, and a commit clears the new image's migration record before it removes
//! the old image. So if the new image has no migration record, the old image's state tells why:
//! - Up to [`Prepared`](MigrationState::Prepared), the new image is a leftover of an interrupted
//!   `MigrationClient::undo`.
//! - In any later state, the new image holds all data.

use lusd_ceph::MigrationState;

/// The state of the source or destination image of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageState {
    /// The image does not exist, or its removal has begun.
    Gone,
    /// The image exists and has no migration record.
    Standalone,
    /// The image is the source or destination of a migration in this state.
    Migrating(MigrationState),
}

/// How a migration can continue, given the states of its images.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextAction {
    /// Hosts have not used a new image yet. Remove any leftovers of an earlier attempt, and create the new image.
    Prepare,
    /// The new image exists and hosts may have written to it, so the LU must switch to it.
    Switch,
    /// The LU already uses the new image, but a daemon may still be copying. Reopening the image stops that copy.
    Reopen,
    /// The LU already uses the new image and no copy is running.
    Continue,
    /// The migration has failed, or is being aborted outside of LUS.
    Failed,
    /// An image that the migration needs is missing.
    Lost,
}

/// Chooses the next action for an LU whose map entry points to the old image. The map may be out of date, for example
/// if it was restored from a backup.
pub(super) fn from_old(old: ImageState, new: ImageState) -> NextAction {
    use MigrationState::{Executed, Executing, Other, Prepared, Preparing};
    match (old, new) {
        (ImageState::Gone, _) | (ImageState::Migrating(Executing | Executed), ImageState::Gone) => {
            NextAction::Lost
        }
        (ImageState::Standalone, _) | (ImageState::Migrating(_), ImageState::Gone) => NextAction::Prepare,
        (
            ImageState::Migrating(Preparing | Prepared),
            ImageState::Standalone | ImageState::Migrating(Preparing),
        ) => NextAction::Prepare,
        (ImageState::Migrating(Executed), ImageState::Standalone) => NextAction::Switch,
        (ImageState::Migrating(Other), _)
        | (_, ImageState::Standalone | ImageState::Migrating(Preparing | Other)) => NextAction::Failed,
        (ImageState::Migrating(_), ImageState::Migrating(Prepared | Executing | Executed)) => {
            NextAction::Switch
        }
    }
}

/// Chooses the next action for an LU whose map entry points to the new image. `held` is true while the LU is not being
/// served.
pub(super) fn from_new(new: ImageState, held: bool) -> NextAction {
    match new {
        ImageState::Gone => NextAction::Lost,
        ImageState::Migrating(MigrationState::Preparing | MigrationState::Other) => NextAction::Failed,
        ImageState::Standalone
        | ImageState::Migrating(MigrationState::Prepared | MigrationState::Executed)
            if !held =>
        {
            NextAction::Continue
        }
        ImageState::Standalone | ImageState::Migrating(_) => NextAction::Reopen,
    }
}

/// Returns true if the new image can be removed because no data has been copied to it. `old` is the state in the old
/// image's header.
pub(super) fn may_undo(old: MigrationState, new: ImageState) -> bool {
    match old {
        MigrationState::Preparing | MigrationState::Prepared => {
            !matches!(new, ImageState::Migrating(MigrationState::Executing | MigrationState::Executed))
        }
        MigrationState::Other => new == ImageState::Gone,
        MigrationState::Executing | MigrationState::Executed => false,
    }
}

#[cfg(test)]
mod tests {
    use MigrationState::{Executed, Executing, Other, Prepared, Preparing};

    use super::*;

    const IMAGE_STATES: [ImageState; 7] = [
        ImageState::Gone,
        ImageState::Standalone,
        ImageState::Migrating(Preparing),
        ImageState::Migrating(Prepared),
        ImageState::Migrating(Executing),
        ImageState::Migrating(Executed),
        ImageState::Migrating(Other),
    ];

    #[test]
    fn resumed_migration_never_recreates_a_destination_that_hosts_may_have_written() {
        use NextAction::{Failed, Lost, Prepare, Switch};
        let expected = [
            (ImageState::Gone, [Lost; 7]),
            (ImageState::Standalone, [Prepare; 7]),
            (ImageState::Migrating(Preparing), [Prepare, Prepare, Prepare, Switch, Switch, Switch, Failed]),
            (ImageState::Migrating(Prepared), [Prepare, Prepare, Prepare, Switch, Switch, Switch, Failed]),
            (ImageState::Migrating(Executing), [Lost, Failed, Failed, Switch, Switch, Switch, Failed]),
            // After an interrupted migration commit, the new image has all the data but no migration header
            // (`Standalone`, the second column), so the LU switches to the new image.
            (ImageState::Migrating(Executed), [Lost, Switch, Failed, Switch, Switch, Switch, Failed]),
            (ImageState::Migrating(Other), [Prepare, Failed, Failed, Failed, Failed, Failed, Failed]),
        ];
        for (old, actions) in expected {
            assert_eq!(IMAGE_STATES.map(|new| from_old(old, new)), actions, "{old:?}");
            if let ImageState::Migrating(state) = old {
                for new in IMAGE_STATES.into_iter().filter(|new| from_old(old, *new) == Prepare) {
                    assert!(may_undo(state, new), "{old:?}, {new:?}: cannot be prepared again");
                }
            }
        }
    }

    #[test]
    fn migration_is_not_undone_once_copying_has_started() {
        for new in IMAGE_STATES {
            assert!(!may_undo(Executing, new) && !may_undo(Executed, new), "{new:?}");
            assert_eq!(may_undo(Other, new), new == ImageState::Gone, "{new:?}");
        }
        assert!(may_undo(Prepared, ImageState::Migrating(Prepared)), "just prepared, and never served");
        assert!(!may_undo(Prepared, ImageState::Migrating(Executing)));
    }

    #[test]
    fn resumed_migration_reopens_the_new_image_if_a_copy_may_still_run_or_the_lu_is_not_served() {
        use NextAction::{Continue, Failed, Lost, Reopen};
        let actions = |held| IMAGE_STATES.map(|new| from_new(new, held));
        assert_eq!(actions(false), [Lost, Continue, Failed, Continue, Reopen, Continue, Failed]);
        assert_eq!(actions(true), [Lost, Reopen, Failed, Reopen, Reopen, Reopen, Failed]);
    }
}
