//! MODE SENSE and MODE SELECT.

use lusd_scsi::*;

use crate::fixture::*;

const CACHING: [u8; 20] = [0x08, 18, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const ERROR_RECOVERY: [u8; 12] = [0x01, 10, 0xc0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const CONTROL: [u8; 12] = [0x0a, 10, 0x22, 0x10, 0, 0x40, 0, 0, 0, 0, 0, 0];
const EXCEPTIONS: [u8; 12] = [0x1c, 10, 0x08, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// The Logical Block Provisioning mode page, with SITUA=0 and one threshold that triggers at 20 % available space.
const PROVISIONING: [u8; 24] =
    [0x5c, 0x02, 0, 20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x88, 0x03, 0, 0, 0, 0, 0, 20];

fn control_extension() -> Vec<u8> {
    let mut page = vec![0x4a, 0x01, 0, 28, 0x01];
    page.resize(32, 0);
    page
}

fn sense_6(dbd: bool, page_control: u8, page: u8, subpage: u8) -> [u8; 6] {
    [0x1a, u8::from(dbd) << 3, page_control << 6 | page, subpage, 0xff, 0]
}

fn sense_10(flags: u8, page: u8, subpage: u8) -> [u8; 10] {
    [0x5a, flags, page, subpage, 0, 0, 0, 0xff, 0xff, 0]
}

/// Returns the pages from MODE SENSE (6), without the header and block descriptors.
fn pages(fixture: &Fixture, page_control: u8, page: u8, subpage: u8) -> Vec<u8> {
    let data = fixture.data(&sense_6(true, page_control, page, subpage));
    assert_eq!((usize::from(data[0]), data[3]), (data.len() - 1, 0));
    data[4..].to_vec()
}

#[test]
fn mode_sense_returns_single_pages_and_all_pages() {
    let fixture = Fixture::new();
    let extension = control_extension();
    assert_eq!(pages(&fixture, 0, 0x01, 0), ERROR_RECOVERY);
    assert_eq!(pages(&fixture, 0, 0x08, 0), CACHING);
    assert_eq!(pages(&fixture, 0, 0x0a, 0), CONTROL);
    assert_eq!(pages(&fixture, 0, 0x0a, 1), extension);
    assert_eq!(pages(&fixture, 0, 0x1c, 0), EXCEPTIONS);
    assert_eq!(pages(&fixture, 0, 0x1c, 2), PROVISIONING);
    assert_eq!(pages(&fixture, 0, 0x0a, 0xff), [&CONTROL[..], &extension].concat());
    assert_eq!(pages(&fixture, 0, 0x08, 0xff), CACHING);
    assert_eq!(pages(&fixture, 0, 0x3f, 0), [&ERROR_RECOVERY[..], &CACHING, &CONTROL, &EXCEPTIONS].concat());
    let all = [&ERROR_RECOVERY[..], &CACHING, &CONTROL, &extension, &EXCEPTIONS, &PROVISIONING].concat();
    assert_eq!(pages(&fixture, 0, 0x3f, 0xff), all);
    assert_eq!(fixture.data(&sense_10(0x08, 0x3f, 0xff))[8..], all);
    let mut not_asymmetric = extension;
    not_asymmetric[4] = 0;
    assert_eq!(pages(&Fixture::thick(), 0, 0x0a, 1), not_asymmetric, "IALUAE goes with target port groups");
    // `mode_pages` lists exactly the pages that MODE SENSE returns.
    let served: Vec<_> = mode_pages().collect();
    assert_eq!(served, [(0x01, 0), (0x08, 0), (0x0a, 0), (0x0a, 1), (0x1c, 0), (0x1c, 2)]);
}

#[test]
fn mode_sense_refuses_unknown_pages_and_subpages() {
    let fixture = Fixture::new();
    for page in (0..0x3f).filter(|page| ![0x01, 0x08, 0x0a, 0x1c].contains(page)) {
        assert_eq!(fixture.error(&sense_6(false, 0, page, 0)), invalid_cdb_field(2, 5), "{page:02x}");
        assert_eq!(fixture.error(&sense_10(0, page, 0xff)), invalid_cdb_field(2, 5), "{page:02x}");
    }
    for (page, subpage) in [(0x01, 1), (0x0a, 2), (0x08, 1), (0x1c, 1), (0x3f, 1), (0x3f, 2), (0x3f, 0xfe)] {
        assert_eq!(fixture.error(&sense_6(false, 0, page, subpage)), invalid_cdb_field(3, None));
        assert_eq!(fixture.error(&sense_10(0, page, subpage)), invalid_cdb_field(3, None));
    }
}

#[test]
fn page_control_selects_current_changeable_or_default_values() {
    let fixture = Fixture::with(LogicalUnitConfig { write_cache: true, ..config() });
    let mut caching = CACHING;
    caching[2] = 0x04;
    assert_eq!(pages(&fixture, 0, 0x08, 0), caching, "WCE");
    assert_eq!(pages(&fixture, 2, 0x08, 0), caching, "WCE by default");
    assert_eq!(pages(&fixture, 1, 0x08, 0), CACHING, "WCE cannot be changed");
    let mut changeable = [0; 12];
    changeable[..6].copy_from_slice(&[0x0a, 10, 0x04, 0, 0x08, 0x40]);
    assert_eq!(pages(&fixture, 1, 0x0a, 0), changeable, "D_SENSE, SWP and TAS");
    let mut nothing = control_extension();
    nothing[4] = 0;
    assert_eq!(pages(&fixture, 1, 0x0a, 1), nothing);
    let saved = fault(Fault::SavingParametersNotSupported);
    assert_eq!(fixture.error(&sense_6(false, 3, 0x3f, 0)), saved);
    assert_eq!(fixture.error(&sense_10(0, 3 << 6 | 0x0a, 0)), saved);
    assert_eq!(
        fixture.error(&sense_6(false, 3, 0x02, 0)),
        invalid_cdb_field(2, 5),
        "the page code is checked first"
    );
    for page_control in 0..3 {
        assert_eq!(
            fixture.data(&sense_10(0x08, page_control << 6 | 0x3f, 0xff))[8..],
            pages(&fixture, page_control, 0x3f, 0xff)
        );
    }
}

#[test]
fn mode_headers_and_block_descriptors_match_the_expected_bytes() {
    let fixture = Fixture::new();
    let blocks = (BLOCKS as u32).to_be_bytes();
    let short = [&blocks[..], &[0, 0, 2, 0]].concat();
    let long = [&[0; 4][..], &blocks, &[0; 4], &[0, 0, 2, 0]].concat();
    let data = fixture.data(&sense_6(false, 0, 0x0a, 0));
    assert_eq!(data, [&[23, 0, 0x10, 8][..], &short, &CONTROL].concat());
    let data = fixture.data(&sense_10(0, 0x0a, 0));
    assert_eq!(data, [&[0, 26, 0, 0x10, 0, 0, 0, 8][..], &short, &CONTROL].concat());
    let data = fixture.data(&sense_10(0x10, 0x0a, 0));
    assert_eq!(data, [&[0, 34, 0, 0x10, 1, 0, 0, 16][..], &long, &CONTROL].concat());
    for dbd in [0x08, 0x18] {
        let data = fixture.data(&sense_10(dbd, 0x0a, 0));
        assert_eq!(data, [&[0, 18, 0, 0x10, 0, 0, 0, 0][..], &CONTROL].concat());
    }
    let large = Fixture::with(LogicalUnitConfig { capacity_bytes: 1 << 50, ..config() });
    assert_eq!(large.data(&sense_6(false, 0, 0x0a, 0))[4..8], [0xff; 4]);
    let protected = Fixture::with(LogicalUnitConfig { read_only: true, ..config() });
    assert_eq!(protected.data(&sense_6(false, 0, 0x0a, 0))[2], 0x90, "WP, DPOFUA");
    assert_eq!(protected.data(&sense_10(0, 0x0a, 0))[3], 0x90);
}

fn select_6(fixture: &Fixture, list: &[u8]) -> Result<NextStep, CheckCondition> {
    fixture.finish(&[0x15, 0x10, 0, 0, list.len() as u8, 0], list)
}

fn select_10(fixture: &Fixture, list: &[u8]) -> Result<NextStep, CheckCondition> {
    let [high, low] = (list.len() as u16).to_be_bytes();
    fixture.finish(&[0x55, 0x10, 0, 0, 0, 0, 0, high, low, 0], list)
}

fn control(d_sense: bool, swp: bool) -> Vec<u8> {
    let mut page = CONTROL.to_vec();
    page[2] |= u8::from(d_sense) << 2;
    page[4] = u8::from(swp) << 3;
    page
}

fn list_6(pages: &[&[u8]]) -> Vec<u8> {
    [&[0; 4], pages.concat().as_slice()].concat()
}

#[test]
fn setting_d_sense_switches_from_fixed_to_descriptor_sense_format() {
    let fixture = Fixture::new();
    assert_eq!(fixture.lu.sense_format(), SenseFormat::Fixed);
    assert_eq!(select_6(&fixture, &list_6(&[&control(true, false)])), Ok(NextStep::Done));
    assert_eq!(fixture.lu.sense_format(), SenseFormat::Descriptor);
    assert_eq!(pages(&fixture, 0, 0x0a, 0), control(true, false));
    assert_eq!(pages(&fixture, 2, 0x0a, 0), CONTROL, "defaults stay");
    let list = [&[0; 8][..], &control(false, false)].concat();
    assert_eq!(select_10(&fixture, &list), Ok(NextStep::Done));
    assert_eq!(fixture.lu.sense_format(), SenseFormat::Fixed);
}

#[test]
fn swp_bit_write_protects_the_lu() {
    let fixture = Fixture::new();
    select_6(&fixture, &list_6(&[&control(false, true)])).unwrap();
    assert!(fixture.lu.is_write_protected());
    assert_eq!(fixture.error(&cdb10(0x2a, 0, 0, 1)), fault(Fault::SoftwareWriteProtected));
    assert!(fixture.plan(&cdb10(0x28, 0, 0, 1)).is_ok());
    assert_eq!(fixture.data(&sense_6(false, 0, 0x3f, 0))[2], 0x90);
    select_6(&fixture, &list_6(&[&control(false, false)])).unwrap();
    assert!(fixture.plan(&cdb10(0x2a, 0, 0, 1)).is_ok());
}

#[test]
fn read_only_nexus_is_write_protected_without_affecting_other_nexuses() {
    let fixture = Fixture::new();
    fixture.nexus.set_read_only(true);
    assert_eq!(fixture.error(&cdb10(0x2a, 0, 0, 1)).code, UnitAttention::ModeParametersChanged.code());
    assert_eq!(fixture.error(&cdb10(0x2a, 0, 0, 1)), fault(Fault::WriteProtected));
    assert!(fixture.plan(&cdb10(0x28, 0, 0, 1)).is_ok());
    assert_eq!(fixture.data(&sense_6(false, 0, 0x0a, 0))[2], 0x90, "WP, DPOFUA");
    assert!(!fixture.lu.is_write_protected(), "other nexuses can still write");
    fixture.nexus.set_read_only(true);
    assert_eq!(fixture.nexus.pending(&fixture.lu), None, "nothing has changed");
}

#[test]
fn tas_bit_is_set_by_default_and_after_a_reset() {
    let fixture = Fixture::new();
    assert!(fixture.lu.task_aborted_status());
    let mut page = CONTROL;
    page[5] = 0;
    select_6(&fixture, &list_6(&[&page])).unwrap();
    assert_eq!((fixture.lu.task_aborted_status(), fixture.lu.mode()), (false, 8));
    assert_eq!(pages(&fixture, 0, 0x0a, 0), page);
    fixture.lu.reset(UnitAttention::DeviceReset, None);
    assert_eq!((fixture.lu.task_aborted_status(), fixture.lu.mode()), (true, 0));
}

/// An owner before 0.6 stores 0 for its default, and 4 if a host has set TAS.
#[test]
fn new_owner_clears_tas_only_if_a_host_has_cleared_it() {
    let fixture = Fixture::new();
    for (mode, tas) in [(8, false), (0, true), (4, true)] {
        fixture.lu.restore_handover_state(HandoverState { mode, ..HandoverState::default() });
        assert_eq!(fixture.lu.task_aborted_status(), tas, "{mode}");
    }
}

#[test]
fn mode_select_accepts_unchanged_mode_sense_data() {
    let fixture = Fixture::new();
    for cdb in [sense_6(false, 0, 0x3f, 0xff), sense_6(true, 0, 0x3f, 0), sense_6(false, 2, 0x0a, 1)] {
        assert_eq!(select_6(&fixture, &fixture.data(&cdb)), Ok(NextStep::Done));
    }
    for flags in [0x00, 0x08, 0x10] {
        assert_eq!(select_10(&fixture, &fixture.data(&sense_10(flags, 0x3f, 0xff))), Ok(NextStep::Done));
    }
    assert_eq!(select_6(&fixture, &[]), Ok(NextStep::Done));
    assert_eq!(select_10(&fixture, &[]), Ok(NextStep::Done));
    assert_eq!(select_6(&fixture, &[0; 4]), Ok(NextStep::Done), "a header alone");
}

#[test]
fn mode_select_requires_the_page_format_bit_and_refuses_save_pages() {
    let fixture = Fixture::new();
    assert_eq!(fixture.error(&[0x15, 0x00, 0, 0, 16, 0]), invalid_cdb_field(1, 4));
    assert_eq!(fixture.error(&[0x15, 0x11, 0, 0, 16, 0]), invalid_cdb_field(1, 0));
    assert_eq!(fixture.error(&[0x55, 0x11, 0, 0, 0, 0, 0, 0, 16, 0]), invalid_cdb_field(1, 0));
}

#[test]
fn mode_select_of_an_unchangeable_bit_is_refused_with_a_field_pointer() {
    let fixture = Fixture::new();
    let extension = control_extension();
    for page in [&ERROR_RECOVERY[..], &CACHING, &CONTROL, &extension, &EXCEPTIONS] {
        let header = if page[0] & 0x40 == 0 { 2 } else { 4 };
        let code = (page[0] & 0x3f, if header == 4 { page[1] } else { 0 });
        let changeable = pages(&fixture, 1, code.0, code.1);
        for byte in header..page.len() {
            for bit in 0..8 {
                let mut changed = page.to_vec();
                changed[byte] ^= 1 << bit;
                let result = select_6(&fixture, &list_6(&[&changed]));
                if changeable[byte] & 1 << bit != 0 {
                    assert_eq!(result, Ok(NextStep::Done));
                    select_6(&fixture, &list_6(&[page])).unwrap();
                } else {
                    assert_eq!(result, Err(invalid_list_field(4 + byte as u16, bit)), "page {code:02x?}");
                }
            }
        }
    }
}

#[test]
fn mode_select_applies_all_pages_or_none() {
    let fixture = Fixture::new();
    let mut caching = CACHING;
    caching[2] = 0x04;
    let result = select_6(&fixture, &list_6(&[&control(true, true), &caching]));
    assert_eq!(result, Err(invalid_list_field(4 + 12 + 2, 2)));
    assert_eq!(pages(&fixture, 0, 0x0a, 0), CONTROL);
    assert_eq!(select_6(&fixture, &list_6(&[&control(true, true), &CACHING])), Ok(NextStep::Done));
    assert_eq!(pages(&fixture, 0, 0x0a, 0), control(true, true));
}

#[test]
fn malformed_mode_select_parameter_lists_are_refused() {
    let fixture = Fixture::new();
    let short = Err(fault(Fault::ParameterListLength));
    let whole = fixture.data(&sense_6(false, 0, 0x0a, 0xff));
    let ends = [0, 4 + 8, 4 + 8 + 12, whole.len()];
    for len in 1..whole.len() {
        let result = select_6(&fixture, &whole[..len]);
        if ends.contains(&len) {
            assert_eq!(result, Ok(NextStep::Done), "{len}");
        } else {
            assert_eq!(result, short, "{len}");
        }
    }
    let page_at = |at: usize, value: u8| {
        let mut list = whole.clone();
        list[at] = value;
        select_6(&fixture, &list)
    };
    assert_eq!(page_at(1, 1), Err(invalid_list_field(1, None)), "MEDIUM TYPE");
    assert_eq!(page_at(3, 7), Err(invalid_list_field(3, None)), "BLOCK DESCRIPTOR LENGTH");
    assert_eq!(page_at(3, 16), Err(invalid_list_field(3, None)), "a long descriptor without LONGLBA");
    assert_eq!(page_at(7, 0), Err(invalid_list_field(4, None)), "NUMBER OF LOGICAL BLOCKS");
    assert_eq!(page_at(8, 1), Err(invalid_list_field(8, None)), "reserved");
    assert_eq!(page_at(10, 4), Err(invalid_list_field(10, None)), "LOGICAL BLOCK LENGTH");
    assert_eq!(page_at(12, 0x8a), Err(invalid_list_field(12, 7)), "PS");
    assert_eq!(page_at(12, 0x02), Err(invalid_list_field(12, 5)), "an unknown page");
    assert_eq!(page_at(13, 11), Err(invalid_list_field(13, None)), "PAGE LENGTH");
    assert_eq!(page_at(25, 0x02), Err(invalid_list_field(24, 5)), "an unknown subpage");
    assert_eq!(page_at(25, 0x00), Err(invalid_list_field(24, 5)), "SPF with subpage 0");
    assert_eq!(page_at(27, 27), Err(invalid_list_field(27, None)), "PAGE LENGTH of a subpage");
    // The block count may be 0 (keep the capacity) or all ones (maximum capacity).
    for count in [0x00, 0xff] {
        let mut list = whole.clone();
        list[4..8].fill(count);
        assert_eq!(select_6(&fixture, &list), Ok(NextStep::Done));
    }
    // Long LBA block descriptors are validated too.
    let mut long = fixture.data(&sense_10(0x10, 0x0a, 0));
    long[15] ^= 1;
    assert_eq!(select_10(&fixture, &long), Err(invalid_list_field(8, None)));
    long[15] ^= 1;
    long[4] = 0;
    assert_eq!(select_10(&fixture, &long), Err(invalid_list_field(6, None)), "16 bytes without LONGLBA");
    long[2] = 1;
    assert_eq!(select_10(&fixture, &long), Err(invalid_list_field(2, None)), "MEDIUM TYPE");
}

#[test]
fn mode_change_raises_a_unit_attention_only_for_other_nexuses() {
    let fixture = Fixture::new();
    let other = NexusLu::new(&fixture.lu, nexus(), None);
    let next_unit_attention = |nexus| {
        let unit = Unit { lu: &fixture.lu, nexus };
        plan(&[0; 6], &fixture.context(Some(Lun::ZERO)), Some(unit)).err().map(|check| check.code)
    };
    select_6(&fixture, &list_6(&[&CONTROL])).unwrap();
    assert_eq!(
        (next_unit_attention(&fixture.nexus), next_unit_attention(&other)),
        (None, None),
        "nothing changed"
    );
    select_6(&fixture, &list_6(&[&control(true, false)])).unwrap();
    assert_eq!(next_unit_attention(&fixture.nexus), None);
    assert_eq!(next_unit_attention(&other), Some(UnitAttention::ModeParametersChanged.code()));
    assert_eq!(next_unit_attention(&other), None);
}

#[test]
fn lu_reset_restores_the_default_mode_parameters() {
    let fixture = Fixture::new();
    select_6(&fixture, &list_6(&[&control(true, true)])).unwrap();
    fixture.lu.reset(UnitAttention::DeviceReset, None);
    assert_eq!(fixture.error(&[0; 6]).code, UnitAttention::DeviceReset.code());
    assert_eq!(pages(&fixture, 0, 0x0a, 0), CONTROL);
    assert!(!fixture.lu.is_write_protected());
}

/// The next owner takes over the previous owner's mode parameters, even if they are the defaults.
#[test]
fn mode_parameters_survive_a_handover() {
    let (old_owner, new_owner) = (Fixture::new(), Fixture::new());
    let nothing = old_owner.lu.take_handover_state();
    select_6(&old_owner, &list_6(&[&control(true, true)])).unwrap();
    new_owner.lu.restore_handover_state(old_owner.lu.take_handover_state());
    assert_eq!(pages(&new_owner, 0, 0x0a, 0), pages(&old_owner, 0, 0x0a, 0));
    assert_ne!(pages(&new_owner, 0, 0x0a, 0), CONTROL);
    new_owner.lu.restore_handover_state(nothing);
    assert_eq!(pages(&new_owner, 0, 0x0a, 0), CONTROL);
}
