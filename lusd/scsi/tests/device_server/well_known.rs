//! The REPORT LUNS well-known logical unit.

use lusd_scsi::*;

use crate::fixture::*;

fn plan_well_known(fixture: &Fixture, cdb: &[u8]) -> Result<Plan, CheckCondition> {
    fixture.plan_absent(Some(Lun::REPORT_LUNS), cdb)
}

fn reply(fixture: &Fixture, cdb: &[u8]) -> Vec<u8> {
    data(plan_well_known(fixture, cdb).unwrap())
}

#[test]
fn inquiry_reports_the_well_known_lu_type_and_target_name() {
    let fixture = Fixture::new();
    let inquiry = reply(&fixture, &cdb_inquiry(0, 0, 0xff));
    assert_eq!((inquiry.len(), inquiry[0], inquiry[2]), (96, 0x1e, 6));
    assert_eq!(reply(&fixture, &vpd(0)), [0x1e, 0, 0, 2, 0, 0x83]);
    let page = reply(&fixture, &vpd(0x83));
    assert_eq!((page[0], page[1]), (0x1e, 0x83));
    // The page has SCSI name designators for the port and the device, but no LU designator.
    assert_eq!(page[4..6], [0x53, 0x98]);
    let device = 8 + usize::from(page[7]);
    assert_eq!(page[device..device + 2], [0x53, 0xa8]);
    assert!(page[device + 4..].starts_with(fixture.port.target_name.as_bytes()));
    assert_eq!(usize::from(page[device + 3]), page.len() - device - 4);
    for other in (0..=0xff).filter(|page| ![0, 0x83].contains(page)) {
        assert_eq!(plan_well_known(&fixture, &vpd(other)), Err(invalid_cdb_field(2, None)), "{other:02x}");
    }
}

#[test]
fn well_known_lu_is_ready_and_reports_luns() {
    let fixture = Fixture::new();
    assert_eq!(reply(&fixture, &[0; 6]), []);
    assert_eq!(reply(&fixture, &[0x03, 1, 0, 0, 0xff, 0]), [0x72, 0, 0, 0, 0, 0, 0, 0]);
    for select in [0x00, 0x01, 0x02, 0x10, 0x11, 0x12] {
        let mut cdb = [0; 16];
        (cdb[0], cdb[2], cdb[9]) = (0xa0, select, 0xff);
        assert_eq!(reply(&fixture, &cdb), fixture.data(&cdb), "as LUN 0 does: {select:02x}");
    }
    // REPORT LUNS to the well-known LU clears the LUN change unit attention on the session's other LUs.
    fixture.nexus.establish(UnitAttention::ReportedLunsDataHasChanged);
    reply(&fixture, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 0, 16, 0, 0]);
    assert!(fixture.plan(&[0; 6]).is_ok());
}

#[test]
fn well_known_lu_accepts_only_test_unit_ready_request_sense_inquiry_and_report_luns() {
    let fixture = Fixture::new();
    for opcode in (0..=0xff).filter(|opcode| ![0x00, 0x03, 0x12, 0xa0].contains(opcode)) {
        let mut cdb = [0; 16];
        cdb[0] = opcode;
        let error = plan_well_known(&fixture, &cdb).unwrap_err();
        if [0x48, 0x9e, 0xa3].contains(&opcode) {
            assert!(error == invalid_cdb_field(1, 4) || error == fault(Fault::InvalidOperationCode));
        } else {
            assert_eq!(error, fault(Fault::InvalidOperationCode), "{opcode:02x}");
        }
    }
    assert_eq!(plan_well_known(&fixture, &[0, 1, 0, 0, 0, 0]), Err(invalid_cdb_field(1, 0)));
    assert_eq!(plan_well_known(&fixture, &[0x12, 1, 0]), Err(invalid_cdb_field(3, None)));
}
