//! Task management functions (RFC 7143 11.5, 11.6). This module resolves the referenced task; the daemon validates and
//! executes the function.

use lusd_sam::{Referenced, TmfFunction, TmfRequest, TmfResponse};

use super::{Connection, Phase};
use crate::bhs::{Bhs, RESERVED_TAG};
use crate::error::ProtocolError;
use crate::event::Event;
use crate::pdu::{TaskManagementRequest, TaskManagementResponse, protocol_level_min};
use crate::session::shared::CmdSnPosition;
use crate::session::tasks::Task;

impl Connection {
    /// True if an immediate task management function that affects multiple tasks must wait for earlier commands. Such a
    /// function covers all tasks with a lower CmdSN, including those still in transit on other connections (RFC 7143
    /// 11.5.1).
    pub(super) fn waits_for_commands(&self, bhs: &Bhs) -> bool {
        let function = TaskManagementRequest::parse(bhs).function;
        bhs.immediate()
            && function.is_some_and(|function| !function.names_a_task())
            && self.session.window.must_wait(CmdSnPosition::of(bhs))
    }

    pub(super) fn handle_tmf(&mut self, bhs: &Bhs) -> Result<(), ProtocolError> {
        let pdu = TaskManagementRequest::parse(bhs);
        if pdu.initiator_task_tag == RESERVED_TAG {
            return Err(ProtocolError::ReservedTag);
        }
        self.check_tag(pdu.initiator_task_tag)?;
        self.check_immediate()?;
        self.diagnostics.tmf_received(&pdu);
        if pdu.function == Some(TmfFunction::AbortTask)
            && self.pending_requests.contains(&pdu.referenced_task_tag)
        {
            // A task management function cannot abort another one (RFC 7143 11.5.1).
            self.send_tmf_response(pdu.initiator_task_tag, TmfResponse::FunctionRejected, [0; 3]);
            return Ok(());
        }
        let function = match pdu.function {
            // Reassigning a task to another connection requires error recovery level 2 (RFC 7143 11.5.6).
            Some(TmfFunction::TaskReassign) => {
                let response = TmfResponse::TaskAllegianceReassignmentNotSupported;
                self.send_tmf_response(pdu.initiator_task_tag, response, [0; 3]);
                return Ok(());
            }
            Some(function) if protocol_level_min(function) <= self.params.protocol_level => function,
            _ => {
                let response = TmfResponse::FunctionNotSupported;
                self.send_tmf_response(pdu.initiator_task_tag, response, [0; 3]);
                return Ok(());
            }
        };
        let referenced =
            if function.names_a_task() { self.referenced(&pdu, function) } else { Referenced::Nothing };
        let affects = |task: &Task| match function {
            TmfFunction::AbortTask => task.initiator_task_tag == pdu.referenced_task_tag,
            TmfFunction::AbortTaskSet | TmfFunction::ClearTaskSet | TmfFunction::LogicalUnitReset => {
                task.lun == pdu.lun
            }
            TmfFunction::TargetWarmReset | TmfFunction::TargetColdReset | TmfFunction::ItNexusReset => true,
            _ => false,
        };
        for response in self.deferred.iter_mut().filter(|response| affects(&response.task)) {
            response.aborted_by = Some(pdu.initiator_task_tag);
        }
        self.pending_requests.push(pdu.initiator_task_tag);
        self.events.push_back(Event::TaskManagement(TmfRequest {
            command_id: pdu.initiator_task_tag,
            function,
            lun: pdu.lun,
            referenced,
            referenced_command_id: pdu.referenced_task_tag,
            referenced_command_sn: pdu.ref_cmd_sn,
            command_sn: pdu.cmd_sn,
            immediate: pdu.immediate,
        }));
        Ok(())
    }

    /// Looks up the task that a task management request refers to. If the command may still be in transit, ABORT TASK
    /// marks the command's CmdSN as received (RFC 7143 11.5.5).
    fn referenced(&mut self, pdu: &TaskManagementRequest, function: TmfFunction) -> Referenced {
        if let Some(tag) = self.session.tasks.find(pdu.referenced_task_tag) {
            return Referenced::Task(tag);
        }
        let window = &self.session.window;
        if window.holds(pdu.ref_cmd_sn) && pdu.ref_cmd_sn.is_before(pdu.cmd_sn) {
            if function == TmfFunction::AbortTask {
                window.mark_received(pdu.ref_cmd_sn);
            }
            return Referenced::NotReceived;
        }
        Referenced::NotInTask
    }

    /// Answers an [`Event::TaskManagement`]. Call this after the affected tasks have ended.
    ///
    /// # Panics
    /// If no function with this initiator task tag is pending.
    pub fn tmf_response(&mut self, initiator_task_tag: u32, response: TmfResponse) {
        self.tmf_response_with(initiator_task_tag, response, [0; 3]);
    }

    /// As [`Connection::tmf_response`], with the additional response information of QUERY ASYNCHRONOUS EVENT.
    ///
    /// # Panics
    /// If no function with this initiator task tag is pending.
    pub fn tmf_response_with(&mut self, initiator_task_tag: u32, response: TmfResponse, additional: [u8; 3]) {
        if self.phase == Phase::Closed {
            return;
        }
        self.remove_pending_request(initiator_task_tag);
        if matches!(response, TmfResponse::FunctionComplete | TmfResponse::TaskDoesNotExist) {
            // No response to an aborted task may follow the response to the function.
            self.drop_deferred_responses(|deferred| deferred.aborted_by == Some(initiator_task_tag));
        }
        self.send_tmf_response(initiator_task_tag, response, additional);
    }

    pub(super) fn remove_pending_request(&mut self, initiator_task_tag: u32) {
        let Some(i) = self.pending_requests.iter().position(|tag| *tag == initiator_task_tag) else {
            panic!("request {initiator_task_tag:#x} was answered already");
        };
        self.pending_requests.swap_remove(i);
    }

    fn send_tmf_response(&mut self, initiator_task_tag: u32, response: TmfResponse, additional: [u8; 3]) {
        self.diagnostics.tmf_answered(initiator_task_tag, response);
        let sns = self.advance_sns();
        let pdu = TaskManagementResponse { response, additional, initiator_task_tag, sns };
        self.out.push(pdu.to_bhs(), &[]);
    }
}
