//! Tests of the non-persistent reservations that the SPC-2 commands RESERVE and RELEASE manage.

use super::*;

#[test]
fn spc2_reservation_excludes_other_nexuses_until_released() {
    let reserve = [[0x16, 0, 0, 0, 0, 0, 0, 0, 0, 0], [0x56, 0, 0, 0, 0, 0, 0, 0, 0, 0]];
    let release = [[0x17, 0, 0, 0, 0, 0, 0, 0, 0, 0], [0x57, 0, 0, 0, 0, 0, 0, 0, 0, 0]];
    for form in 0..2 {
        let lu = SharedLu::new();
        assert_eq!(lu.run(1, &release[form], &[]), Ok(()), "nothing to release");
        for _ in 0..2 {
            assert_eq!(lu.run(0, &reserve[form], &[]), Ok(()));
        }
        assert_eq!(lu.run(1, &reserve[form], &[]), CONFLICT);
        assert!(lu.may_write(0) && !lu.may_read(1));
        for cdb in [[0; 16], cdb10(0x25, 0, 0, 0), cdb_in(0, 8), cdb_out(REGISTER, 0, 24)] {
            assert!(!lu.is_allowed(1, &cdb), "{cdb:02x?}");
        }
        for cdb in [cdb_inquiry(0, 0, 96), cdb6(0x1e, 0, 0), cdb6(0x03, 0, 18), cdb12(0xa0, 0, 0, 16)] {
            assert!(lu.is_allowed(1, &cdb), "{cdb:02x?}");
        }
        assert_eq!(lu.out(0, REGISTER, 0, 0, 1), CONFLICT, "not even by the holder (SPC-2)");
        assert!(!lu.is_allowed(0, &cdb_in(0, 8)));
        assert_eq!(lu.run(1, &release[form], &[]), Ok(()), "GOOD, and nothing is released");
        assert!(!lu.may_read(1));
        assert_eq!(lu.run(0, &release[form], &[]), Ok(()));
        assert!(lu.may_write(1));
    }
}

#[test]
fn spc2_reservation_ends_on_reset_or_nexus_loss() {
    let mut lu = SharedLu::new();
    let reserve = [0x16, 0, 0, 0, 0, 0];
    // An LU reset releases the reservation.
    lu.run(0, &reserve, &[]).unwrap();
    lu.fixture.lu.reset(UnitAttention::DeviceReset, None);
    assert_eq!((0..3).map(|sender| lu.attentions(sender)).collect::<Vec<_>>(), vec![vec![(0x29, 0x03)]; 3]);
    assert!(lu.may_write(1));
    // The loss of the holder's nexus releases the reservation. A RESERVE from that nexus that executes after the loss
    // fails.
    lu.run(2, &reserve, &[]).unwrap();
    let gone = lu.nexuses[2].handle();
    lu.nexuses.truncate(2);
    assert!(lu.may_write(1) && gone.has_left());
    assert!(!lu.fixture.lu.reserve_spc2(&gone, gone.aborts()));
    assert!(lu.may_write(1));
}

/// The LU's next owner inherits all pending unit attentions and the reservation, which it enforces even before the
/// reserving host has connected to it.
#[test]
fn spc2_reservation_survives_a_handover() {
    let reserve = [0x16, 0, 0, 0, 0, 0];
    let (here, mut there) = (SharedLu::new(), SharedLu::new());
    there.nexuses.truncate(2);
    here.run(2, &reserve, &[]).unwrap();
    here.fixture.lu.raise(UnitAttention::CapacityDataHasChanged, Some(&here.nexuses[0]));
    let handover = here.fixture.lu.take_handover_state();
    here.attentions(1);
    assert!(here.may_write(1), "the old owner no longer enforces the reservation");
    let holder = here.nexuses[2].handle().nexus().clone();
    assert_eq!(handover.reserved.as_ref(), Some(&holder));
    there.fixture.lu.restore_handover_state(handover.clone());
    assert_eq!((there.attentions(0), there.attentions(1)), (vec![], vec![(0x2a, 0x09)]));
    assert!(!there.may_write(0) && there.fixture.lu.spc2_holder() == Some(holder.clone()));
    // If the LU is handed over again, the new owner passes on the inherited unit attentions that it has not yet
    // reported.
    let still_pending = there.fixture.lu.take_handover_state().pending_unit_attentions;
    assert!(
        still_pending.contains(&(holder.clone(), vec![UnitAttention::CapacityDataHasChanged])),
        "{still_pending:?}"
    );
    assert!(still_pending.iter().all(|(nexus, _)| nexus.initiator != initiator(101)), "already reported");
    there.fixture.lu.restore_handover_state(handover.clone());
    there.nexuses.push(NexusLu::new(&there.fixture.lu, holder.clone(), None));
    assert_eq!((there.attentions(1), there.attentions(2)), (vec![(0x2a, 0x09)], vec![(0x2a, 0x09)]));
    assert!(there.may_write(2) && !there.may_write(1) && !there.fixture.lu.release_absent_holder());
    there.nexuses.truncate(2);
    assert!(there.may_write(1), "the holder has logged out");
    // The new owner does not restore the SPC-2 reservation if the LU has a persistent registration, because a key can
    // be registered only after that reservation has ended.
    let initiator = holder.initiator.clone();
    let registration = Registration { initiator, target_port: None, key: 1, holder: false };
    there.fixture.lu.adopt(Reservations { registrations: vec![registration], ..Reservations::default() });
    there.fixture.lu.restore_handover_state(handover.clone());
    assert_eq!(there.fixture.lu.spc2_holder(), None);
    there.fixture.lu.adopt(Reservations::default());
    // A holder that does not reconnect loses the reservation, and later gets a unit attention.
    there.fixture.lu.restore_handover_state(handover);
    there.attentions(1);
    assert!(!there.may_write(0) && there.fixture.lu.release_absent_holder() && there.may_write(0));
    there.nexuses.push(NexusLu::new(&there.fixture.lu, holder, None));
    assert_eq!(there.attentions(2), [RELEASED, (0x2a, 0x09)]);
    assert!(there.may_write(1));
}

/// `detach` simulates that the LU's owner loses its link to the forwarding daemon, while the host stays logged in to
/// the forwarding daemon.
#[test]
fn spc2_reservation_survives_a_lost_forwarding_link_only_if_the_same_session_reconnects() {
    let mut lu = SharedLu::new();
    let nexus = lu.nexuses[2].handle().nexus().clone();
    let reconnect = |lu: &mut SharedLu, session| {
        lu.nexuses.truncate(2);
        let identity = lusd_scsi::NexusIdentity { nexus: nexus.clone(), copies_for: None, session };
        lu.nexuses.push(NexusLu::with_identity(&lu.fixture.lu, identity.into(), None));
    };
    let reserve = [0x16, 0, 0, 0, 0, 0];
    for (session, back, keeps) in [(Some(7), Some(7), true), (Some(7), Some(8), false), (None, None, false)] {
        reconnect(&mut lu, session);
        lu.run(2, &reserve, &[]).unwrap();
        lu.fixture.lu.raise(UnitAttention::CapacityDataHasChanged, Some(&lu.nexuses[0]));
        lu.nexuses[2].detach(&lu.fixture.lu);
        let absent = session.map(|_| nexus.clone());
        assert_eq!((lu.fixture.lu.absent_holder(), lu.may_write(0)), (absent, false));
        reconnect(&mut lu, back);
        assert_eq!(
            (lu.may_write(0), lu.fixture.lu.absent_holder()),
            (!keeps, None),
            "{session:?} and {back:?}"
        );
        let unreported = if session.is_some() { vec![(0x2a, 0x09)] } else { vec![] };
        assert_eq!(lu.attentions(2), unreported);
        assert!(lu.may_write(2));
    }
    // If the reserving host never reconnects, other hosts cannot write until `release_absent_holder` ends its
    // reservation.
    reconnect(&mut lu, Some(7));
    lu.run(2, &reserve, &[]).unwrap();
    lu.nexuses[2].detach(&lu.fixture.lu);
    lu.nexuses.truncate(2);
    assert!(!lu.may_write(0) && lu.fixture.lu.release_absent_holder() && lu.may_write(0));
}

#[test]
fn spc2_reserve_and_release_do_not_affect_a_persistent_reservation() {
    // SPC-4 5.13.3: RESERVE and RELEASE return GOOD without effect if the persistent reservation does not restrict
    // their sender.
    let lu = SharedLu::new();
    lu.registered([0, 1]);
    let both = |sender| {
        let answers = [[0x16, 0, 0, 0, 0, 0], [0x17, 0, 0, 0, 0, 0]].map(|cdb| lu.run(sender, &cdb, &[]));
        assert_eq!(answers[0], answers[1]);
        answers[0]
    };
    assert_eq!((both(0), both(2)), (CONFLICT, CONFLICT), "without a reservation");
    for (kind, registrant) in
        [(1, CONFLICT), (3, CONFLICT), (5, Ok(())), (6, Ok(())), (7, Ok(())), (8, Ok(()))]
    {
        lu.out(0, RESERVE, kind, 1, 0).unwrap();
        assert_eq!((both(0), both(1), both(2)), (Ok(()), registrant, CONFLICT), "type {kind}");
        assert_eq!(lu.reservation().map(|(kind, _)| kind), Some(kind));
        lu.out(0, RELEASE, kind, 1, 0).unwrap();
        lu.attentions(1);
    }
}
