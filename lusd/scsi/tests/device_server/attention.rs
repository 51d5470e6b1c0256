//! Unit attentions: delivery to each nexus, priority order and clearing.

use lusd_scsi::*;
use proptest::prelude::*;

use crate::fixture::*;

const TUR: [u8; 6] = [0; 6];

fn next_unit_attention(fixture: &Fixture, nexus: &NexusLu) -> Option<SenseCode> {
    let unit = Unit { lu: &fixture.lu, nexus };
    plan(&TUR, &fixture.context(Some(Lun::ZERO)), Some(unit)).err().map(|check| check.code)
}

fn drain_unit_attentions(fixture: &Fixture, nexus: &NexusLu) -> Vec<SenseCode> {
    std::iter::from_fn(|| next_unit_attention(fixture, nexus)).collect()
}

#[test]
fn unit_attentions_have_the_standard_sense_codes() {
    let codes: Vec<_> = UnitAttention::ORDER.iter().map(|attention| attention.code()).collect();
    assert!(codes.iter().all(|code| code.key == SenseKey::UnitAttention));
    let pairs: Vec<_> = codes.iter().map(|code| (code.asc, code.ascq)).collect();
    let expected = [
        (0x29, 0x00),
        (0x29, 0x02),
        (0x29, 0x03),
        (0x29, 0x07),
        (0x2a, 0x03),
        (0x2a, 0x04),
        (0x2a, 0x05),
        (0x3f, 0x0e),
        (0x3f, 0x03),
        (0x2a, 0x09),
        (0x2a, 0x01),
        (0x2a, 0x06),
        (0x38, 0x07),
    ];
    assert_eq!(pairs, expected);
}

#[test]
fn new_nexus_gets_the_unit_attention_it_was_created_with_but_none_for_earlier_lu_changes() {
    let fixture = Fixture::new();
    fixture.lu.set_capacity_bytes(512);
    let nexus = NexusLu::new(&fixture.lu, nexus(), Some(UnitAttention::PowerOn));
    assert_eq!(drain_unit_attentions(&fixture, &nexus), [UnitAttention::PowerOn.code()]);
    let nexus = NexusLu::new(&fixture.lu, crate::fixture::nexus(), Some(UnitAttention::NexusLoss));
    assert_eq!(drain_unit_attentions(&fixture, &nexus), [UnitAttention::NexusLoss.code()]);
}

#[test]
fn only_inquiry_report_luns_and_request_sense_bypass_unit_attentions() {
    for row in commands() {
        let fixture = Fixture::new();
        fixture.nexus.establish(UnitAttention::CapacityDataHasChanged);
        let result = fixture.plan(&crate::table::minimal_cdb(row));
        if ["INQUIRY", "REPORT LUNS", "REQUEST SENSE"].contains(&row.name) {
            assert!(result.is_ok(), "{}", row.name);
        } else {
            assert_eq!(
                result.unwrap_err().code,
                UnitAttention::CapacityDataHasChanged.code(),
                "{}",
                row.name
            );
            assert_eq!(next_unit_attention(&fixture, &fixture.nexus), None, "reported only once");
        }
    }
}

#[test]
fn request_sense_returns_and_clears_the_unit_attention() {
    let fixture = Fixture::new();
    fixture.nexus.establish(UnitAttention::CapacityDataHasChanged);
    fixture.nexus.establish(UnitAttention::PowerOn);
    let sense = |desc| fixture.data(&[0x03, desc, 0, 0, 18, 0]);
    assert_eq!(sense(0), [0x70, 0, 6, 0, 0, 0, 0, 10, 0, 0, 0, 0, 0x29, 0, 0, 0, 0, 0]);
    assert_eq!(sense(1), [0x72, 6, 0x2a, 0x09, 0, 0, 0, 0]);
    assert_eq!(sense(1), [0x72, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(next_unit_attention(&fixture, &fixture.nexus), None);
    // An LU that is not served reports its unit attentions first, then NOT READY.
    fixture.lu.set_access(AccessState::Transitioning);
    fixture.nexus.establish(UnitAttention::DeviceReset);
    assert_eq!(sense(1)[..4], [0x72, 6, 0x29, 0x03]);
    assert_eq!(sense(1)[..4], [0x72, 6, 0x2a, 0x06]);
    assert_eq!(sense(1)[..4], [0x72, 2, 0x04, 0x0a]);
}

#[test]
fn report_luns_clears_only_the_lun_change_unit_attention() {
    let fixture = Fixture::new();
    fixture.nexus.establish(UnitAttention::ReportedLunsDataHasChanged);
    fixture.nexus.establish(UnitAttention::CapacityDataHasChanged);
    let mut report_luns = [0; 12];
    (report_luns[0], report_luns[9]) = (0xa0, 255);
    fixture.data(&report_luns);
    assert_eq!(
        drain_unit_attentions(&fixture, &fixture.nexus),
        [UnitAttention::CapacityDataHasChanged.code()]
    );
}

#[test]
fn invalid_cdb_is_reported_before_a_unit_attention_and_a_unit_attention_before_not_ready() {
    let fixture = Fixture::new();
    fixture.nexus.establish(UnitAttention::PowerOn);
    fixture.lu.set_access(AccessState::Transitioning);
    assert_eq!(fixture.error(&[0xff]), fault(Fault::InvalidOperationCode));
    assert_eq!(fixture.error(&[0, 1, 0, 0, 0, 0]), invalid_cdb_field(1, 0));
    assert_eq!(fixture.error(&TUR).code, UnitAttention::PowerOn.code());
    assert_eq!(fixture.error(&TUR).code, AccessState::Transitioning.code().unwrap());
}

#[test]
fn capacity_and_inquiry_data_changes_raise_one_unit_attention_on_every_nexus() {
    let fixture = Fixture::new();
    let others = [NexusLu::new(&fixture.lu, nexus(), None), NexusLu::new(&fixture.lu, nexus(), None)];
    fixture.lu.set_capacity_bytes(BLOCKS * 1024);
    fixture.lu.set_capacity_bytes(BLOCKS * 1024 + 511);
    fixture.lu.set_identity(Identity::new(ID));
    for nexus in others.iter().chain([&fixture.nexus]) {
        assert_eq!(drain_unit_attentions(&fixture, nexus), [UnitAttention::CapacityDataHasChanged.code()]);
    }
    assert_eq!(fixture.lu.blocks(), 2 * BLOCKS);
    assert_eq!(fixture.data(&cdb10(0x25, 0, 0, 0))[..4], (2 * BLOCKS as u32 - 1).to_be_bytes());
    fixture.lu.set_identity(Identity::new(ID).with_product("other").unwrap());
    for nexus in others.iter().chain([&fixture.nexus]) {
        assert_eq!(drain_unit_attentions(&fixture, nexus), [UnitAttention::InquiryDataHasChanged.code()]);
    }
    fixture.lu.raise(UnitAttention::ReservationsReleased, Some(&fixture.nexus));
    assert_eq!(next_unit_attention(&fixture, &fixture.nexus), None);
    assert_eq!(drain_unit_attentions(&fixture, &others[0]), [UnitAttention::ReservationsReleased.code()]);
}

#[test]
fn unit_attention_is_not_lost_while_another_thread_keeps_resizing_the_lu() {
    let fixture = Fixture::new();
    let rounds = 2_000u64;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..rounds {
                fixture.lu.set_capacity_bytes((round + 1) * 512);
            }
        });
        // Like a host, reread the capacity only after a unit attention. If the last unit attention is lost, this loop
        // hangs.
        let mut seen = 0;
        while seen != rounds {
            if next_unit_attention(&fixture, &fixture.nexus).is_some() {
                seen = fixture.lu.blocks();
            }
        }
    });
    drain_unit_attentions(&fixture, &fixture.nexus);
    assert_eq!(next_unit_attention(&fixture, &fixture.nexus), None);
}

#[derive(Clone, Debug)]
enum QueueOp {
    Raise(usize, Option<usize>),
    Establish(usize, usize),
    ClearReportedLuns(usize),
    Take(usize),
}

const NEXUSES: usize = 3;
const POWER_ON: usize = 0;
const REPORTED_LUNS: usize = UnitAttention::ReportedLunsDataHasChanged as usize;
const ACCESS_STATE: usize = UnitAttention::AsymmetricAccessStateChanged as usize;

fn queue_op() -> impl Strategy<Value = QueueOp> {
    let kind = 0..UnitAttention::ORDER.len();
    let shared =
        kind.clone().prop_filter("LUN changes are raised per session", |kind| *kind != REPORTED_LUNS);
    prop_oneof![
        (shared, proptest::option::of(0..NEXUSES)).prop_map(|(kind, except)| QueueOp::Raise(kind, except)),
        (0..NEXUSES, kind).prop_map(|(nexus, kind)| QueueOp::Establish(nexus, kind)),
        (0..NEXUSES).prop_map(QueueOp::ClearReportedLuns),
        (0..NEXUSES).prop_map(QueueOp::Take),
    ]
}

/// A reference model of each nexus's pending unit attentions, as `UnitAttention` discriminants in priority order. Of
/// those that report a reset (0 to 3), only the first is kept. POWER ON supersedes an ALUA state change.
#[derive(Default)]
struct Model([Vec<usize>; NEXUSES]);

impl Model {
    fn add(&mut self, nexus: usize, kind: usize) {
        let queue = &mut self.0[nexus];
        queue.push(kind);
        queue.sort_unstable();
        queue.dedup();
        if let Some(highest) = queue.iter().copied().find(|kind| *kind < 4) {
            queue.retain(|kind| *kind >= 4 || *kind == highest);
        }
        if queue.contains(&POWER_ON) {
            queue.retain(|kind| *kind != ACCESS_STATE);
        }
    }
}

proptest! {
    #[test]
    fn unit_attention_queues_match_the_reference_model(queue_ops in proptest::collection::vec(queue_op(), 1..60)) {
        let fixture = Fixture::new();
        let nexuses: [NexusLu; NEXUSES] = std::array::from_fn(|_| NexusLu::new(&fixture.lu, nexus(), None));
        let mut model = Model::default();
        for queue_op in queue_ops {
            match queue_op {
                QueueOp::Raise(kind, except) => {
                    fixture.lu.raise(UnitAttention::ORDER[kind], except.map(|nexus| &nexuses[nexus]));
                    (0..NEXUSES).filter(|nexus| Some(*nexus) != except).for_each(|nexus| model.add(nexus, kind));
                }
                QueueOp::Establish(nexus, kind) => {
                    nexuses[nexus].establish(UnitAttention::ORDER[kind]);
                    model.add(nexus, kind);
                }
                QueueOp::ClearReportedLuns(nexus) => {
                    nexuses[nexus].clear_reported_luns();
                    model.0[nexus].retain(|pending| *pending != REPORTED_LUNS);
                }
                QueueOp::Take(nexus) => {
                    let expected = (!model.0[nexus].is_empty()).then(|| model.0[nexus].remove(0));
                    let expected = expected.map(|kind| UnitAttention::ORDER[kind].code());
                    prop_assert_eq!(next_unit_attention(&fixture, &nexuses[nexus]), expected);
                }
            }
        }
        for (nexus, pending) in nexuses.iter().zip(&model.0) {
            let expected: Vec<_> = pending.iter().map(|kind| UnitAttention::ORDER[*kind].code()).collect();
            prop_assert_eq!(drain_unit_attentions(&fixture, nexus), expected);
        }
    }
}
