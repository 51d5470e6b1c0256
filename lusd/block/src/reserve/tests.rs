use std::time::{Duration, Instant};

use lusd_scsi::{
    Access, AccessState, Action, Identity, InitiatorPort, LogicalUnit, LogicalUnitConfig, Nexus, NexusLu,
    Refusal, ReservationType, ReserveRequest,
};
use tokio::sync::oneshot;

use super::queue::WAITING_MAX;
use super::*;
use crate::backend;
use crate::backend::null::Null;
use crate::gate::{EnterError, LuEpoch};
use crate::stale::{Change, Proof};

struct Fixture {
    unit: Arc<Unit>,
    service: Arc<BlockService>,
    nexuses: [NexusLu; 2],
}

/// A mock reservation store. Each call, of any method, returns the next outcome in the list.
struct ScriptedStore(Vec<StoreOutcome>);

impl ReservationStore for ScriptedStore {
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
        Box::pin(std::future::ready(self.0.remove(0)))
    }

    fn write<'a>(&'a mut self, _: &'a Reservations, _: Barriers) -> Boxed<'a, StoreOutcome> {
        Box::pin(std::future::ready(self.0.remove(0)))
    }

    fn write_holder<'a>(&'a mut self, _: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome> {
        Box::pin(std::future::ready(self.0.remove(0)))
    }

    fn sync<'a>(&'a mut self, _: &'a Unit) -> Boxed<'a, StoreOutcome> {
        Box::pin(std::future::ready(self.0.remove(0)))
    }
}

impl Fixture {
    fn new() -> Self {
        let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
        let scsi = LogicalUnit::new(config, AccessState::Transitioning).unwrap();
        let id = lus_map::LuId(uuid::Uuid::from_u128(7));
        let unit = Unit::new(id, "null:test".to_owned(), scsi, 1);
        unit.serve(LuEpoch(1), backend::shared(Null));
        let nexuses = [1, 2].map(|isid| {
            let initiator = InitiatorPort { name: "iqn.a:b".to_owned(), isid: [0, 0, 0, 0, 0, isid] };
            NexusLu::new(&unit.scsi, Nexus { initiator, target_port: 1 }, None)
        });
        Self { unit, service: BlockService::without_front_end(1), nexuses }
    }

    fn new_request(
        &self,
        host: usize,
        request: impl Into<Option<ReserveRequest>>,
    ) -> (PrRequest, oneshot::Receiver<Reply>) {
        let (answer, answered) = oneshot::channel();
        let (nexus, time) = (self.nexuses[host].handle(), Instant::now());
        let arrival = Some(crate::barrier::Arrival {
            barriers: self.unit.barriers.last(),
            aborts: nexus.aborts(),
            time,
        });
        let request = request.into();
        (PrRequest { request, nexus, arrival, change: None, by_name: Arc::default(), answer }, answered)
    }

    fn submit(&self, request: ReserveRequest) -> oneshot::Receiver<Reply> {
        let (pr_request, answered) = self.new_request(0, request);
        pr_request.submit(&self.unit);
        answered
    }

    async fn run(
        &self,
        host: usize,
        request: impl Into<Option<ReserveRequest>>,
        store: &mut dyn ReservationStore,
    ) -> Option<Reply> {
        let (pr_request, answered) = self.new_request(host, request);
        execute(&self.unit, &self.service, pr_request, store).await;
        answered.await.ok()
    }

    fn is_open(&self) -> bool {
        match self.unit.gate.enter(0) {
            Ok(permit) => {
                let _ = self.unit.gate.leave(permit);
                true
            }
            Err(refused) => {
                assert_eq!(refused, EnterError::Shut);
                false
            }
        }
    }
}

fn register(new_key: u64) -> ReserveRequest {
    let (also, all_target_ports, aptpl) = (None, false, false);
    ReserveRequest::Persistent(Action::Register { key: None, new_key, also, all_target_ports, aptpl })
}

fn reserve(key: u64) -> ReserveRequest {
    let kind = Some(ReservationType::WriteExclusive);
    ReserveRequest::Persistent(Action::Reserve { key, kind })
}

const GOOD: Option<Reply> = Some(Reply::Answer(Ok(())));

#[tokio::test]
async fn reservation_change_that_cannot_be_saved_gets_busy_and_has_no_effect() {
    let fixture = Fixture::new();
    let reply = fixture.run(0, register(1), &mut ScriptedStore(vec![StoreOutcome::NotDone])).await;
    assert_eq!((reply, fixture.unit.scsi.reservations().generation), (Some(Reply::Busy), 0));
    assert_eq!(fixture.run(0, register(1), &mut Volatile).await, GOOD);
    let reply = fixture.run(0, reserve(1), &mut ScriptedStore(vec![StoreOutcome::NotDone])).await;
    assert_eq!((reply, fixture.unit.scsi.reservations().kind), (Some(Reply::Busy), None));
    assert!(fixture.is_open());
}

#[tokio::test]
async fn reservation_request_is_decided_again_if_the_stored_reservations_have_changed() {
    let fixture = Fixture::new();
    assert_eq!(fixture.run(0, register(1), &mut Volatile).await, GOOD);
    let cleared = Reservations { generation: 9, ..Reservations::default() };
    let reply = fixture
        .run(
            0,
            reserve(1),
            &mut ScriptedStore(vec![StoreOutcome::Other(cleared.clone()), StoreOutcome::Done]),
        )
        .await;
    assert_eq!(reply, Some(Reply::Answer(Err(Refusal::Conflict))), "it is not registered any more");
    assert_eq!(*fixture.unit.scsi.reservations(), cleared);
    let other = StoreOutcome::Other(Reservations { generation: 20, ..Reservations::default() });
    assert_eq!(fixture.run(1, register(2), &mut ScriptedStore(vec![other, StoreOutcome::Done])).await, GOOD);
    assert_eq!(fixture.unit.scsi.reservations().generation, 21);
    assert!(fixture.is_open());
}

#[tokio::test]
async fn spc2_reserve_and_release_take_effect_only_when_saved() {
    let fixture = Fixture::new();
    let reply =
        fixture.run(0, ReserveRequest::Reserve, &mut ScriptedStore(vec![StoreOutcome::NotDone])).await;
    assert_eq!((reply, fixture.nexuses[1].access()), (Some(Reply::Busy), Access::Free));
    assert_eq!(
        fixture.run(0, ReserveRequest::Reserve, &mut ScriptedStore(vec![StoreOutcome::Done])).await,
        GOOD
    );
    assert_eq!(fixture.nexuses[1].access(), Access::ReservedBySpc2);
    let reply =
        fixture.run(0, ReserveRequest::Release, &mut ScriptedStore(vec![StoreOutcome::NotDone])).await;
    assert_eq!((reply, fixture.nexuses[1].access()), (Some(Reply::Busy), Access::ReservedBySpc2));
    assert_eq!(
        fixture.run(0, ReserveRequest::Release, &mut ScriptedStore(vec![StoreOutcome::Done])).await,
        GOOD
    );
    assert_eq!(fixture.nexuses[1].access(), Access::Free);
}

#[tokio::test]
async fn mode_select_succeeds_only_after_its_change_is_saved() {
    let fixture = Fixture::new();
    for (written, reply) in
        [(StoreOutcome::NotDone, Some(Reply::Busy)), (StoreOutcome::Done, GOOD), (StoreOutcome::Lost, None)]
    {
        assert_eq!(fixture.run(0, None::<ReserveRequest>, &mut ScriptedStore(vec![written])).await, reply);
    }
}

#[tokio::test]
async fn losing_the_lu_while_saving_a_reservation_sends_no_reply_and_shuts_the_gate() {
    let fixture = Fixture::new();
    assert_eq!(fixture.run(0, register(1), &mut Volatile).await, GOOD);
    let reply = fixture.run(0, reserve(1), &mut ScriptedStore(vec![StoreOutcome::Lost])).await;
    assert_eq!((reply, fixture.is_open()), (None, false));
    assert!(fixture.unit.was_lost(LuEpoch(1)));
}

/// Even a repeated RESERVE, which changes nothing, needs an ownership check. If another daemon has taken over the LU,
/// the host may have been preempted there.
#[tokio::test]
async fn daemon_that_lost_the_lu_does_not_answer_a_repeated_reserve() {
    let fixture = Fixture::new();
    assert_eq!(fixture.run(0, register(1), &mut Volatile).await, GOOD);
    assert_eq!(fixture.run(0, reserve(1), &mut Volatile).await, GOOD);
    for (written, reply) in [(StoreOutcome::Done, GOOD), (StoreOutcome::Lost, None)] {
        assert_eq!(fixture.run(0, reserve(1), &mut ScriptedStore(vec![written])).await, reply);
    }
}

/// Before answering RESERVATION CONFLICT, the daemon checks that it still owns the LU. One check covers all commands
/// that were queued when it began. A later command needs a new check, and a failed check is repeated.
#[tokio::test]
async fn one_ownership_check_covers_all_requests_already_queued() {
    let fixture = Fixture::new();
    let enqueue = || fixture.submit(ReserveRequest::Refused);
    let mut answers = vec![enqueue(), enqueue(), enqueue(), enqueue()];
    let mut store = ScriptedStore(vec![StoreOutcome::NotDone, StoreOutcome::Done, StoreOutcome::Lost]);
    for turn in 0..6 {
        execute(&fixture.unit, &fixture.service, fixture.unit.pr_requests.next().await, &mut store).await;
        if turn == 1 {
            answers.push(enqueue());
        }
    }
    let answers: Vec<_> = answers.iter_mut().map(|answered| answered.try_recv().ok()).collect();
    let conflict = || Some(Reply::Answer(Err(Refusal::Conflict)));
    assert_eq!(answers, [conflict(), conflict(), conflict(), conflict(), None]);
}

/// A store whose first call takes a minute, while later calls return at once. The field counts the calls.
struct SlowStore(usize);

impl SlowStore {
    fn respond(&mut self) -> Boxed<'_, StoreOutcome> {
        self.0 += 1;
        let takes = Duration::from_secs(if self.0 == 1 { 60 } else { 0 });
        Box::pin(async move {
            tokio::time::sleep(takes).await;
            StoreOutcome::Done
        })
    }
}

impl ReservationStore for SlowStore {
    fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
        self.respond()
    }

    fn write<'a>(&'a mut self, _: &'a Reservations, _: Barriers) -> Boxed<'a, StoreOutcome> {
        self.respond()
    }

    fn write_holder<'a>(&'a mut self, _: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome> {
        self.respond()
    }

    fn sync<'a>(&'a mut self, _: &'a Unit) -> Boxed<'a, StoreOutcome> {
        self.respond()
    }
}

#[tokio::test(start_paused = true)]
async fn reservation_requests_wait_for_a_slow_store_and_aborted_ones_leave_the_queue() {
    for first in [ReserveRequest::Release, register(1)] {
        let (fixture, mut store) = (Fixture::new(), SlowStore(0));
        let Fixture { unit, service, .. } = &fixture;
        let [mut first, aborted, mut last] = [first, register(2), register(3)].map(|it| fixture.submit(it));
        drop(aborted);
        for _ in 0..2 {
            let work = execute(unit, service, unit.pr_requests.next().await, &mut store);
            unit.pr_requests.run_with_expiry(unit, work).await;
        }
        assert_eq!([first.try_recv().ok(), last.try_recv().ok()], [GOOD; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_reserve_keeps_its_place_if_the_record_cannot_be_read() {
    let fixture = Fixture::new();
    assert_eq!(fixture.run(0, ReserveRequest::Reserve, &mut Volatile).await, GOOD);
    let answers = [ReserveRequest::Reserve, ReserveRequest::Release].map(|it| fixture.submit(it));
    let mut store = ScriptedStore(vec![StoreOutcome::NotDone, StoreOutcome::Done, StoreOutcome::Done]);
    while !fixture.unit.pr_requests.state().waiting.is_empty() {
        execute(&fixture.unit, &fixture.service, fixture.unit.pr_requests.next().await, &mut store).await;
    }
    assert_eq!(answers.map(|mut answered| answered.try_recv().ok()), [GOOD; 2]);
    assert_eq!(fixture.nexuses[1].access(), Access::Free);
}

/// Saving a reservation change may be slow, so the gate stays open for I/O meanwhile. The change also does not wait for
/// earlier I/O, which may hang.
#[tokio::test]
async fn io_continues_while_a_reservation_change_is_saved() {
    let fixture = Fixture::new();
    struct GateCheckingStore<'a>(&'a Unit, usize);
    impl ReservationStore for GateCheckingStore<'_> {
        fn confirm(&mut self) -> Boxed<'_, StoreOutcome> {
            unreachable!("every request is a change")
        }

        fn write<'a>(&'a mut self, _: &'a Reservations, _: Barriers) -> Boxed<'a, StoreOutcome> {
            let permit = self.0.gate.enter(0).expect("the gate is open");
            let _ = self.0.gate.leave(permit);
            self.1 += 1;
            Box::pin(std::future::ready(StoreOutcome::Done))
        }

        fn write_holder<'a>(&'a mut self, _: Option<&'a Nexus>) -> Boxed<'a, StoreOutcome> {
            unreachable!("the test sends no RESERVE")
        }

        fn sync<'a>(&'a mut self, _: &'a Unit) -> Boxed<'a, StoreOutcome> {
            unreachable!("the test sends no MODE SELECT")
        }
    }
    let hung_io = fixture.unit.gate.enter(0).unwrap();
    let mut store = GateCheckingStore(&fixture.unit, 0);
    for (host, request) in [(0, register(1)), (1, register(2)), (0, reserve(1)), (1, register(3))] {
        assert_eq!(fixture.run(host, request, &mut store).await, GOOD);
    }
    assert_eq!((store.1, fixture.nexuses[1].access()), (4, Access::WriteExclusive));
    let _ = fixture.unit.gate.leave(hung_io);
}

#[tokio::test]
async fn reservation_request_is_not_executed_if_the_lu_was_reset_or_it_is_stale_or_its_session_ended() {
    let fixture = Fixture::new();
    let (pr_request, answered) = fixture.new_request(0, register(1));
    fixture.unit.reset(lusd_scsi::UnitAttention::DeviceReset);
    execute(&fixture.unit, &fixture.service, pr_request, &mut Volatile).await;
    assert_eq!(answered.await, Ok(Reply::Aborted), "the LU was reset meanwhile");
    let (uses, now, bound) = (&fixture.unit.uses, Instant::now(), fixture.service.stall_bound);
    uses.user("host", 2).record(now);
    for (proof, link, reason) in [
        (Proof::acknowledged(now), now.checked_sub(2 * bound), "its forwarder may have given it up"),
        (Proof::confirmed(now), None, "its host has used another session before it was queued"),
    ] {
        let (pr_request, answered) = fixture.new_request(0, register(1));
        let change = Change { user: uses.user("host", 1), proof, answered: now };
        PrRequest { change: Some(QueuedChange::new(change, link, bound)), ..pr_request }
            .submit(&fixture.unit);
        execute(&fixture.unit, &fixture.service, fixture.unit.pr_requests.next().await, &mut Volatile).await;
        assert_eq!(answered.await, Ok(Reply::Late), "{reason}");
    }
    let (pr_request, answered) = fixture.new_request(1, register(1));
    let Fixture { unit, service, nexuses } = fixture;
    drop(nexuses);
    execute(&unit, &service, pr_request, &mut Volatile).await;
    assert_eq!(answered.await, Ok(Reply::Aborted), "its session has ended");
    assert_eq!(unit.scsi.reservations().generation, 0);
}

/// A preempted host must not register again through a request that it had already queued.
#[tokio::test]
async fn preempt_and_abort_cancels_the_victims_queued_requests() {
    let fixture = Fixture::new();
    assert_eq!(fixture.run(0, register(1), &mut Volatile).await, GOOD);
    assert_eq!(fixture.run(1, register(2), &mut Volatile).await, GOOD);
    let (pr_request, answered) = fixture.new_request(1, register(3));
    let preempt = Action::Preempt { key: 1, victim: 2, kind: None, abort: true };
    assert_eq!(fixture.run(0, ReserveRequest::Persistent(preempt), &mut Volatile).await, GOOD);
    execute(&fixture.unit, &fixture.service, pr_request, &mut Volatile).await;
    assert_eq!(answered.await, Ok(Reply::Aborted));
    let state = fixture.unit.scsi.reservations();
    assert_eq!(state.registrations.iter().map(|own| own.key).collect::<Vec<_>>(), [1]);
    assert_eq!(fixture.run(1, register(3), &mut Volatile).await, GOOD, "later requests are executed");
}

/// Dropping the reply channel of a queued request simulates ABORT TASK, or the end of the session.
#[tokio::test]
async fn reserve_request_is_not_executed_if_its_reply_channel_was_dropped() {
    for request in [reserve(1), ReserveRequest::Reserve] {
        let fixture = Fixture::new();
        if let ReserveRequest::Persistent(_) = request {
            assert_eq!(fixture.run(0, register(1), &mut Volatile).await, GOOD);
        }
        let (pr_request, answered) = fixture.new_request(0, request);
        drop(answered);
        execute(&fixture.unit, &fixture.service, pr_request, &mut Volatile).await;
        assert_eq!(fixture.nexuses[1].access(), Access::Free);
    }
}

#[tokio::test]
async fn full_reservation_queue_answers_busy_and_stopping_the_lu_refuses_all_queued_requests() {
    let fixture = Fixture::new();
    let mut waiting = Vec::new();
    for _ in 0..WAITING_MAX {
        let (pr_request, answered) = fixture.new_request(0, register(1));
        fixture.unit.pr_requests.push(pr_request);
        waiting.push(answered);
    }
    let (pr_request, answered) = fixture.new_request(0, register(1));
    fixture.unit.pr_requests.push(pr_request);
    assert_eq!(answered.await, Ok(Reply::Busy));
    drop(fixture.unit.pr_requests.next().await);
    assert!(waiting.remove(0).await.is_err(), "dropped without an answer");
    fixture.unit.stop(AccessState::Standby).await;
    for answered in waiting {
        assert_eq!(answered.await, Ok(Reply::Displaced));
    }
    let (pr_request, answered) = fixture.new_request(0, register(1));
    fixture.unit.pr_requests.push(pr_request);
    assert_eq!(answered.await, Ok(Reply::Displaced));
}
