//! Fuzzes the spec of `lus apply`. A spec that is accepted must give a valid map, and the export of that map must plan no
//! change and be refused when it is truncated.

#![no_main]

use std::collections::HashMap;

use libfuzzer_sys::fuzz_target;
use lus_map::change::lu::AddLu;
use lus_map::{Backend, Logins, LuId, LuName, LusMap, Origin, Timestamp, change};
use lus_spec::plan::{Disks, NewDisk, plan};
use uuid::Uuid;

fuzz_target!(|text: &str| {
    let Ok(spec) = lus_spec::parse(text) else { return };
    let origin = Origin::new(Uuid::nil(), Timestamp(1), "fuzz");
    let empty = LusMap::create(&change::create(Uuid::nil(), &origin)).unwrap();
    let new = spec.disks.iter().zip(1..).map(|(disk, number)| {
        let backend = match disk.name.clone() {
            LuName::Rbd(image) => Backend::Rbd { image, image_id: format!("{number}") },
            LuName::Ram(name) => Backend::Ram { name, size_bytes: disk.size.unwrap_or(512) },
            LuName::Null(name) => Backend::Null { name, size_bytes: disk.size.unwrap_or(512) },
        };
        let (serial, vendor, wwn) = (disk.serial.clone(), disk.vendor.clone(), disk.wwn.clone());
        let request = AddLu { serial, vendor, wwn, ..AddLu::new(LuId(Uuid::from_u128(number)), backend) };
        Some(NewDisk { request, details: String::new() })
    });
    let disks = Disks::new(&spec, &empty).unwrap();
    let Ok(steps) = plan(&spec, &empty, &disks, &new.collect::<Vec<_>>(), false) else { return };
    let logins = Logins::default();
    let Ok((batches, _)) = lus_spec::check(&steps, &empty, &origin, &logins) else { return };
    // The map that `check` returns is a preview, without the epoch and the features that a commit sets.
    let mut map = empty;
    for batch in batches {
        if let change::Change::Make { increment, .. } = batch.change(&map, &origin, &logins, "fuzz").unwrap()
        {
            map = map.apply(&increment).unwrap();
        }
        assert_eq!(map.check(), Ok(()));
    }
    let file = lus_spec::to_file(&lus_spec::export(&map, None, &HashMap::new()), &[]);
    if let Some(cut) = file.get(..text.len() * 31 % (file.len() - 1)) {
        assert!(lus_spec::parse(cut).is_err(), "{cut}");
    }
    let again = lus_spec::parse(&file).unwrap();
    let steps = plan(&again, &map, &Disks::new(&again, &map).unwrap(), &[], true).unwrap();
    assert_eq!(steps.steps().count(), 0, "{steps:?}");
});
