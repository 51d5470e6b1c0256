//! A nexus with a read-only LUN mapping changes no state that other nexuses share.

use lusd_scsi::*;

use crate::fixture::*;
use crate::table::minimal_cdb;

/// Commands whose CDB alone does not show whether they change shared state. Separate tests, here or in
/// `lusd/tests/data_path`, send them from a read-only nexus.
const DECIDED_BY_PARAMETERS: [&str; 3] = ["MODE SELECT", "PERSISTENT RESERVE OUT", "EXTENDED COPY"];

fn read_only_fixture() -> Fixture {
    let fixture = Fixture::new();
    Fixture { nexus: NexusLu::new(&fixture.lu, nexus(), None).with_read_only(true), ..fixture }
}

fn decide(fixture: &Fixture, action: Action) -> Decision {
    fixture.lu.decide(&fixture.nexus.handle(), &ReserveRequest::Persistent(action), &Default::default())
}

fn register(key: u64, new_key: u64, aptpl: bool) -> Action {
    Action::Register { key: Some(key), new_key, also: None, all_target_ports: false, aptpl }
}

fn apply(fixture: &Fixture, action: Action) {
    let Decision::Persist(change) = decide(fixture, action) else { panic!("no change") };
    fixture.lu.publish(change);
}

/// The test iterates over the command table, so it also covers commands that are added later.
#[test]
fn no_command_from_a_read_only_nexus_changes_shared_state() {
    let fixture = read_only_fixture();
    for row in commands() {
        let Ok(plan) = fixture.plan(&minimal_cdb(row)) else { continue };
        let is_harmless = match &plan.step {
            Step::Reply(_) => true,
            Step::Block(op) => !op.modifies(),
            Step::Reserve(request) => {
                matches!(
                    fixture.lu.decide(&fixture.nexus.handle(), request, &Default::default()),
                    Decision::Answer(_) | Decision::Report(_)
                )
            }
            Step::Parameters(_) => DECIDED_BY_PARAMETERS.iter().any(|name| row.name.starts_with(name)),
        };
        assert!(is_harmless, "{}", row.name);
    }
}

#[test]
fn mode_select_from_a_read_only_nexus_succeeds_only_if_it_changes_nothing() {
    let fixture = read_only_fixture();
    let select = |control: [u8; 4]| {
        let list = [&[0, 0, 0, 0, 0x0a, 10][..], &control, &[0; 6]].concat();
        fixture.finish(&[0x15, 0x10, 0, 0, 16, 0], &list)
    };
    assert_eq!(select([0x22, 0x10, 0, 0x40]), Ok(NextStep::Done));
    // A read-only nexus cannot change any of the changeable bits: D_SENSE, SWP and TAS.
    for control in [[0x26, 0x10, 0, 0x40], [0x22, 0x10, 0x08, 0x40], [0x22, 0x10, 0, 0]] {
        assert_eq!(select(control), Err(fault(Fault::WriteProtected)));
        assert_eq!(fixture.lu.mode(), 0);
    }
}

#[test]
fn a_nexus_that_became_read_only_can_only_give_up_its_reservation_and_key() {
    let (fixture, kind) = (Fixture::new(), Some(ReservationType::WriteExclusive));
    apply(&fixture, register(0, 7, true));
    apply(&fixture, Action::Reserve { key: 7, kind });
    fixture.nexus.set_read_only(true);
    let to = TransportId::Port(initiator(1));
    let refused = [
        register(7, 8, true),
        Action::Reserve { key: 7, kind },
        Action::Clear { key: 7 },
        Action::Preempt { key: 7, victim: 7, kind, abort: false },
        Action::Move { key: 7, new_key: 8, to, target_port: TAGS[0], unregister: false, aptpl: true },
    ];
    for action in refused {
        assert_eq!(decide(&fixture, action), Decision::Answer(Err(fault(Fault::WriteProtected).into())));
    }
    apply(&fixture, Action::Release { key: 7, kind });
    apply(&fixture, register(7, 0, false));
    let left = fixture.lu.reservations();
    assert!(left.kind.is_none() && left.registrations.is_empty());
    assert!(left.aptpl, "APTPL is shared");
}

#[test]
fn read_only_nexus_may_read_under_a_registrants_only_reservation_without_registering() {
    let fixture = Fixture::new();
    apply(&fixture, register(0, 7, false));
    apply(&fixture, Action::Reserve { key: 7, kind: Some(ReservationType::ExclusiveAccessRegistrantsOnly) });
    let other = NexusLu::new(&fixture.lu, nexus(), None);
    for (read_only, access) in [(true, Access::WriteExclusive), (false, Access::ExclusiveAccess)] {
        other.set_read_only(read_only);
        assert_eq!(other.access(), access);
    }
}
