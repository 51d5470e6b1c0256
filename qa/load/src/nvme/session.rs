//! A controller with one I/O queue, as a session of the load generator.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::connection::{Connection, Controller, NQN_LEN_MAX, Parameters};
use super::field;
use super::queue::{Queue, slot};
use super::request::{Request, op};
use crate::drive::{Capacity, connect};
use crate::iscsi::task::Command;
use crate::options::Options;
use crate::session::{Completion, GOOD};
use crate::stream::Stream;
use crate::wire::Input;

/// The interval equals Linux's default, so that an idle controller causes the same work.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(2500);
/// Longer than Linux's 5 s, because the machine may be overloaded on purpose.
const KATO: Duration = Duration::from_secs(30);

pub(crate) struct Session {
    pub controller: Controller<Stream>,
    pub queue: Queue,
    pub completions: Vec<Completion>,
    /// The commands in flight with their submission times, by slot.
    commands: Vec<Option<(Command, Instant)>>,
    /// The block size in bytes, which all namespaces of a run share.
    block: u64,
}

/// Converts a LUN in SCSI's wire format to the namespace id with the same number.
fn namespace(lun: u64) -> u32 {
    (lun >> 48) as u32 & 0x3fff
}

impl Session {
    /// Creates a controller on `admin`. Also returns the socket and the receive buffer of its I/O queue.
    pub(crate) fn connect(
        options: &Options,
        admin: Stream,
        index: u16,
    ) -> anyhow::Result<(Self, Stream, Input)> {
        let (host, subsystem) = (options.initiator_name(index), options.url.target.clone());
        ensure!(host.len().max(subsystem.len()) <= NQN_LEN_MAX, "an NQN has at most {NQN_LEN_MAX} bytes");
        let parameters = Parameters { host, subsystem, digests: options.digests(), kato: KATO };
        let mut controller = Controller::connect(admin, parameters)?;
        controller.request_queues(1)?;
        let depth = options.iodepth.max(1) as u16;
        let Connection { stream, input, queue } =
            controller.connect_queue(connect(options, index)?, 1, depth)?;
        controller.enable_events()?;
        let commands = vec![None; depth.into()];
        Ok((Self { controller, queue, completions: Vec::new(), commands, block: 512 }, stream, input))
    }

    /// Reads a namespace's capacity.
    pub(crate) fn probe(&mut self, lun: u64) -> anyhow::Result<Capacity> {
        let data = self.controller.admin.execute_ok(Request::identify(0, namespace(lun)))?.data;
        self.controller.answer_event()?;
        let (blocks, format) = (field(&data, 0, 8), usize::from(data[26] & 0xf));
        ensure!(blocks > 0, "namespace {} is not active", namespace(lun));
        self.block = 1u64.checked_shl(data[130 + 4 * format].into()).context("invalid block size")?;
        Capacity::new(self.block, blocks)
    }

    /// Queues a read or a write.
    pub(crate) fn submit(&mut self, mut command: Command, now: Instant) {
        let (read_len, write_data) = (command.read_len, std::mem::take(&mut command.write_data));
        let (opcode, len) =
            if read_len > 0 { (op::READ, read_len) } else { (op::WRITE, write_data.len() as u32) };
        let request = Request::blocks(
            opcode,
            namespace(command.lun),
            command.offset / self.block,
            len / self.block as u32,
        );
        let id =
            self.queue.submit(Request { write_data, read_len, keeps_data: command.keeps_data, ..request });
        self.commands[slot(id)] = Some((command, now));
    }

    /// Processes the I/O queue's input. Fails on any status but success.
    pub(crate) fn handle_input(&mut self, input: &mut Input) -> anyhow::Result<()> {
        self.queue.handle_input(input)?;
        for response in self.queue.responses.drain(..) {
            let (command, submitted) =
                self.commands[slot(response.id)].take().expect("the queue has checked the id");
            ensure!(response.status == 0, "I/O at byte {}: status {:03x}h", command.offset, response.status);
            self.completions.push(Completion {
                command,
                submitted,
                status: GOOD,
                sense: Vec::new(),
                data: response.data,
            });
        }
        Ok(())
    }
}
