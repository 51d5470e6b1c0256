//! ALUA: REPORT TARGET PORT GROUPS (checked with an independent parser), unit attentions for state changes, and
//! commands that wait during a change.

use lusd_scsi::*;
use proptest::prelude::*;

use crate::fixture::*;

const CHANGED: UnitAttention = UnitAttention::AsymmetricAccessStateChanged;

fn report(format: u8, allocation_length: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[..2].copy_from_slice(&[0xa3, format << 5 | 0x0a]);
    cdb[6..10].copy_from_slice(&allocation_length.to_be_bytes());
    cdb
}

/// A target port group descriptor.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Descriptor {
    preferred: bool,
    state: u8,
    supported: u8,
    group: u16,
    status: u8,
    ports: Vec<u16>,
}

/// A parsed REPORT TARGET PORT GROUPS response. If it was truncated, the incomplete last descriptor is omitted.
#[derive(Debug, PartialEq, Eq)]
struct Parsed {
    /// RETURN DATA LENGTH, which truncation does not change.
    length: usize,
    transition_time: Option<u8>,
    descriptors: Vec<Descriptor>,
}

fn be16(bytes: &[u8]) -> u16 {
    u16::from_be_bytes([bytes[0], bytes[1]])
}

/// Parses a response according to SPC-4 6.37. Returns `None` if the header is incomplete.
fn parse(data: &[u8]) -> Option<Parsed> {
    let length = u32::from_be_bytes(data.get(..4)?.try_into().unwrap()) as usize;
    let mut rest = &data[4..data.len().min(length + 4)];
    let mut transition_time = None;
    // A first byte of 0x10 identifies the extended header, because no descriptor can start with that value.
    if let [0x10, time, reserved @ ..] = rest {
        if reserved.len() >= 2 {
            assert_eq!(reserved[..2], [0, 0]);
        }
        transition_time = Some(*time);
        rest = rest.get(4..).unwrap_or_default();
    }
    let mut descriptors = Vec::new();
    while rest.len() >= 8 {
        let (head, tail) = rest.split_at(8);
        let count = usize::from(head[7]);
        assert_eq!((head[0] & 0x70, head[1] & 0x20, head[4], head[6]), (0, 0, 0, 0), "reserved");
        if tail.len() < 4 * count {
            break;
        }
        let (ports, next) = tail.split_at(4 * count);
        descriptors.push(Descriptor {
            preferred: head[0] & 0x80 != 0,
            state: head[0] & 0x0f,
            supported: head[1],
            group: be16(&head[2..]),
            status: head[5],
            ports: ports
                .chunks(4)
                .map(|port| {
                    assert_eq!(port[..2], [0, 0]);
                    be16(&port[2..])
                })
                .collect(),
        });
        rest = next;
    }
    Some(Parsed { length, transition_time, descriptors })
}

/// True if the descriptor lists its current state among its supported states.
fn is_supported(descriptor: &Descriptor) -> bool {
    let bit = match descriptor.state {
        state @ 0..=3 => 1 << state,
        0xf => 0x80,
        other => panic!("state {other:x}"),
    };
    descriptor.supported & bit != 0
}

fn parsed(fixture: &Fixture) -> Parsed {
    // Use a new nexus, because the fixture's nexus may have a unit attention pending.
    let nexus = NexusLu::new(&fixture.lu, nexus(), None);
    let unit = Unit { lu: &fixture.lu, nexus: &nexus };
    let context = fixture.context(Some(Lun::ZERO));
    parse(&data(plan(&report(0, u32::MAX), &context, Some(unit)).unwrap())).unwrap()
}

fn states(fixture: &Fixture) -> Vec<(u16, u8)> {
    parsed(fixture).descriptors.iter().map(|descriptor| (descriptor.group, descriptor.state)).collect()
}

fn drain_unit_attentions(fixture: &Fixture, nexus: &NexusLu) -> Vec<SenseCode> {
    std::iter::from_fn(|| {
        let unit = Unit { lu: &fixture.lu, nexus };
        let check = plan(&[0; 6], &fixture.context(Some(Lun::ZERO)), Some(unit)).err()?;
        (check.code.key == SenseKey::UnitAttention).then_some(check.code)
    })
    .collect()
}

#[test]
fn report_target_port_groups_returns_the_expected_bytes_in_plain_and_extended_format() {
    let fixture = Fixture::new();
    let mut list = vec![];
    for (tag, state) in TAGS.into_iter().zip([0, 2, 2]) {
        let [high, low] = tag.to_be_bytes();
        list.extend([state, 0x8f, high, low, 0, 2, 0, 1, 0, 0, high, low]);
    }
    assert_eq!(fixture.data(&report(0, 0xffff)), [&[0, 0, 0, 36][..], &list].concat());
    let extended = fixture.data(&report(1, 0xffff));
    assert_eq!(extended, [&[0, 0, 0, 40, 0x10, 60, 0, 0][..], &list].concat());
    for format in 2..8 {
        let bit = if format & 4 != 0 { 7 } else { 6 };
        assert_eq!(fixture.error(&report(format, 0xffff)), invalid_cdb_field(1, bit), "format {format}");
    }
}

/// The port and group in VPD page 83h must agree with REPORT TARGET PORT GROUPS.
#[test]
fn port_and_group_in_vpd_page_83_match_report_target_port_groups() {
    let fixture = Fixture::new();
    assert_eq!(fixture.data(&cdb_inquiry(0, 0, 0xff))[5] >> 4 & 3, 1, "TPGS: implicit only");
    let page = fixture.data(&vpd(0x83));
    let (mut group, mut port, mut at) = (None, None, 4);
    while at < page.len() {
        let designator = &page[at + 4..at + 4 + usize::from(page[at + 3])];
        match page[at + 1] & 0x3f {
            0x14 => port = Some(be16(&designator[2..])),
            0x15 => group = Some(be16(&designator[2..])),
            _ => {}
        }
        at += 4 + designator.len();
    }
    let parsed = parsed(&fixture);
    let own = parsed.descriptors.iter().find(|descriptor| Some(descriptor.group) == group).unwrap();
    assert_eq!(own.ports, [port.unwrap()]);
}

#[test]
fn set_target_port_groups_is_refused() {
    let fixture = Fixture::new();
    let mut set = [0; 16];
    (set[0], set[1], set[9]) = (0xa4, 0x0a, 8);
    assert_eq!(fixture.error(&set), fault(Fault::InvalidOperationCode));
    // An LU without port groups also refuses REPORT TARGET PORT GROUPS.
    let fixture = Fixture::thick();
    assert_eq!(fixture.error(&report(0, 0xffff)), invalid_cdb_field(1, 4));
    assert_eq!(fixture.error(&report(1, 0xffff)), invalid_cdb_field(1, 4));
}

/// Each case sets the LU's owner in the map and its local access state, then checks the ALUA states that one daemon
/// reports for the port groups of daemons A, B and C.
#[test]
fn reported_alua_states_follow_the_lu_owner_and_local_access_state_during_a_handover() {
    use AccessState::*;
    let [a, b, c] = TAGS;
    let cases = [
        // Columns: reporting daemon, owner in the map, local access state, expected states of A, B and C.
        (a, Some(a), Serving, [0, 2, 2]),
        (b, Some(a), Standby, [0, 2, 2]),
        (c, Some(a), Standby, [0, 2, 2]),
        (a, Some(a), Transitioning, [0xf, 2, 2]),
        (a, Some(a), BecomingReady, [0xf, 2, 2]),
        // The map names daemon A as the owner, but A is still in standby, so it reports its group as transitioning
        // (0xf).
        (a, Some(a), Standby, [0xf, 2, 2]),
        // An owner whose LU needs manual intervention still reports its port group as active/optimized (0).
        (a, Some(a), ManualInterventionRequired, [0, 2, 2]),
        (a, Some(a), Unavailable, [3, 2, 2]),
        // The map now names daemon B as the owner, but A reports its own group as active (0) until it stops serving.
        (a, Some(b), Serving, [0, 2, 2]),
        (a, Some(b), Transitioning, [0xf, 0, 2]),
        (a, Some(b), Standby, [2, 0, 2]),
        (b, Some(b), Transitioning, [2, 0xf, 2]),
        (b, Some(b), Serving, [2, 0, 2]),
        (c, Some(b), Standby, [2, 0, 2]),
        (c, Some(b), ManualInterventionRequired, [2, 0, 2]),
        // If the LU has no owner, or the owner has no port group, all groups are reported as standby (2).
        (a, None, Standby, [2, 2, 2]),
        (a, Some(1), Standby, [2, 2, 2]),
    ];
    for (own, owner, access, expected) in cases {
        let fixture = Fixture::new();
        fixture.lu.set_access(access);
        fixture.lu.set_port_groups(port_groups(own, owner));
        let expected: Vec<_> = TAGS.into_iter().zip(expected).collect();
        assert_eq!(states(&fixture), expected, "at {own:04x}, owner {owner:04x?}, {access:?}");
    }
}

#[test]
fn port_group_of_a_down_daemon_is_reported_as_unavailable() {
    let fixture = Fixture::new();
    let list = TAGS.map(|tag| PortGroup::of_daemon(tag, tag != TAGS[1]));
    fixture.lu.set_access(AccessState::Standby);
    fixture.lu.set_port_groups(PortGroups::new(list.into(), TAGS[0], Some(TAGS[1])));
    assert_eq!(states(&fixture), [(TAGS[0], 2), (TAGS[1], 3), (TAGS[2], 2)]);
    // A daemon that has been marked down reports its own group as unavailable too.
    fixture.lu.set_access(AccessState::Serving);
    fixture.lu.set_port_groups(PortGroups::new(list.into(), TAGS[1], Some(TAGS[1])));
    assert_eq!(states(&fixture)[1], (TAGS[1], 3));
}

#[test]
fn several_alua_state_changes_raise_a_single_unit_attention_on_each_nexus() {
    let fixture = Fixture::new();
    let others = [NexusLu::new(&fixture.lu, nexus(), None), NexusLu::new(&fixture.lu, nexus(), None)];
    let all_nexuses = || others.iter().chain([&fixture.nexus]);
    // These calls raise no unit attention, because no reported ALUA state changes: this daemon keeps serving even after
    // the map names another owner.
    fixture.lu.set_port_groups(port_groups(TAGS[0], Some(TAGS[0])));
    fixture.lu.set_access(AccessState::Serving);
    fixture.lu.set_port_groups(port_groups(TAGS[0], Some(TAGS[1])));
    for nexus in all_nexuses() {
        assert_eq!(drain_unit_attentions(&fixture, nexus), []);
    }
    // Several changes of state and of the group list result in a single unit attention.
    fixture.lu.set_access(AccessState::Standby);
    fixture.lu.set_access(AccessState::Transitioning);
    fixture.lu.set_access(AccessState::Serving);
    fixture.lu.set_port_groups(PortGroups::new(
        [PortGroup::of_daemon(TAGS[0], true)].into(),
        TAGS[0],
        Some(TAGS[0]),
    ));
    for nexus in all_nexuses() {
        assert_eq!(drain_unit_attentions(&fixture, nexus), [CHANGED.code()]);
        assert_eq!(drain_unit_attentions(&fixture, nexus), []);
    }
    // A nexus with a pending POWER ON unit attention gets no additional one for ALUA state changes.
    let new = NexusLu::new(&fixture.lu, nexus(), Some(UnitAttention::PowerOn));
    fixture.lu.set_access(AccessState::Transitioning);
    fixture.lu.set_access(AccessState::Serving);
    assert_eq!(drain_unit_attentions(&fixture, &new), [UnitAttention::PowerOn.code()]);
    fixture.lu.set_access(AccessState::Transitioning);
    assert_eq!(drain_unit_attentions(&fixture, &new), [CHANGED.code()]);
}

#[test]
fn enabling_alua_sets_tpgs_in_inquiry_and_raises_unit_attentions() {
    let fixture = Fixture::thick();
    fixture.lu.set_access(AccessState::Standby);
    assert_eq!(drain_unit_attentions(&fixture, &fixture.nexus), [], "no groups, no states");
    fixture.lu.set_port_groups(port_groups(TAGS[0], None));
    assert_eq!(
        drain_unit_attentions(&fixture, &fixture.nexus),
        [UnitAttention::InquiryDataHasChanged.code(), CHANGED.code()]
    );
    assert_eq!(fixture.data(&cdb_inquiry(0, 0, 0xff))[5], 0x18);
}

#[test]
fn first_command_interrupted_by_a_handover_gets_an_alua_unit_attention_and_later_ones_not_ready() {
    let transitioning = AccessState::Transitioning.code().unwrap();
    for access in [AccessState::Standby, AccessState::Transitioning] {
        let fixture = Fixture::new();
        let mut unmap = [0; 16];
        (unmap[0], unmap[8]) = (0x42, 24);
        let Step::Parameters(parameters) = fixture.plan(&unmap).unwrap().step else {
            panic!("no parameters")
        };
        fixture.nexus.establish(UnitAttention::CapacityDataHasChanged);
        // No ALUA unit attention is pending yet, so a command that cannot be served gets NOT READY, "transitioning".
        assert_eq!(fixture.lu.not_serving_sense(Some(&fixture.nexus)).code, transitioning);
        fixture.lu.set_port_groups(port_groups(TAGS[0], Some(TAGS[1])));
        fixture.lu.set_access(access);
        // The interrupted UNMAP gets the ALUA unit attention, although the one for the capacity change is older.
        // Further interrupted commands get NOT READY, "transitioning".
        let first = parameters.finish(fixture.unit(), &[0; 24]);
        assert_eq!(first.unwrap_err().code, CHANGED.code());
        assert_eq!(fixture.lu.not_serving_sense(Some(&fixture.nexus)).code, transitioning);
        assert_eq!(fixture.lu.not_serving_sense(None).code, transitioning);
        assert_eq!(
            drain_unit_attentions(&fixture, &fixture.nexus),
            [UnitAttention::CapacityDataHasChanged.code()]
        );
    }
    for access in
        [AccessState::BecomingReady, AccessState::ManualInterventionRequired, AccessState::Unavailable]
    {
        let fixture = Fixture::new();
        fixture.lu.set_access(access);
        assert_eq!(Some(fixture.lu.not_serving_sense(None).code), access.code());
    }
}

#[test]
fn alua_report_shows_the_final_state_after_threads_change_owner_and_access_state_concurrently() {
    const ROUNDS: u64 = 2_000;
    let fixture = Fixture::new();
    std::thread::scope(|scope| {
        for states in [[AccessState::Standby, AccessState::Transitioning], [AccessState::Unavailable; 2]] {
            let lu = &fixture.lu;
            scope.spawn(move || (0..ROUNDS).for_each(|round| lu.set_access(states[(round % 2) as usize])));
        }
        scope.spawn(|| {
            for round in 0..ROUNDS {
                let owner = TAGS[(round % 3) as usize];
                fixture.lu.set_port_groups(port_groups(TAGS[0], Some(owner)));
            }
        });
    });
    // All the changes leave one ALUA unit attention. After it, REPORT TARGET PORT GROUPS must show the final access
    // state and owner.
    assert_eq!(drain_unit_attentions(&fixture, &fixture.nexus), [CHANGED.code()]);
    let own = match fixture.lu.access() {
        AccessState::Unavailable => 3,
        AccessState::Standby => 2,
        _ => 0xf,
    };
    let last = TAGS[((ROUNDS - 1) % 3) as usize];
    let expected = TAGS.map(|tag| match tag {
        tag if tag == TAGS[0] => (tag, own),
        tag if tag == last => (tag, 0),
        tag => (tag, 2),
    });
    assert_eq!(states(&fixture), expected);
}

/// Generates the port groups of as many daemons as a complete report can list, in random tag order.
fn groups() -> impl Strategy<Value = Vec<PortGroup>> {
    proptest::collection::btree_map(1u16.., any::<bool>(), 1..=24)
        .prop_map(|tags| tags.into_iter().map(|(tag, up)| PortGroup::of_daemon(tag, up)).collect::<Vec<_>>())
        .prop_shuffle()
}

const ACCESS: [AccessState; 6] = [
    AccessState::Serving,
    AccessState::Standby,
    AccessState::Transitioning,
    AccessState::BecomingReady,
    AccessState::ManualInterventionRequired,
    AccessState::Unavailable,
];

proptest! {
    #[test]
    fn port_group_report_matches_the_configured_groups_and_is_truncated_to_the_allocation_length(
        list in groups(),
        own: proptest::sample::Index,
        owner in proptest::option::of(any::<proptest::sample::Index>()),
        access in 0..ACCESS.len(),
        cut in 0u32..600,
    ) {
        let owner = owner.map(|owner| list[owner.index(list.len())].tag);
        let groups = PortGroups::new(list.clone().into(), list[own.index(list.len())].tag, owner);
        let fixture = Fixture::thick();
        fixture.lu.set_access(ACCESS[access]);
        fixture.lu.set_port_groups(groups.clone());
        let nexus = NexusLu::new(&fixture.lu, nexus(), None);
        let ask = |cdb: [u8; 16]| {
            data(plan(&cdb, &fixture.context(Some(Lun::ZERO)), Some(Unit { lu: &fixture.lu, nexus: &nexus })).unwrap())
        };
        let plain = parse(&ask(report(0, u32::MAX))).unwrap();
        let extended = parse(&ask(report(1, u32::MAX))).unwrap();
        prop_assert_eq!((plain.length, extended.length), (12 * list.len(), 12 * list.len() + 4));
        prop_assert_eq!((plain.transition_time, extended.transition_time), (None, Some(60)));
        prop_assert_eq!(&plain.descriptors, &extended.descriptors);
        let states: Vec<_> = groups.states(ACCESS[access]).map(|(tag, state)| (tag, state as u8)).collect();
        let reported: Vec<_> = plain.descriptors.iter().map(|found| (found.group, found.state)).collect();
        prop_assert_eq!(&reported, &states);
        prop_assert!(plain.descriptors.iter().all(|found| is_supported(found) && !found.preferred));
        prop_assert!(plain.descriptors.iter().all(|found| found.status == 2 && found.ports == [found.group]));
        prop_assert!(states.iter().filter(|(_, state)| *state == 0).count() <= 1, "one active group at most");
        for (group, (tag, state)) in list.iter().zip(&states) {
            prop_assert_eq!(group.tag, *tag);
            prop_assert_eq!(!group.up, *state == 3 && !(group.up && ACCESS[access] == AccessState::Unavailable));
        }
        // A truncated report is a prefix of the full one, and still states the full length.
        for (format, full) in [(0, &plain), (1, &extended)] {
            let data = ask(report(format, cut));
            prop_assert_eq!(data.len(), (full.length + 4).min(cut as usize));
            match parse(&data) {
                None => prop_assert!(cut < 4),
                Some(part) => {
                    prop_assert_eq!(part.length, full.length);
                    prop_assert!(full.descriptors.starts_with(&part.descriptors));
                }
            }
        }
    }

    /// In the steady state, the owner serves and all other daemons are in standby.
    #[test]
    fn owner_and_standby_daemons_report_the_same_alua_states(list in groups(), owner: proptest::sample::Index) {
        let owner = list[owner.index(list.len())].tag;
        let answers: Vec<_> = list
            .iter()
            .map(|group| {
                let fixture = Fixture::thick();
                fixture.lu.set_access(if group.tag == owner { AccessState::Serving } else { AccessState::Standby });
                fixture.lu.set_port_groups(PortGroups::new(list.clone().into(), group.tag, Some(owner)));
                states(&fixture)
            })
            .collect();
        prop_assert!(answers.iter().all(|answer| *answer == answers[0]));
    }

    /// An ALUA state change raises a unit attention even if it is reverted before the nexus sends its next command.
    #[test]
    fn alua_unit_attention_is_raised_exactly_when_the_reported_state_of_a_port_group_changes(
        steps in proptest::collection::vec((0..ACCESS.len(), 0..TAGS.len(), any::<[bool; 3]>(), any::<bool>()), 1..30),
    ) {
        let fixture = Fixture::new();
        let mut last = states(&fixture);
        let mut changed = false;
        for (access, owner, up, ask) in steps {
            fixture.lu.set_access(ACCESS[access]);
            let now = states(&fixture);
            changed |= now != last;
            last = now;
            let mut up = up.into_iter();
            let list = TAGS.map(|tag| PortGroup::of_daemon(tag, up.next().unwrap_or_default()));
            fixture.lu.set_port_groups(PortGroups::new(list.into(), TAGS[0], Some(TAGS[owner])));
            let now = states(&fixture);
            changed |= now != last;
            last = now;
            if ask {
                let expected = if changed { vec![CHANGED.code()] } else { vec![] };
                prop_assert_eq!(drain_unit_attentions(&fixture, &fixture.nexus), expected);
                changed = false;
            }
        }
    }
}
