//! Task management functions.

use lus_load::iscsi::pdu::NO_TAG;
use lus_load::iscsi::request;

use super::{Initiator, op, tmf};

impl Initiator {
    /// Sends an immediate task management function (TMF); returns its task tag.
    pub(crate) fn submit_tmf(&mut self, function: u8, lun: u16, referenced: u32) -> u32 {
        let cmd_sn = self.cmd_sn;
        self.submit_tmf_for(function, lun, referenced, cmd_sn)
    }

    /// Like [`Initiator::submit_tmf`], with an explicit RefCmdSN.
    pub(crate) fn submit_tmf_for(&mut self, function: u8, lun: u16, referenced: u32, ref_cmd_sn: u32) -> u32 {
        let tag = self.tag();
        self.send_numbered(request::task_management(tag, function, lun, referenced, ref_cmd_sn));
        tag
    }

    /// Waits for a TMF response, and asserts that no command completed before it.
    #[track_caller]
    pub(crate) fn tmf_answer(&mut self, tag: u32) -> u8 {
        self.tmf_answer_with(tag).0
    }

    /// As [`Initiator::tmf_answer`], with the additional response information (RFC 7144 5.3).
    #[track_caller]
    pub(crate) fn tmf_answer_with(&mut self, tag: u32) -> (u8, [u8; 3]) {
        let pdu = self.expect_pdu(op::TASK_MANAGEMENT_RESPONSE);
        assert_eq!(pdu.tag(), tag);
        assert!(self.answers.is_empty(), "answered: {:?}", self.answers);
        (pdu.header[2], [pdu.header[8], pdu.header[9], pdu.header[10]])
    }

    #[track_caller]
    pub(crate) fn tmf(&mut self, function: u8, lun: u16) -> u8 {
        let tag = self.submit_tmf(function, lun, NO_TAG);
        self.tmf_answer(tag)
    }

    #[track_caller]
    pub(crate) fn abort(&mut self, lun: u16, task: u32) -> u8 {
        let tag = self.submit_tmf(tmf::ABORT_TASK, lun, task);
        self.tmf_answer(tag)
    }
}
