use std::path::Path;
use std::process::Command;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngSeed, TestRunner};

use super::*;

const TEXT: &str = "\
; the file of a test
fsid = 1
[global]
  log file = /var/log/x   # a comment
  lus-data-memory = 2G
[client]
lus_pool = 'a \\# b \\; c'
lus portal = 10.0.0.1, \\
    10.0.0.2
[client.lus]
lus_shards=3
lus_shards = 4 ; the last one counts
[client.lus.a]
lus_shards = 5
[client.lus.ab]
lus_shards = 6
[mon]
lus_x = 1
";

#[test]
fn ceph_conf_section_client_lus_applies_to_client_lus_a_unless_a_more_specific_one_overrides() {
    let ini = Ini::parse(TEXT).unwrap();
    let find = |name, option| ini.find(name, option);
    assert_eq!(find("client.lus.a", "lus_shards"), Some("5"));
    assert_eq!(find("client.lus.b", "lus_shards"), Some("4"));
    assert_eq!(find("client.lus.a.b", "lus_shards"), Some("5"));
    assert_eq!(find("client.admin", "lus_shards"), None);
    assert_eq!(find("client.lus.a", "lus_pool"), Some("a # b ; c"));
    assert_eq!(find("client.lus.a", "lus_portal"), Some("10.0.0.1,     10.0.0.2"));
    assert_eq!(find("client.lus.a", "lus_data_memory"), Some("2G"));
    assert_eq!(find("client.lus.a", "log_file"), Some("/var/log/x"));
    assert_eq!(find("client.lus.a", "fsid"), Some("1"), "an option before any section is global");
    assert_eq!(
        ini.names("client.lus.a", "lus_"),
        ["lus_data_memory", "lus_pool", "lus_portal", "lus_shards"],
        "options in [mon] do not apply"
    );
}

#[test]
fn ceph_conf_values_keep_inner_quotes_and_honor_escapes_and_line_continuations() {
    for (text, value) in [
        ("a = it's-a-secret", "it's-a-secret"),
        ("a = say \"hi\"", "say \"hi\""),
        ("# from C:\\ceph\\\na = 1", "1"),
        ("a = b \\\\\nc = d", "b \\"),
        ("a = \u{e9}\u{a0} ", "\u{e9}\u{a0}"),
        ("a = b\\\r\nc\r\n", "bc"),
    ] {
        assert_eq!(Ini::parse(text).unwrap().find("client", "a"), Some(value), "{text}");
    }
}

#[test]
fn syntax_errors_report_the_line_number() {
    for (text, line) in
        [("a = 1\nfoo\n", 2), ("[x\n", 1), ("\n\n[]\n", 3), ("= 1", 1), ("a = 'x\n", 1), ("a = 'x' y", 1)]
    {
        assert_eq!(Ini::parse(text).unwrap_err().line, line, "{text}");
    }
}

fn seeded() -> ProptestConfig {
    ProptestConfig { rng_seed: RngSeed::Fixed(64), failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn parsing_arbitrary_text_as_ceph_conf_does_not_panic(text in "[\\[\\]a-c= \\\\\"'#;\n\r\t.\u{e9}]{0,80}") {
        let _ = Ini::parse(&text).map(|ini| ini.names("client.a.b", ""));
    }
}

/// Generates short ceph.conf files that mostly set `lus_x`, with varied spellings, quotes, escapes and comments. All
/// characters are ASCII, because Debian's build of Ceph 16.2 aborts on others outside quotes.
fn files() -> impl Strategy<Value = String> {
    const PIECES: &[&str] = &[
        "a", "b7", "a", " ", "\t", "'", "\"", "=", "[", "]", "\\", "\\\\", "\\#", "\\;", "\\\"", "\\ ",
        "\\\n", "\\\r\n",
    ];
    let text = || prop::collection::vec(select(PIECES), 0..5).prop_map(|pieces| pieces.concat());
    let blank = || select(&["", "", " ", " ", "\t", "  "][..]);
    let name = prop_oneof![
        6 => select(&["lus_x", "lus x", "lus  x", "lus\tx"][..]),
        1 => select(&["lus_y", "LUS_X", "lus__x", "lus\\_x", "lus_\\\nx", "lus_x\\\n", "lus_x \\\n", "it's"][..]),
    ];
    let value = (select(&["", "", "", "\"", "'"][..]), text())
        .prop_map(|(quote, text)| format!("{quote}{text}{quote}"));
    let option = (blank(), name, blank(), blank(), value)
        .prop_map(|(indent, name, left, right, value)| format!("{indent}{name}{left}={right}{value}"));
    let section = select(&["[global]", "[client]", "[client.a]", "[ client.a ]", "[mon]", "[cli\\ent]"][..]);
    let statement =
        prop_oneof![5 => option, 1 => section.prop_map(String::from), 1 => blank().prop_map(String::from)];
    let comment = prop_oneof![3 => Just(""), 1 => select(&["#", " ; it's", " # \"", "; C:\\ceph\\"][..])];
    let line = (statement, comment, select(&["\n", "\n", "\n", "\r\n", "\r"][..]))
        .prop_map(|(statement, comment, end)| format!("{statement}{comment}{end}"));
    prop::collection::vec(line, 1..5).prop_map(|lines| format!("[global]\n{}\n", lines.concat()))
}

/// Runs `ceph-conf` on `file`. Returns the value of `lus_x` for `client.a`, if set, or the parse error.
fn ceph_conf(file: &Path) -> Result<Option<String>, String> {
    let mut command = Command::new("ceph-conf");
    command.env_remove("CEPH_ARGS").arg("-c").arg(file).args(["-n", "client.a", "--lookup", "lus_x"]);
    let output = command.output().expect("ceph-conf (package ceph-common) is installed");
    assert!(output.status.code().is_some(), "ceph-conf crashed: {output:?}");
    let complaint = String::from_utf8_lossy(&output.stderr);
    if complaint.contains("parse error") {
        return Err(complaint.into_owned());
    }
    let value = String::from_utf8(output.stdout).unwrap();
    Ok(output.status.success().then(|| value.strip_suffix('\n').unwrap().to_owned()))
}

/// The number of random files is `LUS_CONF_FILES`, or only 100 by default, because each file runs `ceph-conf` once.
#[test]
fn random_config_files_give_the_same_value_as_the_ceph_conf_tool() {
    let count: usize = std::env::var("LUS_CONF_FILES").map_or(100, |count| count.parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("ceph.conf");
    let (files, mut runner) = (files(), TestRunner::new(seeded()));
    let mut compared = 0;
    for _ in 0..count {
        let text = files.new_tree(&mut runner).unwrap().current();
        std::fs::write(&path, &text).unwrap();
        let Ok(wanted) = ceph_conf(&path) else { continue };
        let ini = Ini::parse(&text).unwrap_or_else(|error| panic!("Ceph accepts {text:?}: {error}"));
        assert_eq!(ini.find("client.a", "lus_x"), wanted.as_deref(), "{text:?}");
        compared += usize::from(wanted.is_some());
    }
    assert!(compared * 3 > count, "only {compared} of {count} files had a value to compare");
}
