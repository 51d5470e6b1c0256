//! The SCSI commands that hosts send, encoded without the daemon's code.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use crate::data_path::cluster::identity;
use crate::data_path::disk::{BLOCK_BYTES, EXTENT_BYTES, source_lba};
use crate::data_path::log::Io;
use crate::iscsi::host::{Command, Op};

/// The service actions of PERSISTENT RESERVE OUT. Reservations are Write Exclusive - Registrants Only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Reserve = 1,
    Release = 2,
    Clear = 3,
    Preempt = 4,
    PreemptAndAbort = 5,
    /// REGISTER AND IGNORE EXISTING KEY.
    Register = 6,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    TestUnitReady,
    Io(Op, Range<usize>),
    /// EXTENDED COPY between two LUs, with one segment for each extent.
    Copy {
        from: usize,
        to: usize,
        extents: Range<usize>,
    },
    Reserve6,
    Release6,
    Persistent(Action),
    ReadKeys,
    ReadReservation,
    /// MODE SELECT for the TAS bit of the Control mode page.
    SetTas(bool),
    SenseControlPage,
}

/// The CDB, the Data-Out, and the length of the Data-In.
type Encoded = (Vec<u8>, Bytes, usize);

impl Request {
    pub(super) fn io(&self) -> Io {
        match self.clone() {
            Self::Io(Op::Read, extents) => Io::Read(extents),
            Self::Io(_, extents) => Io::Write(extents),
            Self::Copy { from, to, extents } => Io::Copy { from, to, extents },
            _ => Io::None,
        }
    }

    /// Encodes the request of `host`. A write or copy stores `number`. A preemption names the other host.
    pub(super) fn encode(&self, host: usize, number: u64) -> Encoded {
        const REPORT_BYTES: u8 = 255;
        let plain = |cdb: &[u8], read: u8| (cdb.to_vec(), Bytes::new(), read.into());
        match self {
            Self::TestUnitReady => plain(&[0], 0),
            Self::Io(op, extents) => {
                let (cdb, data, read_bytes) = Command::patient(*op, extents.clone()).encode(number);
                (cdb.into(), data, read_bytes)
            }
            Self::Copy { from, to, extents } => copy([*from, *to], number, extents.clone()),
            Self::Reserve6 => plain(&[0x16], 0),
            Self::Release6 => plain(&[0x17], 0),
            Self::Persistent(action) => persistent(*action, host),
            Self::ReadKeys => plain(&[0x5e, 0, 0, 0, 0, 0, 0, 0, REPORT_BYTES], REPORT_BYTES),
            Self::ReadReservation => plain(&[0x5e, 1, 0, 0, 0, 0, 0, 0, REPORT_BYTES], REPORT_BYTES),
            Self::SetTas(is_set) => {
                let page = [0, 0, 0, 0, 0x0a, 10, 0x22, 0x10, 0, u8::from(*is_set) << 6, 0, 0, 0, 0, 0, 0];
                (vec![0x15, 0x10, 0, 0, page.len() as u8], page.to_vec().into(), 0)
            }
            Self::SenseControlPage => plain(&[0x1a, 8, 0x0a, 0, REPORT_BYTES], REPORT_BYTES),
        }
    }
}

fn persistent(action: Action, host: usize) -> Encoded {
    const WRITE_EXCLUSIVE_REGISTRANTS_ONLY: u8 = 5;
    let key = |host: usize| host as u64 + 1;
    let named = match action {
        Action::Register => key(host),
        Action::Preempt | Action::PreemptAndAbort => key(1 - host),
        Action::Reserve | Action::Release | Action::Clear => 0,
    };
    let list = [key(host), named, 0].map(u64::to_be_bytes).concat();
    (
        vec![0x5f, action as u8, WRITE_EXCLUSIVE_REGISTRANTS_ONLY, 0, 0, 0, 0, 0, list.len() as u8],
        list.into(),
        0,
    )
}

fn copy(lus: [usize; 2], number: u64, extents: Range<usize>) -> Encoded {
    const NO_LIST_ID: u8 = 0x18;
    const BLOCKS: u64 = (EXTENT_BYTES / BLOCK_BYTES) as u64;
    let mut list = vec![0, NO_LIST_ID, 0, 64, 0, 0, 0, 0];
    list.put_u32(extents.len() as u32 * 28);
    list.put_u32(0);
    for naa in lus.map(|lu| identity(lu).naa()) {
        list.put_slice(&[0xe4, 0, 0, 0, 1, 3, 0, naa.as_bytes().len() as u8]);
        list.put_slice(naa.as_bytes());
        list.put_bytes(0, 20 - naa.as_bytes().len());
        list.put_u32(BLOCK_BYTES as u32);
    }
    for extent in extents {
        list.put_slice(&[2, 0, 0, 24, 0, 0, 0, 1, 0, 0, 0, BLOCKS as u8]);
        list.put_u64(source_lba(lus[0], number));
        list.put_u64(extent as u64 * BLOCKS);
    }
    let mut cdb = vec![0x83, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    cdb.put_u32(list.len() as u32);
    (cdb, list.into(), 0)
}
