//! Reporting of a thin LU's free pool space, and the soft threshold unit attention.

use lusd_scsi::*;
use proptest::prelude::*;

use crate::fixture::*;

const TUR: [u8; 6] = [0; 6];
const MIB: u64 = 1 << 20;
const REACHED: UnitAttention = UnitAttention::ThinProvisioningSoftThresholdReached;

fn log_page(pointer: u8) -> [u8; 10] {
    [0x4d, 0, 0x4c, 0, 0, 0, pointer, 0xff, 0xff, 0]
}

fn mode_page(page_control: u8) -> [u8; 6] {
    [0x1a, 0x08, page_control << 6 | 0x1c, 0x02, 0xff, 0]
}

/// Sets the available space to `available` percent, and returns true if that raises the low-space unit attention.
fn triggers_at(fixture: &Fixture, available: u64) -> bool {
    let raised = fixture.lu.set_space_usage(SpaceUsage {
        available_bytes: available * MIB,
        used_bytes: (100 - available) * MIB,
    });
    let reported = fixture.plan(&TUR).is_err_and(|check| check.code == REACHED.code());
    assert_eq!(raised, reported);
    reported
}

fn with_threshold(percent: Option<u8>) -> Fixture {
    Fixture::with(LogicalUnitConfig { soft_threshold_percent: percent, ..config() })
}

#[test]
fn low_space_unit_attention_is_raised_once_and_not_again_until_free_space_has_recovered() {
    let fixture = Fixture::new();
    let seen: Vec<_> =
        [50, 21, 20, 19, 20, 21, 20, 0, 22, 21, 20, 100, 5].map(|at| triggers_at(&fixture, at)).into();
    let expected = [
        false, false, true, false, false, // triggers at 20 %
        false, false, false, // 21 % is within the hysteresis
        false, false, true, // 22 % rearms the threshold
        false, true,
    ];
    assert_eq!(seen, expected);
    // The very first measurement of free space raises the unit attention if it is already below the threshold.
    assert!(triggers_at(&Fixture::new(), 3));
}

#[test]
fn every_nexus_gets_a_low_space_unit_attention_with_the_offset_of_the_threshold_descriptor() {
    let fixture = Fixture::new();
    let other = NexusLu::new(&fixture.lu, nexus(), None);
    assert!(fixture.lu.set_space_usage(SpaceUsage { available_bytes: 0, used_bytes: MIB }));
    let unit = Unit { lu: &fixture.lu, nexus: &other };
    let check = plan(&TUR, &fixture.context(Some(Lun::ZERO)), Some(unit)).unwrap_err();
    assert_eq!(check, CheckCondition::new(REACHED.code()).with_information(16));
    assert_eq!(fixture.error(&TUR), check);
    let descriptor = fixture.data(&mode_page(0))[4 + 16..].to_vec();
    assert_eq!(descriptor, [0x88, 0x03, 0, 0, 0, 0, 0, 20], "16 is where the descriptor begins");
}

#[test]
fn log_page_reports_available_and_used_space() {
    let fixture = with_threshold(Some(0));
    assert_eq!(fixture.data(&log_page(0)), [0x8c, 0, 0, 0], "nothing is known yet");
    assert_eq!(fixture.error(&log_page(1)), invalid_cdb_field(5, None));
    fixture.lu.set_space_usage(SpaceUsage {
        available_bytes: 0x0304_0506 * MIB + 5,
        used_bytes: 0x0708_090a * MIB,
    });
    let counts = [
        &[0x00, 0x01, 0x03, 8, 3, 4, 5, 6, 0x02, 0, 0, 0][..],
        &[0x00, 0x02, 0x03, 8, 7, 8, 9, 10, 0x02, 0, 0, 0],
        &[0x00, 0x03, 0x03, 8, 0, 30, 0, 0, 0x02, 0, 0, 0],
    ];
    for from in 0..=3 {
        let body = counts[usize::from(from).saturating_sub(1)..].concat();
        assert_eq!(fixture.data(&log_page(from)), [&[0x8c, 0, 0, body.len() as u8][..], &body].concat());
    }
    assert_eq!(fixture.error(&log_page(4)), invalid_cdb_field(5, None));
    fixture.lu.set_space_usage(SpaceUsage { available_bytes: u64::MAX, used_bytes: u64::MAX });
    assert_eq!(fixture.data(&log_page(0))[8..12], [0xff; 4], "more than the field holds");
    fixture.lu.set_space_usage(SpaceUsage { available_bytes: 0, used_bytes: 0 });
    assert_eq!(fixture.data(&log_page(3))[8..10], [0, 0], "an empty pool reports 0 %");
    // Space is reported in units of 1 MiB ("threshold sets"), so 4096-byte blocks give a THRESHOLD EXPONENT of 8.
    let large = Fixture::with(LogicalUnitConfig { block_size: BlockSize::B4096, ..config() });
    assert_eq!(large.data(&[0x12, 1, 0xb2, 0, 255, 0])[4], 8);
}

#[test]
fn mode_page_reports_the_configured_low_space_threshold_as_not_changeable() {
    let fixture = with_threshold(Some(35));
    assert_eq!(fixture.data(&mode_page(0))[4 + 16..], [0x88, 0x03, 0, 0, 0, 0, 0, 35]);
    assert_eq!(fixture.data(&mode_page(2)), fixture.data(&mode_page(0)), "by default");
    assert_eq!(fixture.data(&mode_page(1))[4 + 4..], [0; 20], "nothing can be changed");
    let never = with_threshold(Some(0));
    assert_eq!(never.data(&mode_page(0))[4 + 16..], [0x08, 0x03, 0, 0, 0, 0, 0, 0], "not enabled");
    assert!(!triggers_at(&never, 0));
    let too_much = LogicalUnitConfig { soft_threshold_percent: Some(101), ..config() };
    assert!(matches!(
        LogicalUnit::new(too_much, AccessState::Serving),
        Err(LogicalUnitError::SoftThreshold(101))
    ));
}

#[test]
fn thick_lu_or_lu_without_a_threshold_has_no_provisioning_log_page_mode_page_or_space_warning() {
    for fixture in [with_threshold(None), Fixture::thick()] {
        assert!(!triggers_at(&fixture, 0));
        assert_eq!(fixture.lu.space_usage(), None);
        let provisioning = fixture.data(&[0x12, 1, 0xb2, 0, 255, 0]);
        assert_eq!((provisioning[4], provisioning[7]), (0, 0), "no THRESHOLD EXPONENT, no range");
        assert_eq!(fixture.error(&mode_page(0)), invalid_cdb_field(3, None));
        assert_eq!(fixture.error(&log_page(0)), invalid_cdb_field(2, 5));
        assert_eq!(fixture.data(&[0x4d, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0]), [0, 0, 0, 2, 0x00, 0x2f]);
        let all = fixture.data(&[0x1a, 0x08, 0x3f, 0xff, 0xff, 0]);
        assert!(!all.windows(2).any(|bytes| bytes == [0x5c, 0x02]), "not among all pages");
    }
}

proptest! {
    /// In the model, the unit attention is raised when free space falls to `percent`. It can be raised again only after
    /// free space has exceeded `percent` + 1.
    #[test]
    fn low_space_unit_attention_follows_a_hysteresis_model_for_random_space_usage(
        percent in 0u8..=100,
        samples in proptest::collection::vec((0u64..1000, 0u64..1000), 1..40),
    ) {
        let fixture = with_threshold(Some(percent));
        let mut armed = true;
        for (available, used) in samples {
            let share = |percent: u8| (available + used) as f64 * f64::from(percent) / 100.0;
            let reached = percent > 0 && armed && available as f64 <= share(percent);
            armed = if reached { false } else { armed || available as f64 > share(percent + 1) };
            prop_assert_eq!(fixture.lu.set_space_usage(SpaceUsage { available_bytes: available, used_bytes: used }), reached);
        }
    }
}
