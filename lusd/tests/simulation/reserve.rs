//! Models how `lusd_tasks::task_set` handles PERSISTENT RESERVE IN and OUT at the owner. The device server, the request
//! queue, the owner's task and the record are production code.

use std::sync::Arc;

use lusd_block::lu::Unit;
use lusd_block::reserve::{self, Reply};
use lusd_scsi::{
    CheckCondition, Context, InitiatorPort, Lun, NextStep, Nexus, NexusLu, Refusal, ReservationType,
    ReserveRequest, SenseKey, SessionView, Step, TargetPort, TaskManagementFunctions,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::daemon::Daemon;
use crate::reservations::{NexusId, Out, PrState};
use crate::sim::{lock, report};
use crate::target::{Answer, Op, Session};

const READ_FULL_STATUS: [u8; 10] = [0x5e, 0x03, 0, 0, 0, 0, 0, 0xff, 0xff, 0];
const TYPE: u8 = ReservationType::WriteExclusiveRegistrantsOnly.code();
/// The service actions of PERSISTENT RESERVE OUT, in the order of their codes (SPC-4 6.16.2).
const ACTIONS: [Out; 7] = [
    Out::Unregister,
    Out::Reserve,
    Out::Release,
    Out::Clear,
    Out::Preempt,
    Out::PreemptAndAbort,
    Out::Register,
];
/// The length of a parameter list, and of a full status descriptor without its TransportID.
const BASIC_BYTES: usize = 24;

/// Converts a host or path index to its reservation key or target port number, which start at one.
fn number(index: usize) -> u16 {
    index as u16 + 1
}

/// Returns the CDB and the parameter list of a persistent reservation command (SPC-4 6.16).
pub(crate) fn encode(nexus_id: NexusId, op: Op) -> ([u8; 10], [u8; BASIC_BYTES]) {
    let (own, other_host, mut list) =
        (number(nexus_id.host), number(nexus_id.other_host()), [0; BASIC_BYTES]);
    let Op::Out(out) = op else { return (READ_FULL_STATUS, list) };
    let action = ACTIONS.iter().position(|action| *action == out).expect("every action is listed") as u8;
    let second = match out {
        Out::Unregister | Out::Reserve | Out::Release | Out::Clear => 0,
        Out::Preempt | Out::PreemptAndAbort => other_host,
        Out::Register => own,
    };
    list[6..8].copy_from_slice(&own.to_be_bytes());
    list[14..16].copy_from_slice(&second.to_be_bytes());
    ([0x5f, action, TYPE, 0, 0, 0, 0, 0, BASIC_BYTES as u8, 0], list)
}

/// Returns the command that [`encode`] made `cdb` from.
pub(crate) fn decode_cdb(cdb: &[u8]) -> Op {
    if cdb.starts_with(&READ_FULL_STATUS) { Op::In } else { Op::Out(ACTIONS[usize::from(cdb[1])]) }
}

/// Decodes READ FULL STATUS data (SPC-4 6.15.5).
fn decode(data: &[u8]) -> PrState {
    let field = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| (sum << 8) | usize::from(*byte));
    let (mut pr_state, mut rest) =
        (PrState { generation: field(&data[..4]) as u32, ..PrState::default() }, &data[8..]);
    while !rest.is_empty() {
        let nexus_id = NexusId { host: field(&rest[..8]) - 1, path: field(&rest[18..20]) - 1 };
        pr_state.registered[nexus_id.host] |= 1 << nexus_id.path;
        if rest[12..14] == [1, TYPE] {
            pr_state.holder = Some(nexus_id);
        }
        rest = &rest[BASIC_BYTES + field(&rest[20..24])..];
    }
    pr_state
}

/// An empty view, since simulated hosts never send REPORT LUNS.
struct NoLuns;

impl SessionView for NoLuns {
    fn visit(&self, _: &mut dyn FnMut(Lun, Option<&NexusLu>)) {}
}

impl Session {
    /// Returns the SCSI state of this session's I_T nexus for the LU `unit`. The state is kept until the session ends
    /// or asks for a different [`Unit`].
    pub(crate) fn nexus(&self, unit: &Arc<Unit>) -> Arc<NexusLu> {
        let mut slot = lock(&self.slot);
        slot.take_if(|(known, _)| !Arc::ptr_eq(known, unit));
        let (_, nexus) = slot.get_or_insert_with(|| {
            let initiator =
                InitiatorPort { name: format!("iqn.sim:host{}", self.nexus_id.host), isid: [0; 6] };
            let nexus = Nexus { initiator, target_port: number(self.nexus_id.path) };
            (unit.clone(), Arc::new(NexusLu::new(&unit.scsi, nexus, None)))
        });
        nexus.clone()
    }
}

/// Plans a command with the device server, retrying after a unit attention.
fn plan(unit: lusd_scsi::Unit<'_>, nexus_id: NexusId, op: Op) -> Result<Step, CheckCondition> {
    let (tag, (cdb, list)) = (number(nexus_id.path), encode(nexus_id, op));
    let port = TargetPort {
        target_name: "iqn.sim:target".to_owned(),
        portal_group_tag: tag,
        relative_target_port: tag,
        target_port_group: tag,
        task_management: TaskManagementFunctions::RFC_7143,
    };
    let context = Context { lun: Some(Lun::ZERO), port: &port, session: &NoLuns };
    match lusd_scsi::plan(&cdb, &context, Some(unit)).map(|plan| plan.step) {
        Err(check) if check.code.key == SenseKey::UnitAttention => plan(unit, nexus_id, op),
        Ok(Step::Parameters(parameters)) => match parameters.finish(unit, &list)? {
            NextStep::Reserve(request) => Ok(Step::Reserve(request)),
            other => unreachable!("{other:?} of {op:?}"),
        },
        other => other,
    }
}

impl Daemon {
    /// Executes a reservation command that its host sent at `sent_at`.
    pub(crate) fn reserve(&self, session: &Arc<Session>, tag: u64, lu: usize, op: Op, sent_at: Instant) {
        let unit = self.unit(lu).expect("it is served");
        let nexus = session.nexus(&unit);
        match plan(lusd_scsi::Unit { lu: &unit.scsi, nexus: &nexus }, session.nexus_id, op) {
            Ok(Step::Reserve(request)) => self.queue_pr_request(session, tag, &unit, request, sent_at),
            Err(check) if check.code.key == SenseKey::NotReady => session.answer(tag, Answer::NotReady),
            other => report!(self.sim, Reservations, "lu{lu}: {other:?} of {op:?}"),
        }
    }

    /// Queues a reservation request for the LU's owner task, and sends its reply to the host.
    pub(crate) fn queue_pr_request(
        &self,
        session: &Arc<Session>,
        tag: u64,
        unit: &Arc<Unit>,
        request: ReserveRequest,
        sent_at: Instant,
    ) {
        let (nexus, name) = (session.nexus(unit), unit.name.clone());
        let (answer, answered) = oneshot::channel();
        let request = reserve::PrRequest {
            by_name: Default::default(),
            request: Some(request),
            nexus: nexus.handle(),
            arrival: Some(lusd_block::barrier::Arrival {
                barriers: unit.barriers.last(),
                aborts: nexus.aborts(),
                time: sent_at.into_std(),
            }),
            change: None,
            answer,
        };
        request.submit(unit);
        let (sim, session, thread) = (self.sim.clone(), session.clone(), session.shard.thread.clone());
        self.process.spawn(thread.gate(async move {
            let answer = match answered.await {
                Ok(Reply::Answer(Ok(()))) => Answer::Good,
                Ok(Reply::Answer(Err(Refusal::Conflict))) => Answer::Conflict,
                Ok(Reply::Answer(other)) => return report!(sim, Reservations, "{name}: {other:?}"),
                Ok(Reply::Report(data)) => Answer::PrState(decode(&data)),
                Ok(Reply::Busy | Reply::Late | Reply::Displaced) => Answer::NotReady,
                Ok(Reply::Aborted) => return,
                Err(_) => return session.end(),
            };
            if session.check_alive() {
                session.answer(tag, answer);
            }
        }));
    }
}
