use std::sync::Arc;

use lus_map::{DaemonId, Epoch, LuId};
use lus_map_store::memory::{Memory, WriteFault};
use lusd_ceph::Errno;
use lusd_scsi::{AccessState, Identity, LogicalUnit, LogicalUnitConfig};

use super::*;

const LU: LuId = LuId(uuid::Uuid::from_u128(7));

fn holder(daemon: &str) -> Holder {
    let daemon: DaemonId = daemon.parse().unwrap();
    Holder { daemon, up_from: Epoch(3), addr: "127.0.0.1:0/1".parse().unwrap() }
}

fn state(generation: u32) -> Reservations {
    let initiator = InitiatorPort { name: "iqn.a:b".to_owned(), isid: [1, 2, 3, 4, 5, 6] };
    let other = InitiatorPort { name: "iqn.a:c".to_owned(), isid: [0; 6] };
    let registrations = vec![
        Registration { initiator, target_port: Some(4), key: 7, holder: true },
        Registration { initiator: other, target_port: None, key: u64::MAX, holder: false },
    ];
    let kind = Some(ReservationType::ExclusiveAccessRegistrantsOnly);
    Reservations { generation, aptpl: true, kind, registrations }
}

async fn new_store() -> (Memory, RecordReservationStore) {
    let memory = Memory::default();
    let records = RecordStore::new(Arc::new(memory.clone()));
    let holder = holder("a");
    let record = records.transition(&LU, |record| record.claim(&holder)).await.unwrap();
    let known = record.reservations.clone();
    (memory, RecordReservationStore { records, record, holder, known, note: None })
}

#[test]
fn reservations_round_trip_through_the_record() {
    for kind in ReservationType::ALL {
        let mut state = state(5);
        state.kind = Some(kind);
        state.registrations[0].holder = !kind.is_all_registrants();
        assert_eq!(from_stored(&to_stored(&state)), state);
    }
    assert_eq!(to_stored(&Reservations::default()), kept::Reservations::default());
    assert_eq!(lus_map::record::REGISTRATIONS_MAX, lusd_scsi::REGISTRATIONS_MAX);
}

#[tokio::test]
async fn persistent_reservations_are_saved_in_the_record() {
    let (_, mut store) = new_store().await;
    assert_eq!(store.write(&state(1), Default::default()).await, StoreOutcome::Done);
    let kept = store.records.read(&LU).await.unwrap().unwrap();
    assert_eq!((from_stored(&kept.reservations), &kept), (state(1), &store.record));
    assert_eq!(store.poll_external_change().await, None, "no external change");
}

#[tokio::test]
async fn owner_stores_a_lost_record_again_with_its_reservations() {
    let (_, mut store) = new_store().await;
    assert_eq!(store.write(&state(1), Default::default()).await, StoreOutcome::Done);
    store.records.remove(&store.record).await.unwrap();
    assert_eq!(store.confirm().await, StoreOutcome::Done);
    assert_eq!(from_stored(&store.records.read(&LU).await.unwrap().unwrap().reservations), state(1));
    store.records.remove(&store.record).await.unwrap();
    assert_eq!(store.write(&state(2), Default::default()).await, StoreOutcome::Done);
    let kept = store.records.read(&LU).await.unwrap().unwrap();
    assert_eq!((from_stored(&kept.reservations), kept.state.holder()), (state(2), Some(&store.holder)));
}

#[tokio::test]
async fn spc2_reservation_is_saved_in_the_record() {
    let (_, mut store) = new_store().await;
    let initiator = InitiatorPort { name: "iqn.a:b".to_owned(), isid: [7; 6] };
    let nexus = Nexus { initiator, target_port: 3 };
    for holder in [Some(&nexus), None] {
        assert_eq!(store.write_holder(holder).await, StoreOutcome::Done);
        let kept = store.records.read(&LU).await.unwrap().unwrap();
        assert_eq!((handover_from_stored(&kept.unsettled).reserved.as_ref(), &kept), (holder, &store.record));
    }
    let all = UnitAttention::ORDER.to_vec();
    let unsettled =
        HandoverState { reserved: Some(nexus.clone()), pending_unit_attentions: vec![(nexus, all)], mode: 5 };
    assert_eq!(handover_from_stored(&handover_to_stored(&unsettled)), unsettled);
}

#[tokio::test]
async fn mode_parameters_are_saved_in_the_record() {
    let (_, mut store) = new_store().await;
    let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
    let scsi = LogicalUnit::new(config, AccessState::Serving).unwrap();
    let unit = Unit::new(LU, "null:test".to_owned(), scsi, 1);
    for mode in [9, 0] {
        unit.scsi.restore_handover_state(HandoverState { mode, ..HandoverState::default() });
        assert_eq!(store.sync(&unit).await, StoreOutcome::Done);
        let kept = store.records.read(&LU).await.unwrap().unwrap();
        assert_eq!((kept.unsettled.mode, &kept), (mode, &store.record));
    }
}

#[tokio::test]
async fn barriers_are_saved_after_a_reset_and_with_a_reservation_change() {
    let (_, mut store) = new_store().await;
    let config = LogicalUnitConfig::new(Identity::new([7; 16]), 1 << 20);
    let unit =
        Unit::new(LU, "null:test".to_owned(), LogicalUnit::new(config, AccessState::Serving).unwrap(), 1);
    unit.reset(UnitAttention::DeviceReset);
    assert_eq!(store.sync(&unit).await, StoreOutcome::Done);
    let stored = store.records.read(&LU).await.unwrap().unwrap().barriers;
    assert_eq!((stored.last_reset, stored.recent.len()), (unit.barriers.last(), 1));
    let next = kept::Barriers { last_expired: 7, ..stored };
    assert_eq!(store.write(&state(1), next.clone()).await, StoreOutcome::Done);
    assert_eq!(store.records.read(&LU).await.unwrap().unwrap().barriers, next);
}

#[tokio::test(start_paused = true)]
async fn reservation_write_succeeds_despite_a_rados_timeout() {
    let (memory, mut store) = new_store().await;
    for (at, fault) in
        [WriteFault::AppliedTimeout, WriteFault::DroppedTimeout, WriteFault::Late].into_iter().enumerate()
    {
        memory.fail_writes([fault]);
        let next = state(at as u32 + 1);
        assert_eq!(store.write(&next, Default::default()).await, StoreOutcome::Done);
        let kept = store.records.read(&LU).await.unwrap().unwrap();
        assert_eq!((from_stored(&kept.reservations), &kept), (next, &store.record));
    }
    memory.fail_writes([WriteFault::Fails(Errno::EACCES)]);
    assert_eq!(store.write(&state(9), Default::default()).await, StoreOutcome::NotDone);
    assert_eq!(store.write(&state(9), Default::default()).await, StoreOutcome::Done);
}

#[tokio::test]
async fn reservation_write_that_times_out_and_then_finds_its_client_fenced_reports_the_lu_as_lost() {
    let (memory, mut store) = new_store().await;
    memory.fail_writes([WriteFault::DroppedTimeout, WriteFault::Fails(Errno::ESHUTDOWN)]);
    assert_eq!(store.write(&state(1), Default::default()).await, StoreOutcome::Lost);
}

#[tokio::test]
async fn owner_detects_reservations_cleared_by_an_admin_and_a_takeover_by_another_daemon() {
    let (_, mut store) = new_store().await;
    assert_eq!(store.write(&state(1), Default::default()).await, StoreOutcome::Done);
    // Marking the record as moving to b changes it, but the owner's next reservation write still succeeds.
    let to = "b".parse().unwrap();
    store.records.transition(&LU, |record| record.begin_move(&to)).await.unwrap();
    assert_eq!(store.write(&state(2), Default::default()).await, StoreOutcome::Done);
    // An administrator clears the reservations, so the owner's next write is refused and returns the cleared state.
    let cleared = Reservations { generation: 3, ..Reservations::default() };
    store.records.transition(&LU, LuRecord::clear_reservations).await.unwrap();
    assert_eq!(store.write(&state(3), Default::default()).await, StoreOutcome::Other(cleared.clone()));
    assert_eq!(store.write(&state(4), Default::default()).await, StoreOutcome::Done);
    store.records.transition(&LU, LuRecord::clear_reservations).await.unwrap();
    assert_eq!(store.poll_external_change().await, Some(Reservations { generation: 5, ..cleared }));
    assert_eq!(store.poll_external_change().await, None);
    // The owner's write also detects cleared reservations if its cached record is already up to date, as it is after a
    // cancelled handover.
    assert_eq!(store.write(&state(6), Default::default()).await, StoreOutcome::Done);
    store.record = store.records.transition(&LU, LuRecord::clear_reservations).await.unwrap();
    let cleared = Reservations { generation: 7, ..Reservations::default() };
    assert_eq!(store.write(&state(7), Default::default()).await, StoreOutcome::Other(cleared));
    assert_eq!(store.confirm().await, StoreOutcome::Done);
    // Another daemon takes over the LU.
    let me = store.holder.clone();
    store.records.transition(&LU, |record| record.release(&me)).await.unwrap();
    store.records.transition(&LU, |record| record.claim(&holder("b"))).await.unwrap();
    assert_eq!(store.confirm().await, StoreOutcome::Lost);
    assert_eq!(
        (store.poll_external_change().await, store.write(&state(6), Default::default()).await),
        (None, StoreOutcome::Lost)
    );
}
