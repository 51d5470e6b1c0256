//! The command numbering that the connections of a session share (RFC 7143 4.2.2.1).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use lus_load::iscsi::pdu::{Pdu, field};

pub(super) struct Numbering {
    /// 0 until the first connection has logged in.
    pub(super) tsih: Cell<u16>,
    /// The next CmdSN. A command's task tag is its CmdSN.
    pub(super) cmd_sn: Cell<u32>,
    max_cmd_sn: Cell<u32>,
    immediate_tag: Cell<u32>,
    /// When the target first sent each ExpCmdSN.
    acknowledged: RefCell<BTreeMap<u32, Duration>>,
}

impl Default for Numbering {
    fn default() -> Self {
        Self {
            tsih: Cell::new(0),
            cmd_sn: Cell::new(1),
            max_cmd_sn: Cell::new(0),
            immediate_tag: Cell::new(1 << 29),
            acknowledged: RefCell::default(),
        }
    }
}

impl Numbering {
    /// Takes the numbers from a PDU that the target sent at `sent`.
    pub(super) fn update(&self, pdu: &Pdu, sent: Duration) {
        self.max_cmd_sn.update(|known| known.max(pdu.u32_at(field::MAX_CMD_SN)));
        self.acknowledged.borrow_mut().entry(pdu.u32_at(field::EXP_CMD_SN)).or_insert(sent);
    }

    /// Returns a new tag for a request that has no CmdSN of its own.
    pub(super) fn immediate_tag(&self) -> u32 {
        self.immediate_tag.replace(self.immediate_tag.get() + 1)
    }

    /// Returns how many more commands the host may send.
    pub(super) fn window(&self) -> u32 {
        (self.max_cmd_sn.get() + 1).saturating_sub(self.cmd_sn.get())
    }

    /// Returns when the target first acknowledged the command `cmd_sn`.
    pub(super) fn acknowledged(&self, cmd_sn: u32) -> Option<Duration> {
        self.acknowledged.borrow().range(cmd_sn + 1..).map(|(_, sent)| *sent).min()
    }
}
