//! Additional designators of an LU: storage, writer level and uniqueness.

use lus_map::change::lu::{self, AddLu};
use lus_map::change::{self, Change, Refusal};
use lus_map::{Backend, Designators, LuId, LusMap, Origin, Timestamp};
use uuid::Uuid;

const WWNS: [&str; 3] = ["3000000100000001", "3000000100000002", "3000000100000003"];

fn origin() -> Origin {
    Origin::new(Uuid::from_u128(1), Timestamp(1), "client.test")
}

fn request(n: u128, wwn: &str, second_wwn: Option<&str>) -> AddLu {
    let backend = Backend::Ram { name: format!("d{n}").parse().unwrap(), size_bytes: 4096 };
    AddLu {
        wwn: wwn.parse().ok(),
        designators: second_wwn.map(|wwn| Designators::new("IET     00010001", wwn.parse().ok()).unwrap()),
        ..AddLu::new(LuId(Uuid::from_u128(n)), backend)
    }
}

/// A map with the LU that `request` adds. The LU has been encoded and decoded again.
fn map_with(request: &AddLu) -> LusMap {
    let map = LusMap::create(&change::create(Uuid::from_u128(7), &origin())).unwrap();
    let Ok(Change::Make { increment, .. }) = lu::add(&map, &origin(), request) else { panic!("refused") };
    map.apply(&increment).unwrap()
}

#[test]
fn additional_vpd_designators_are_stored_and_raise_the_lus_writer_level_to_7() {
    for (second_wwn, writer) in [(None, 1), (Some(""), 7), (Some(WWNS[1]), 7)] {
        let request = request(1, WWNS[0], second_wwn);
        let map = map_with(&request);
        let lu = map.lu(&request.id).unwrap();
        assert_eq!((&lu.designators, lu.min_writer), (&request.designators, writer));
    }
}

#[test]
fn adding_an_lu_is_refused_if_its_first_or_second_wwn_belongs_to_another_lu() {
    let map = map_with(&request(1, WWNS[0], Some(WWNS[1])));
    for (wwn, second_wwn) in [(WWNS[1], None), (WWNS[2], Some(WWNS[0])), (WWNS[2], Some(WWNS[1]))] {
        let added = lu::add(&map, &origin(), &request(2, wwn, second_wwn));
        assert!(matches!(added, Err(Refusal::WwnTaken { .. })), "{wwn} {second_wwn:?}");
    }
    assert!(lu::add(&map, &origin(), &request(2, WWNS[2], Some(""))).is_ok());
    let again = lu::add(&map, &origin(), &request(1, WWNS[0], Some(WWNS[2])));
    assert!(matches!(again, Err(Refusal::LuDiffers { .. })));
}

#[test]
fn empty_overlong_or_unprintable_t10_id_is_rejected() {
    assert!(Designators::new(&"x".repeat(36), None).is_ok());
    for bad in ["", "a\nb", "\u{e9}", &"x".repeat(37)] {
        assert!(Designators::new(bad, None).is_err());
    }
}
