//! Standard INQUIRY data and the vital product data pages, byte by byte.

use lusd_scsi::*;

use crate::fixture::*;

#[test]
fn standard_inquiry_data_matches_the_expected_bytes() {
    let fixture = Fixture::new();
    let data = fixture.data(&cdb_inquiry(0, 0, 0xff));
    let mut expected = vec![0x00, 0x00, 0x06, 0x12, 91, 0x18, 0x10, 0x02];
    expected.extend(b"CEPH    LUS             0001");
    expected.resize(58, 0);
    expected.extend([0x00, 0xa0, 0x09, 0x60, 0x04, 0x60, 0x04, 0xc0]);
    expected.resize(96, 0);
    assert_eq!(data, expected);
    expected[5] = 0x08;
    assert_eq!(Fixture::thick().data(&cdb_inquiry(0, 0, 0xff)), expected, "TPGS without target port groups");
    assert_eq!(
        fixture.error(&cdb_inquiry(0, 0x80, 0xff)),
        invalid_cdb_field(2, None),
        "a page code without EVPD"
    );
}

#[test]
fn exactly_the_listed_vpd_pages_are_supported() {
    for fixture in [Fixture::new(), Fixture::thick(), Fixture::with_4k_blocks()] {
        let announced = fixture.data(&vpd(0));
        assert_eq!(announced[..2], [0, 0]);
        assert!(vpd_pages().eq(announced[4..].iter().copied()));
        assert_eq!(announced[4..], [0x00, 0x80, 0x83, 0x86, 0x87, 0x88, 0x8f, 0xb0, 0xb1, 0xb2]);
        for page in 0..=0xff {
            match fixture.plan(&vpd(page)) {
                Ok(plan) => {
                    let page_data = data(plan);
                    assert!(announced[4..].contains(&page), "{page:02x} is served");
                    assert_eq!(page_data[..2], [0, page]);
                    assert_eq!(page_data[2..4], ((page_data.len() - 4) as u16).to_be_bytes(), "{page:02x}");
                }
                Err(check) => {
                    assert!(!announced[4..].contains(&page), "{page:02x} is announced");
                    assert_eq!(check, invalid_cdb_field(2, None));
                }
            }
        }
    }
}

#[test]
fn default_serial_number_is_the_lu_id_in_hex() {
    assert_eq!(Fixture::new().data(&vpd(0x80))[4..], *b"6ba7b8109dad41d180b400c04fd430c8");
}

/// Parses page 83h. Returns each descriptor's byte 0 (protocol, code set), byte 1 (PIV, association, type) and
/// designator.
fn designators(page: &[u8]) -> Vec<(u8, u8, Vec<u8>)> {
    let mut rest = &page[4..];
    let mut found = Vec::new();
    while let [first, second, 0, length, tail @ ..] = rest {
        let (designator, next) = tail.split_at(usize::from(*length));
        found.push((*first, *second, designator.to_vec()));
        rest = next;
    }
    assert!(rest.is_empty());
    found
}

#[test]
fn vpd_page_83_has_designators_for_the_lu_the_target_port_its_group_and_the_target() {
    let mut fixture = Fixture::new();
    fixture.port.relative_target_port = 7;
    let mut port_name = b"iqn.2026-11.io.lus:demo,t,0x0102".to_vec();
    port_name.resize(36, 0);
    let mut device_name = b"iqn.2026-11.io.lus:demo".to_vec();
    device_name.resize(24, 0);
    let expected = vec![
        (0x01, 0x03, vec![0x3b, 0x13, 0xb8, 0xd0, 0xd2, 0x79, 0x71, 0x19]),
        (0x02, 0x01, b"CEPH    LUS             6ba7b8109dad41d180b400c04fd430c8".to_vec()),
        (0x01, 0x0a, [&[0x10, 0], &ID[..]].concat()),
        (0x51, 0x94, vec![0, 0, 0, 7]),
        (0x51, 0x95, vec![0, 0, 0, 9]),
        (0x53, 0x98, port_name),
        (0x53, 0xa8, device_name),
    ];
    assert_eq!(designators(&fixture.data(&vpd(0x83))), expected);
}

#[test]
fn disk_imported_from_tgt_lists_the_vpd_page_83_designators_that_tgt_reported_in_the_same_order() {
    let identity = Identity::new(ID)
        .with_naa("60000000000000000e00000000010001".parse().unwrap())
        .with_former_designators("IET     00010001", "3000000100000001".parse().ok())
        .unwrap();
    let found = designators(&Fixture::with(LogicalUnitConfig { identity, ..config() }).data(&vpd(0x83)));
    let expected = [
        (0x02, 0x01, [&b"IET     00010001"[..], &[0; 20]].concat()),
        (0x01, 0x03, vec![0x30, 0, 0, 1, 0, 0, 0, 1]),
        (0x01, 0x03, vec![0x60, 0, 0, 0, 0, 0, 0, 0, 0x0e, 0, 0, 0, 0, 1, 0, 1]),
    ];
    assert_eq!(found[..3], expected);
    assert_eq!(found[3..], designators(&Fixture::new().data(&vpd(0x83)))[2..]);
    assert!(Identity::new(ID).with_former_designators(&"x".repeat(37), None).is_err());
}

/// Parses page 88h into each port's relative identifier and name.
fn scsi_ports(page: &[u8]) -> Vec<(u16, String)> {
    let mut rest = &page[4..];
    let mut found = Vec::new();
    while let [0, 0, high, low, 0, 0, 0, 0, 0, 0, length_high, length_low, tail @ ..] = rest {
        let (descriptors, next) = tail.split_at(usize::from(u16::from_be_bytes([*length_high, *length_low])));
        let with_header = [&[0; 4], descriptors].concat();
        let [(0x53, 0x98, name)] = &designators(&with_header)[..] else { panic!("{descriptors:x?}") };
        let name = String::from_utf8(name.clone()).unwrap();
        found.push((u16::from_be_bytes([*high, *low]), name.trim_end_matches('\0').to_owned()));
        rest = next;
    }
    assert!(rest.is_empty());
    found
}

#[test]
fn scsi_ports_vpd_page_lists_the_target_port_of_every_daemon() {
    let expected = TAGS.map(|tag| (tag, format!("iqn.2026-11.io.lus:demo,t,0x{tag:04x}")));
    assert_eq!(scsi_ports(&Fixture::new().data(&vpd(0x88))), expected);
    let mut fixture = Fixture::thick();
    fixture.port.portal_group_tag = fixture.port.relative_target_port;
    assert_eq!(scsi_ports(&fixture.data(&vpd(0x88))), expected[..1], "only the local port without ALUA");
    // With 1000 daemons and the longest target name, the SCSI Ports page lists only the 260 ports that fit in it.
    let mut fixture = Fixture::new();
    fixture.port.target_name = "x".repeat(TARGET_NAME_BYTES_MAX);
    let groups: Vec<_> = (1..=1000).map(|tag| PortGroup::of_daemon(tag, true)).collect();
    fixture.lu.set_port_groups(PortGroups::new(groups.into(), 1, Some(1)));
    let page = fixture.data(&cdb_inquiry(1, 0x88, 0xffff));
    let ports = scsi_ports(&page[..4 + usize::from(u16::from_be_bytes([page[2], page[3]]))]);
    assert_eq!((ports.len(), ports[259].0), (260, 260));
}

#[test]
fn vpd_page_83_is_well_formed_with_a_custom_wwn_the_longest_serial_and_an_overlong_target_name() {
    let identity = Identity::new(ID)
        .with_naa("6001405a1b2c3d4e5f60718293a4b5c6".parse().unwrap())
        .with_vendor("LIO-ORG")
        .and_then(|identity| identity.with_product("TCMU device"))
        .and_then(|identity| identity.with_serial(&"s".repeat(SERIAL_BYTES_MAX)))
        .unwrap();
    let mut fixture = Fixture::with(LogicalUnitConfig { identity, ..config() });
    fixture.port.target_name = "é".repeat(TARGET_NAME_BYTES_MAX);
    let found = designators(&fixture.data(&vpd(0x83)));
    assert_eq!(found[0].2.len(), 16);
    assert!(found[1].2.starts_with(b"LIO-ORG TCMU device     sss"));
    for (_, _, designator) in &found[5..] {
        assert!(designator.len() % 4 == 0 && designator.ends_with(&[0]));
        assert!(std::str::from_utf8(designator).is_ok());
    }
    fixture.port.target_name = "x".repeat(4);
    let found = designators(&fixture.data(&vpd(0x83)));
    assert_eq!(found[6].2, b"xxxx\0\0\0\0", "null terminated even where the length is a multiple of 4");
}

fn be32(page: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(page[at..at + 4].try_into().unwrap())
}

/// ESXi reclaims space automatically only if the unmap granularity is at most 1 MiB (doc/hosts/esxi.md).
#[test]
fn objects_of_1_mib_give_an_unmap_granularity_of_1_mib() {
    let limits = Limits { object_bytes: 1 << 20, ..Limits::default() };
    let fixture = Fixture::with(LogicalUnitConfig { limits, ..config() });
    assert_eq!(be32(&fixture.data(&vpd(0xb0)), 28), 2048);
}

#[test]
fn block_limits_page_reports_the_configured_limits() {
    for (fixture, shift) in [(Fixture::new(), 9), (Fixture::with_4k_blocks(), 12)] {
        let page = fixture.data(&vpd(0xb0));
        assert_eq!(page[..8], [0, 0xb0, 0, 0x3c, 1, (65536u32 >> shift) as u8, 0, (65536u32 >> shift) as u8]);
        assert_eq!(be32(&page, 8), 8 << 20 >> shift, "MAXIMUM TRANSFER LENGTH");
        assert_eq!(be32(&page, 12), 4 << 20 >> shift, "OPTIMAL TRANSFER LENGTH");
        assert_eq!(be32(&page, 16), 0, "MAXIMUM PREFETCH LENGTH");
        assert_eq!(be32(&page, 20), 512 << 20 >> shift, "MAXIMUM UNMAP LBA COUNT");
        assert_eq!(be32(&page, 24), 256, "MAXIMUM UNMAP BLOCK DESCRIPTOR COUNT");
        assert_eq!(be32(&page, 28), 4 << 20 >> shift, "OPTIMAL UNMAP GRANULARITY: an object");
        assert_eq!(be32(&page, 32), 1 << 31, "UNMAP GRANULARITY ALIGNMENT 0, valid");
        assert_eq!(page[36..44], (16u64 << 20 >> shift).to_be_bytes(), "MAXIMUM WRITE SAME LENGTH");
        for at in [44, 48, 52] {
            assert_eq!(
                be32(&page, at),
                16 << 10 >> shift,
                "MAXIMUM ATOMIC TRANSFER LENGTH, ALIGNMENT, GRANULARITY"
            );
        }
        assert_eq!(page[56..], [0; 8], "no atomic boundary");
    }
    let limits = Limits { object_bytes: 32 << 20, ..Limits::default() };
    let page = Fixture::with(LogicalUnitConfig { limits, ..config() }).data(&vpd(0xb0));
    assert_eq!(be32(&page, 28), 65536, "the image's object size");
    assert_eq!(be32(&page, 12), be32(&page, 8), "never above the maximum");
    let page = Fixture::thick().data(&vpd(0xb0));
    assert_eq!(page[20..36], [0; 16], "a thick unit announces no UNMAP");
}

#[test]
fn provisioning_and_capability_pages_match_the_configuration() {
    assert_eq!(Fixture::new().data(&vpd(0xb2)), [0, 0xb2, 0, 4, 11, 0xe4, 2, 20]);
    assert_eq!(Fixture::thick().data(&vpd(0xb2)), [0, 0xb2, 0, 4, 0, 0, 0, 0]);
    let page = Fixture::new().data(&vpd(0xb1));
    assert_eq!(page[..8], [0, 0xb1, 0, 0x3c, 0, 1, 0, 0x40], "WABEREQ 01b");
    assert!(page[8..].iter().all(|byte| *byte == 0));
    assert_eq!(Fixture::new().data(&vpd(0x87)), [0, 0x87, 0, 4, 0x3f, 0xff, 0, 0]);
    for (write_cache, v_sup) in [(false, 0), (true, 1)] {
        let fixture = Fixture::with(LogicalUnitConfig { write_cache, ..config() });
        let page = fixture.data(&vpd(0x86));
        assert_eq!(
            (page.len(), page[4], page[5], page[6]),
            (64, 0, 7, v_sup),
            "SIMPLE, ORDERED, HEAD OF QUEUE"
        );
        assert!(page[7..].iter().all(|byte| *byte == 0));
    }
}
