//! Admin and Fabrics commands, which the controller answers without the task layer.

use bytes::Bytes;

use crate::command::{Sqe, admin, fabrics};
use crate::log::LogRequest;
use crate::{Status, feature, identify};

/// A command for [`crate::Queue::complete`]. An I/O queue delivers only the two for authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the commands and fields are the specification's")]
pub enum Request {
    PropertyGet { offset: u32, wide: bool },
    PropertySet { offset: u32, value: u64 },
    AuthenticationSend { cdw10: u32, message: Bytes },
    AuthenticationReceive { cdw10: u32, length: u32 },
    Identify { cns: u8, nsid: u32, csi: u8, controller_id: u16 },
    GetLogPage(LogRequest),
    GetFeatures { id: u8, select: u8, nsid: u32, cdw11: u32 },
    SetFeatures { id: u8, save: bool, nsid: u32, value: u32 },
    SetHostBehavior { save: bool, data: Bytes },
    KeepAlive,
    AsyncEvent,
    Abort { queue_id: u16, cid: u16 },
}

impl Request {
    pub(crate) fn parse(sqe: &Sqe, data: Bytes, is_admin_queue: bool) -> Result<Self, Status> {
        let (nsid, cdw10, cdw11) = (sqe.nsid(), sqe.dword(10), sqe.dword(11));
        let (id, specific, upper) = (cdw10 as u8, (cdw10 >> 8) as u8, (cdw10 >> 16) as u16);
        let length = sqe.data_len();
        let transfers =
            |bytes: u64| if bytes == u64::from(length) { Ok(()) } else { Err(Status::SGL_LENGTH_INVALID) };
        Ok(match (sqe.opcode(), sqe.fabrics_type()) {
            (_, Some(fabrics::AUTHENTICATION_SEND)) => {
                transfers(cdw11.into())?;
                Self::AuthenticationSend { cdw10, message: data }
            }
            (_, Some(fabrics::AUTHENTICATION_RECEIVE)) => {
                transfers(cdw11.into())?;
                Self::AuthenticationReceive { cdw10, length }
            }
            _ if !is_admin_queue => return Err(Status::INVALID_OPCODE),
            (_, Some(fabrics::PROPERTY_GET)) => Self::PropertyGet { offset: cdw11, wide: cdw10 & 7 != 0 },
            (_, Some(fabrics::PROPERTY_SET)) => Self::PropertySet { offset: cdw11, value: sqe.qword(12) },
            (admin::IDENTIFY, _) => {
                transfers(identify::LEN as u64)?;
                Self::Identify { cns: id, nsid, csi: (cdw11 >> 24) as u8, controller_id: upper }
            }
            (admin::GET_LOG_PAGE, _) => {
                transfers((u64::from(cdw11 << 16) + u64::from(upper) + 1) * 4)?;
                let (retain_event, specific) = (specific & 0x80 != 0, specific & 0x7f);
                Self::GetLogPage(LogRequest {
                    id,
                    nsid,
                    specific,
                    retain_event,
                    offset: sqe.qword(12),
                    length,
                })
            }
            (admin::GET_FEATURES, _) => Self::GetFeatures { id, select: specific & 7, nsid, cdw11 },
            (admin::SET_FEATURES, _) if id == feature::HOST_BEHAVIOR => {
                Self::SetHostBehavior { save: cdw10 >> 31 != 0, data }
            }
            (admin::SET_FEATURES, _) => Self::SetFeatures { id, save: cdw10 >> 31 != 0, nsid, value: cdw11 },
            (admin::KEEP_ALIVE, _) => Self::KeepAlive,
            (admin::ASYNC_EVENT, _) => Self::AsyncEvent,
            (admin::ABORT, _) => Self::Abort { queue_id: cdw10 as u16, cid: upper },
            _ => return Err(Status::INVALID_OPCODE),
        })
    }
}
