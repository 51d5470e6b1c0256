//! Tests of parsing truncated, edited and oversized spec files.

use std::collections::HashMap;

use proptest::prelude::*;
use serde_json::json;

use super::{STORE, apply, differences, empty, example};
use crate::{export, parse, to_file};

#[test]
fn export_truncated_at_any_offset_is_refused() {
    let spec = export(&apply(&empty(), example(), false).unwrap(), None, &HashMap::new());
    let yaml = to_file(&spec, &["a pool\ndoes not answer".to_owned()]);
    for text in [yaml.replace('\n', "\r\n"), yaml, spec.to_string(), format!("{spec:#}")] {
        let text = text.trim_end();
        parse(text).unwrap();
        for length in 0..text.len() {
            assert!(parse(&text[..length]).is_err(), "{}", &text[..length]);
        }
    }
}

#[test]
fn edited_export_is_not_mistaken_for_a_truncated_one() {
    let map = apply(&empty(), example(), false).unwrap();
    let text = to_file(&export(&map, None, &HashMap::new()), &[]);
    let without_comments: String = text.split_inclusive('\n').filter(|line| !line.starts_with('#')).collect();
    for (edited, changes) in [
        (text.replace("keep: 24", "keep: 48"), 1),
        (format!("{text}  - name: {STORE}2\n"), 1),
        (format!("# ours\n---\n{text}---\ndisks: [a/a]"), 1),
        (without_comments, 0),
    ] {
        assert_eq!(differences(&map, &edited, true).len(), changes, "{edited}");
    }
    let joined = format!("{}---\n{text}", text.split_once("portals:").unwrap().0);
    assert!(parse(&joined).unwrap_err().to_string().contains("truncated"));
}

#[test]
fn spec_over_a_limit_on_size_nesting_anchors_disks_or_luns_is_refused() {
    let list = |item: &str, count: usize| format!("[{}]", vec![item; count].join(","));
    let group = format!("{{name: g, hosts: {}, luns: {}}}", list("h", 600), list("a/a", 600));
    for (text, expected) in [
        (format!("x-a: &a {}\nx-b: {}", "p".repeat(4000), list("*a", 9000)), "the file is longer"),
        (format!("x-a: [{}]", list("0", 410_000)), "punctuation marks"),
        (format!("version: 1{}disks: [a/a]", "\n".repeat(410_000)), "punctuation marks"),
        (format!("{{\"disks\": {}}}", list("\"a/a\"", 50_001)), "more than 50000 disks"),
        (format!("targets: {{name: {STORE}, groups: {group}}}"), "more than 262144 LUNs"),
        (format!("x-a: {}", list("&a 0", 100_001)), "anchors"),
        ("[".repeat(100_000) + &"]".repeat(100_000), "the nesting is deeper"),
    ] {
        let error = parse(&text).map(drop).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
    parse(&format!("{{\"x-a\": [{}]}}", list("0", 410_000))).expect("JSON needs no read-ahead");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn json_and_yaml_parsers_give_the_same_spec_for_the_same_text(text in "[ -~äλ😀\n\t]{0,12}", number in any::<i64>(), end in "\n|\r\n|\r| ") {
        let disk = json!({"name": "a/b", "serial": text, "vendor": number, "pin": null, "read_only": true});
        let json = format!("{:#}", json!({"x-a": [[], {}], "disks": ["a/a", disk]})).replace('\n', &end);
        let [json, yaml] = [json.clone(), json + " # not JSON"].map(|it| format!("{:?}", parse(&it).unwrap()));
        prop_assert_eq!(json, yaml);
    }
}
