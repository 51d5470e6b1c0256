//! Passes a host's command to the production [`Forwarder`], and its outcome back to the host. The forwarder works on
//! SCSI commands and results, so this module also converts between those and [`Op`] and [`Answer`].

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use bytes::{Buf, Bytes};
use lusd_block::cancel::CancelToken;
use lusd_block::shard::inbox::ForwardOutcome;
use lusd_block::stale::Proof;
use lusd_block::stale::limits::STALL_BOUND;
use lusd_sam::{Cdb, Command, CommandResult, Residual, TaskAttribute};
use lusd_scsi::Status;
use lusd_tasks::forward::{ForwardedCommand, Forwarder, NOT_HERE};
use tokio::time::Instant;

use crate::daemon::Daemon;
use crate::reservations::{NexusId, PrState};
use crate::rules::Rule;
use crate::sim::Case;
use crate::target::{Answer, Op, Session};
use crate::world::TARGET;
use crate::{peer_session, reserve};

const INQUIRY: u8 = 0x12;
const READ_10: u8 = 0x28;
const WRITE_10: u8 = 0x2a;

impl Daemon {
    /// Creates the forwarder of a host's session. Returns `None` while the reconciler has not enabled forwarding.
    pub(crate) fn forwarder(self: &Arc<Self>, session: &Session) -> Option<Rc<Forwarder>> {
        let router = self.service.peer_router()?;
        let initiator = peer_session::register_origin(self, session);
        Some(Forwarder::new(
            router,
            peer_session::open,
            initiator,
            [0; 6],
            TARGET.to_owned(),
            session.floating,
        ))
    }

    /// Forwards a command that arrived at `sent_at`, and answers the host.
    pub(crate) async fn forward(
        self: Arc<Self>,
        forwarder: Option<Rc<Forwarder>>,
        session: Arc<Session>,
        (tag, lu, op): (u64, usize, Op),
        sent_at: Instant,
    ) {
        let (Some(forwarder), Some(unit)) = (forwarder, self.unit(lu)) else {
            return session.answer(tag, Answer::NotReady);
        };
        let (command, cancel) = (encode_command(session.nexus_id, lu, op), Rc::<CancelToken>::default());
        let arrival = lusd_block::barrier::Arrival {
            barriers: unit.barriers.last(),
            aborts: 0,
            time: sent_at.into_std(),
        };
        let mut forwarding = pin!(forwarder.forward(ForwardedCommand {
            is_copy_step: false,
            is_write_protected: false,
            lease: None,
            arrival,
            unit,
            is_repeatable: lusd_scsi::is_repeatable(&command.cdb) || self.sim.is_disabled(Rule::ForwardOnce),
            command,
            proof: Proof::acknowledged(sent_at.into_std()),
            deadline: Some(sent_at.into_std() + STALL_BOUND),
            ordered_until: None,
            cancel: cancel.clone(),
        }));
        session.forwarding.fetch_add(1, SeqCst);
        let outcome = tokio::select! {
            biased;
            () = session.ended() => {
                cancel.cancel();
                forwarding.await
            }
            outcome = &mut forwarding => outcome,
        };
        session.forwarding.fetch_sub(1, SeqCst);
        if !session.check_alive() {
            return;
        }
        match outcome {
            ForwardOutcome::Response(result) => {
                let answer = decode_result(*result);
                if let (Op::Out(_), Answer::Good) = (op, answer) {
                    self.sim.count(Case::ChangeForwarded);
                }
                session.answer(tag, answer);
            }
            ForwardOutcome::ExecuteLocally if self.serves(lu) => {
                self.execute(&session, (tag, lu, op), sent_at, Answer::NotReady);
            }
            ForwardOutcome::ExecuteLocally
            | ForwardOutcome::NoOwner
            | ForwardOutcome::Expired
            | ForwardOutcome::NotReady(_) => session.answer(tag, Answer::NotReady),
            ForwardOutcome::Lost => session.end(),
            _ => unreachable!("{op:?} was neither cancelled nor throttled"),
        }
    }
}

fn encode_command(nexus_id: NexusId, lu: usize, op: Op) -> Command {
    let one_block = |opcode, block: usize| [opcode, 0, 0, 0, 0, block as u8, 0, 0, 1, 0];
    let (cdb, data) = match op {
        Op::Read { block } => (one_block(READ_10, block), Vec::new()),
        Op::Write { block, number, attempt } => {
            (one_block(WRITE_10, block), [number, attempt].map(u64::to_be_bytes).concat())
        }
        Op::In | Op::Out(_) => {
            let (cdb, list) = reserve::encode(nexus_id, op);
            (cdb, list.into())
        }
        Op::Access => unreachable!("every daemon reports its own access state"),
    };
    Command {
        lun: lu as u64,
        cdb: Cdb::new(&cdb).expect("a short CDB"),
        attribute: TaskAttribute::Simple,
        reads: 0,
        write_data: data.into(),
        note: None,
    }
}

/// The reverse of [`encode_command`]. The INQUIRY with which a forwarder looks for the LU's owner becomes
/// [`Op::Access`].
pub(crate) fn decode_command(command: &Command) -> Op {
    let (block, mut data) = (command.cdb[5].into(), command.write_data.clone());
    match command.cdb[0] {
        INQUIRY => Op::Access,
        READ_10 => Op::Read { block },
        WRITE_10 => Op::Write { block, number: data.get_u64(), attempt: data.get_u64() },
        _ => reserve::decode_cdb(&command.cdb),
    }
}

/// Converts the owner's `answer` into a SCSI result. A block or reservation state is encoded as 64-bit numbers.
pub(crate) fn encode_result(answer: Answer) -> CommandResult {
    let (status, numbers) = match answer {
        Answer::Good | Answer::Access(_) => (Status::Good as u8, vec![]),
        Answer::Data(number) => (Status::Good as u8, vec![number]),
        Answer::PrState(PrState { generation, registered: [first, second], holder }) => {
            let holder = holder.into_iter().flat_map(|nexus_id| [nexus_id.host as u64, nexus_id.path as u64]);
            (
                Status::Good as u8,
                [generation, first, second].map(u64::from).into_iter().chain(holder).collect(),
            )
        }
        Answer::Conflict => (Status::ReservationConflict as u8, vec![]),
        Answer::NotReady => (Status::Busy as u8, vec![]),
        Answer::NotHere => (NOT_HERE, vec![]),
        Answer::Reset => unreachable!("a reset is not the result of a command"),
    };
    let data = numbers.into_iter().flat_map(u64::to_be_bytes).collect();
    CommandResult { status, sense: Bytes::new(), data, residual: Residual::None }
}

fn decode_result(result: CommandResult) -> Answer {
    let numbers: Vec<u64> = result.data.chunks(8).map(|mut number| number.get_u64()).collect();
    match numbers[..] {
        _ if result.status == Status::ReservationConflict as u8 => Answer::Conflict,
        _ if result.status == Status::Busy as u8 => Answer::NotReady,
        [] if result.status == Status::Good as u8 => Answer::Good,
        [number] => Answer::Data(number),
        [generation, first, second, ref holder @ ..] => Answer::PrState(PrState {
            generation: generation as u32,
            registered: [first as u32, second as u32],
            holder: holder
                .first_chunk()
                .map(|&[host, path]| NexusId { host: host as usize, path: path as usize }),
        }),
        _ => unreachable!("a host must never get {result:?}"),
    }
}
