//! Fuzzes the importer of tgt's `targets.conf`. NUL bytes split the input into the main file and the files that it can
//! include as `1`, `2` and so on, or all together as `*`.

#![no_main]

use libfuzzer_sys::fuzz_target;

/// The path under which the sources import each other.
mod config {
    pub(crate) use crate::import;
}

// `lus` has no library, so compile the importer's sources here. Other importers use the rest of `plan`.
#[allow(dead_code)]
#[path = "../../../tools/lus/src/config/import"]
mod import {
    mod plan;
    mod tgt;

    struct Parts<'a>(Vec<&'a str>);

    impl tgt::syntax::Includes for Parts<'_> {
        fn list(&mut self, pattern: &str, _: bool) -> Result<Vec<String>, String> {
            let all = (0..self.0.len()).map(|index| index.to_string());
            Ok(all.filter(|name| pattern == "*" || pattern == name).collect())
        }

        fn read(&mut self, name: &str) -> Result<String, String> {
            Ok(self.0[name.parse::<usize>().unwrap()].to_owned())
        }
    }

    pub fn check(text: &str) {
        let mut parts = Parts(text.split('\0').collect());
        let Ok(plan) = tgt::plan("0", parts.0[0], &mut parts, &tgt::Replacements::new()) else { return };
        for ((target, _, _), image) in &plan.luns {
            assert!(plan.targets.contains_key(target));
            assert_eq!(plan.image_with_wwn(&plan.disks[image].wwn), Some(image));
        }
    }
}

fuzz_target!(|data: &[u8]| import::check(&String::from_utf8_lossy(data)));
