//! Implements [`Transport`] for [`Connection`], the interface through which the SCSI layer uses a connection.

use lusd_sam::{DataOut, Response, Serial, TaskInfo, TaskTag, TmfResponse, Transport};

use super::Connection;
use crate::event::AsyncEvent;
use crate::params::TaskReporting;

impl Transport for Connection {
    #[inline]
    fn accept(&mut self, tag: TaskTag, data_out: DataOut) {
        Self::accept(self, tag, data_out);
    }

    #[inline]
    fn accept_whole(&mut self, tag: TaskTag, len: u32) -> Option<&[u8]> {
        Self::accept_whole(self, tag, len)
    }

    #[inline]
    fn solicit(&mut self, tag: TaskTag) {
        Self::solicit(self, tag);
    }

    #[inline]
    fn cancel_data_out(&mut self, tag: TaskTag) -> bool {
        Self::cancel_data_out(self, tag)
    }

    #[inline]
    fn respond(&mut self, tag: TaskTag, response: Response<'_>) {
        Self::respond(self, tag, response);
    }

    #[inline]
    fn abandon(&mut self, tag: TaskTag) {
        Self::abandon(self, tag);
    }

    #[inline]
    fn task(&self, tag: TaskTag) -> Option<TaskInfo> {
        Self::task(self, tag)
    }

    #[inline]
    fn tasks(&self) -> impl Iterator<Item = TaskInfo> {
        Self::tasks(self)
    }

    #[inline]
    fn tasks_len(&self) -> usize {
        Self::tasks_len(self)
    }

    #[inline]
    fn command_window(&self) -> u32 {
        self.config.command_window
    }

    #[inline]
    fn allow_commands(&mut self, commands: u32) {
        Self::allow_commands(self, commands);
    }

    fn report(&mut self, lun: u64, sense: &[u8]) {
        self.send_async(AsyncEvent::Scsi { lun, sense });
    }

    #[inline]
    fn uses_fast_abort(&self) -> bool {
        self.params.task_reporting == TaskReporting::FastAbort
    }

    fn report_termination(&mut self, lun: u64) {
        self.send_async(AsyncEvent::TaskTermination { lun });
    }

    fn tmf_response_with(&mut self, initiator_task_tag: u32, response: TmfResponse, additional: [u8; 3]) {
        Self::tmf_response_with(self, initiator_task_tag, response, additional);
    }

    fn logout_complete(&mut self) {
        Self::logout_complete(self);
    }

    fn logout_other_complete(&mut self, initiator_task_tag: u32, found: bool) {
        Self::logout_other_complete(self, initiator_task_tag, found);
    }

    #[inline]
    fn wakes_others(&self) -> bool {
        Self::wakes_others(self)
    }

    fn would_defer_response(&self, tag: TaskTag) -> bool {
        self.is_current(tag) && self.framer.awaits_data()
            || self.session.tasks.get(tag).is_some_and(|task| task.awaits_unsolicited)
    }

    fn take_dropped_sense(&mut self) -> Option<(u64, Box<[u8]>)> {
        self.dropped_sense.pop_front()
    }

    fn abort_deferred_responses(&mut self, is_aborted: impl Fn(TaskInfo) -> bool) {
        self.drop_deferred_responses(|it| is_aborted(crate::session::tasks::info(it.tag, &it.task)));
    }

    fn has_deferred_responses(&self) -> bool {
        !self.deferred.is_empty()
    }

    #[inline]
    fn next_status_sn(&self) -> Serial {
        Self::next_stat_sn(self)
    }

    #[inline]
    fn is_acknowledged(&self, stat_sn: Serial) -> bool {
        Self::is_acknowledged(self, stat_sn)
    }

    fn ping(&mut self) {
        Self::ping(self);
    }
}
