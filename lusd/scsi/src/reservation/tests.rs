//! Property tests: any sequence of reservation actions preserves the invariants and increments PRgeneration correctly.

use proptest::prelude::*;

use super::action::KnownPorts;
use super::*;
use crate::attention::UnitAttention;

const PORTS: [u16; 2] = [1, 2];

fn port(isid: u8) -> InitiatorPort {
    InitiatorPort { name: format!("iqn.a:{}", isid % 2), isid: [0, 0, 0, 0, 0, isid] }
}

fn nexus() -> impl Strategy<Value = Nexus> {
    (0..4u8, 0..2usize).prop_map(|(isid, at)| Nexus { initiator: port(isid), target_port: PORTS[at] })
}

fn kind() -> impl Strategy<Value = Option<ReservationType>> {
    proptest::option::weighted(0.9, proptest::sample::select(ReservationType::ALL.to_vec()))
}

fn specified() -> impl Strategy<Value = TransportId> {
    prop_oneof![
        (0..6u8).prop_map(|isid| TransportId::Port(port(isid))),
        (0..3u8).prop_map(|isid| TransportId::Device(format!("iqn.a:{isid}"))),
    ]
}

/// Generates keys from a small range, so that they often match a registration.
fn key() -> std::ops::Range<u64> {
    0..4
}

fn action() -> impl Strategy<Value = Action> {
    let also = proptest::option::weighted(0.2, proptest::collection::vec(specified(), 0..3));
    let register = (proptest::option::of(key()), key(), also, any::<bool>(), any::<bool>()).prop_map(
        |(key, new_key, also, all_target_ports, aptpl)| Action::Register {
            key,
            new_key,
            also,
            all_target_ports,
            aptpl,
        },
    );
    let moved = (key(), key(), specified(), 1..4u16, any::<bool>(), any::<bool>()).prop_map(
        |(key, new_key, to, target_port, unregister, aptpl)| Action::Move {
            key,
            new_key,
            to,
            target_port,
            unregister,
            aptpl,
        },
    );
    prop_oneof![
        4 => register,
        3 => (key(), kind()).prop_map(|(key, kind)| Action::Reserve { key, kind }),
        2 => (key(), kind()).prop_map(|(key, kind)| Action::Release { key, kind }),
        1 => key().prop_map(|key| Action::Clear { key }),
        3 => (key(), key(), kind(), any::<bool>())
            .prop_map(|(key, victim, kind, abort)| Action::Preempt { key, victim, kind, abort }),
        2 => moved,
    ]
}

/// A reference model of SPC-4's access rules, written independently of `access_of`.
fn model_access(state: &Reservations, nexus: &Nexus) -> Access {
    let own = state.registrations.iter().find(|own| own.is_of(nexus));
    match (state.kind.map(ReservationType::code), own) {
        (None, _) => Access::Free,
        (Some(5..=8), Some(_)) => Access::Free,
        (Some(1 | 3), Some(own)) if own.holder => Access::Free,
        (Some(1 | 5 | 7), _) => Access::WriteExclusive,
        (Some(_), _) => Access::ExclusiveAccess,
    }
}

fn all_nexuses() -> impl Iterator<Item = Nexus> {
    (0..6).flat_map(|isid| PORTS.map(|target_port| Nexus { initiator: port(isid), target_port }))
}

fn increments_generation(action: &Action) -> bool {
    !matches!(action, Action::Reserve { .. } | Action::Release { .. })
}

fn check(
    before: &Reservations,
    from: &Nexus,
    action: &Action,
    change: &super::Change,
) -> Result<(), TestCaseError> {
    let next = &change.next;
    prop_assert!(next.is_valid(), "{next:?}");
    let increment = u32::from(increments_generation(action));
    prop_assert_eq!(next.generation, before.generation.wrapping_add(increment));
    prop_assert!(next != before, "{action:?} returned an empty change");
    // Only the register, move and clear actions may change APTPL.
    if !matches!(action, Action::Register { .. } | Action::Move { .. } | Action::Clear { .. }) {
        prop_assert_eq!(next.aptpl, before.aptpl);
    }
    for nexus in all_nexuses() {
        prop_assert_eq!(next.access_of(&nexus), model_access(next, &nexus));
        let narrower = next.access_of(&nexus) as u8 > before.access_of(&nexus) as u8;
        prop_assert!(
            change.narrows || !narrower,
            "{action:?}: {nexus:?} lost access, but `narrows` is false"
        );
        let raised = |attention| {
            change
                .attentions
                .iter()
                .any(|(recipient, raised)| recipient.is_of(&nexus) && *raised == attention)
        };
        prop_assert!(
            nexus != *from || change.attentions.iter().all(|(recipient, _)| !recipient.is_of(&nexus)),
            "the sender got a unit attention"
        );
        let lost = before.registration(&nexus).is_some() && next.registration(&nexus).is_none();
        let by_preempt = lost && nexus != *from && matches!(action, Action::Preempt { .. });
        let own = before.registration(from).is_some_and(|own| own.is_of(&nexus));
        prop_assert_eq!(raised(UnitAttention::RegistrationsPreempted), by_preempt && !own);
        let by_clear = lost && !own && matches!(action, Action::Clear { .. });
        prop_assert_eq!(raised(UnitAttention::ReservationsPreempted), by_clear);
        let aborted = change.abort.iter().any(|recipient| recipient.is_of(&nexus));
        prop_assert_eq!(aborted, by_preempt && !own && matches!(action, Action::Preempt { abort: true, .. }));
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn random_actions_preserve_the_reservation_invariants(steps in proptest::collection::vec((nexus(), action()), 1..40)) {
        let initiators: Vec<_> = (0..4).map(port).collect();
        let known = KnownPorts { initiators: &initiators, target_ports: &PORTS, by_name: &Default::default() };
        let mut state = Reservations::default();
        for (from, action) in steps {
            if let Ok(Some(change)) = state.apply(&from, &action, known) {
                check(&state, &from, &action, &change)?;
                state = change.next;
            }
        }
    }

    #[test]
    fn unregistered_nexus_gets_a_conflict_for_any_persistent_reservation_action_but_register(
        from in nexus(), action in action(), kind in kind(), key in 1u64..4,
    ) {
        let other = Nexus { initiator: port(9), target_port: 1 };
        let known = KnownPorts { initiators: &[], target_ports: &PORTS, by_name: &Default::default() };
        let register =
            Action::Register { key: None, new_key: key, also: None, all_target_ports: false, aptpl: false };
        let mut state = Reservations::default().apply(&other, &register, known).unwrap().unwrap().next;
        if let Ok(Some(change)) = state.apply(&other, &Action::Reserve { key, kind }, known) {
            state = change.next;
        }
        let answer = state.apply(&from, &action, known);
        if !matches!(action, Action::Register { .. }) {
            prop_assert_eq!(answer, Err(Refusal::Conflict));
        } else if let Ok(Some(change)) = answer {
            prop_assert_eq!(change.next.kind, state.kind);
            prop_assert!(state.registrations.iter().all(|own| change.next.registrations.contains(own)));
        }
    }
}
