//! The ways in which the protocols differ, as far as the task layer must know them.

/// The behaviour of a host's protocol. It also applies to the host's forwarded commands.
#[derive(Debug)]
pub(crate) struct Profile {
    /// The target can lower the number of commands that the host may send.
    pub(crate) can_shrink_window: bool,
    /// A command needs a status even if another host has aborted it.
    pub(crate) reports_aborts: bool,
    /// A unit attention fails a command. Otherwise it becomes an event, and the command is repeated.
    pub(crate) has_unit_attentions: bool,
    /// Hosts lower their queue depth for an LU after TASK SET FULL. Otherwise they see an error.
    pub(crate) has_task_set_full: bool,
    /// The host gives up all commands of a path together and repeats them at once. A ping's answer then vouches for
    /// each command, and changes need the [writer role](crate::writer). Otherwise each command has its own timeout.
    pub(crate) abandons_whole_paths: bool,
}

impl Profile {
    pub(crate) const ISCSI: Self = Self {
        can_shrink_window: true,
        reports_aborts: false,
        has_unit_attentions: true,
        has_task_set_full: true,
        abandons_whole_paths: false,
    };

    pub(crate) const NVME: Self = Self {
        can_shrink_window: false,
        reports_aborts: true,
        has_unit_attentions: false,
        has_task_set_full: false,
        abandons_whole_paths: true,
    };
}
