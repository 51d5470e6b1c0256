use lus_map::Subject;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::config::import::existing;
use crate::config::import::plan::{ChapSetting, image};
use crate::config::import::tests::made;
use crate::testing::empty;

const SAMPLE: &str = include_str!("../samples/targets.conf");

/// A fake resolver of `include` lines: every pattern matches one file, which contains the given text.
struct Same<'a>(&'a str);

impl Includes for Same<'_> {
    fn list(&mut self, pattern: &str, _: bool) -> Result<Vec<String>, String> {
        Ok(vec![pattern.to_owned()])
    }

    fn read(&mut self, _: &str) -> Result<String, String> {
        Ok(self.0.to_owned())
    }
}

fn read(text: &str) -> Result<Plan, String> {
    plan("f", text, &mut Same(text), &Replacements::new())
}

fn target(lines: &str) -> Result<Plan, String> {
    read(&format!("<target iqn.2012-04.com.example:t>\nbs-type rbd\n{lines}\n</target>"))
}

fn luns(plan: &Plan) -> String {
    Vec::from_iter(plan.luns.iter().map(|((_, _, lun), image)| format!("{lun}={image}"))).join(" ")
}

#[test]
fn import_derives_tgts_default_wwns_and_serials_from_the_sort_order_of_targets_and_disk_paths() {
    let stores = Replacements::from([("/srv/iso.img".to_owned(), image("rbd/iso").unwrap())]);
    let plan = plan("f", SAMPLE, &mut Same(""), &stores).unwrap();
    assert_eq!(luns(&plan), "1=rbd/iso 5=rbd/db 1=rbd/logs 2=rbd/www");
    let [iso, db, www] = ["rbd/iso", "rbd/db", "rbd/www"].map(|name| &plan.disks[&image(name).unwrap()]);
    assert_eq!((iso.wwn.as_str(), iso.read_only), ("60000000000000000e00000000010001", true));
    assert_eq!((www.serial.trim(), www.serial.len()), ("beaf22", 36));
    assert_eq!((db.wwn.as_str(), &db.vendor[..]), ("6000000000000000000000db0da0a001", "Example "));
    assert_eq!(db.designators.as_ref().unwrap().second_wwn().unwrap().as_str(), "3000000100000005");
    assert_eq!(made(&plan).lus().count(), 4);
    assert!(!format!("{:?}{:?}", plan.skipped, plan.changes).contains("from-"));
    assert!(read(SAMPLE).unwrap().skipped.iter().any(|note| note.why.contains("--store /srv/iso.img=")));
}

#[test]
fn equivalent_tgt_config_syntaxes_give_the_same_disks() {
    for text in [
        SAMPLE.replace('\n', "\r\n"),
        SAMPLE.replace("bs-type rbd", "bs-type = \"rbd\" /* Ceph */"),
        SAMPLE.replace("rbd/logs", "rbd/\\\n  logs"),
        SAMPLE.replace("scsi_sn DB01", "params scsi_sn=DB01,thin_provisioning=1"),
        SAMPLE.replace("    bs-type rbd", "bs-type rbd\n</target>\n<target iqn.2012-04.com.example:web>"),
        format!("/*\n<target iqn.2012-04.com.example:a>\n*/\n{SAMPLE}"),
        "Include /etc/tgt/conf.d/*.conf\ninclude f".to_owned(),
    ] {
        let found = plan("f", &text, &mut Same(SAMPLE), &Replacements::new()).unwrap();
        assert_eq!(found.disks, read(SAMPLE).unwrap().disks, "{text}");
    }
}

#[test]
fn tgt_config_errors_include_the_file_and_line() {
    for (lines, error) in [
        ("backing-store a\n<backing-store b>\n</backing-store>", "f:3: tgt-admin rejects"),
        ("backing-store a\nbacking-store b\nlun 3", "both have LUN 3"),
        ("lun 0\nbacking-store a", "f:3: lun must be"),
        ("scsi_id a\nscsi_id b", "f:4: scsi_id is already set"),
        ("incominguser web #secret", "f:3: incominguser needs"),
        ("<backing-store a>", "f:1: this block has no </target>"),
        (&"x".repeat(4097), "f:3: the line is longer"),
        (&"<a>\n".repeat(16), "nested more than 16"),
    ] {
        assert!(target(lines).unwrap_err().contains(error), "{error}");
    }
}

#[test]
fn initiator_address_that_tgt_could_never_match_leaves_the_target_closed() {
    for address in ["0.0.0.0/0", "192.0.2.7/24", "192.0.2.7/32", "::1/128", "10.0.0.0/010", "web1", "all", ""]
    {
        let plan = target(&format!("initiator-address {address}")).unwrap();
        assert!(
            plan.targets.values().all(|open| !open) && plan.skipped[0].why.contains("never"),
            "{address}"
        );
    }
    for (lines, open) in
        [("", true), ("initiator-address ALL", true), ("initiator-name iqn.1994-05.com.redhat:a", false)]
    {
        assert_eq!(Vec::from_iter(target(lines).unwrap().targets.into_values()), [open]);
    }
}

/// Up to 1.0.82, tgt needs the address and the name to match. Later versions admit a superset.
#[test]
fn import_admits_exactly_the_initiators_that_every_version_of_tgt_admits() {
    let (name, inside, outside) = ("iqn.1994-05.com.redhat:a", "192.0.2.7", "198.51.100.7");
    let iqn: lus_map::Iqn = "iqn.2012-04.com.example:t".parse().unwrap();
    for (address, matching) in [
        ("", &[inside, outside][..]),
        ("initiator-address ALL", &[inside, outside]),
        ("initiator-address 192.0.2.0/24", &[inside]),
        ("initiator-address 127.0.0.1", &[]),
        ("initiator-address 192.0.2.7/32", &[]),
    ] {
        for names in [String::new(), format!("initiator-name {name}")] {
            let map = made(&target(&format!("{address}\n{names}")).unwrap());
            let allow = &map.target(&iqn).unwrap().allow;
            for (host, from) in
                [name, "iqn.1994-05.com.redhat:b"].into_iter().flat_map(|it| [(it, inside), (it, outside)])
            {
                let is_allowed =
                    allow.is_empty() || allow.iter().any(|it| it.contains(from.parse().unwrap()));
                assert_eq!(
                    is_allowed && map.admits(&iqn, &host.parse().unwrap()),
                    matching.contains(&from) && (names.is_empty() || host == name),
                    "{host} from {from}, with: {address} {names}"
                );
            }
        }
    }
}

#[test]
fn import_reports_each_name_that_loses_its_capitals() {
    let [target, host] = ["iqn.2012-04.com.example:SQL", "iqn.1994-05.com.redhat:DB1"];
    let plan = read(&format!("<target {target}>\ninitiator-name {host}\n</target>")).unwrap();
    for name in [target, host] {
        let is_reported =
            plan.changes.iter().any(|it| it.what.contains(name) && it.why.contains(&name.to_lowercase()));
        assert!(is_reported, "{name}: {:?}", plan.changes);
    }
}

#[test]
fn initiator_addresses_become_the_targets_allowed_networks() {
    let map = made(&read(SAMPLE).unwrap());
    let access = |name: &str| {
        let target = map.target(&format!("iqn.2012-04.com.example:{name}").parse().unwrap()).unwrap();
        (target.open, Vec::from_iter(target.allow.iter().map(ToString::to_string)).join(" "))
    };
    assert_eq!(access("web"), (true, "192.0.2.0/24 2001:db8::7".to_owned()));
    assert_eq!(access("db"), (false, "127.0.0.1".to_owned()));
    assert_eq!(map.epoch().0, 2, "the target and its rule are one change");

    let too_many = Vec::from_iter((0..257).map(|n| format!("initiator-address 2001:db8::{n}")));
    assert!(target(&too_many.join("\n")).unwrap().targets.values().all(|open| !open));
}

#[test]
fn import_is_refused_if_the_existing_target_admits_more_networks_than_the_file() {
    let (one, other) = ("initiator-address 192.0.2.0/24", "initiator-address 198.51.100.0/24");
    let both = format!("{one}\n{other}");
    let narrow = "initiator-address 192.0.2.7";
    for (before, file, is_accepted) in [
        (one, one, true),
        (one, &both, true),
        (narrow, one, true),
        (one, "", true),
        (one, narrow, false),
        (&both, one, false),
        (other, one, false),
        ("", one, false),
    ] {
        let (first, mut plan) =
            (target(before).unwrap(), target(&format!("{file}\nbacking-store new")).unwrap());
        assert_eq!(existing::merge(&mut plan, &made(&first)).is_ok(), is_accepted, "{before}, {file}");
        let is_reported = plan.changes.iter().any(|note| note.why.starts_with("the existing rule stays"));
        assert_eq!(is_reported, is_accepted && before != file, "{before}, {file}");
        assert!(!is_accepted || plan.allow == first.allow);
    }
}

#[test]
fn second_import_into_a_target_reports_only_the_newly_added_hosts() {
    let [one, two] = ["one", "two"].map(|host| format!("initiator-name iqn.2012-04.com.example:{host}\n"));
    let named = |map: &lus_map::LusMap| {
        let mut plan = target(&format!("initiator-address 127.0.0.1\n{one}{two}")).unwrap();
        plan.changes.clear();
        existing::merge(&mut plan, map).unwrap();
        Vec::from_iter(plan.changes.into_iter().map(|note| note.what))
    };
    let hosts = named(&made(&target(&format!("initiator-address 127.0.0.1\n{one}")).unwrap()));
    assert!(matches!(&hosts[..], [host] if host.contains(":two'")), "{hosts:?}");
    assert_eq!(named(&crate::testing::empty()), [""; 0], "a first import lists no hosts");
}

#[test]
fn import_into_an_existing_target_is_refused_if_hosts_would_see_unintended_disks_or_be_locked_out() {
    let file = |hosts: &[&str], disks: &[&str]| {
        let hosts = hosts.iter().map(|host| format!("initiator-name iqn.2012-04.com.example:{host}\n"));
        let disks = disks.iter().map(|disk| format!("backing-store {disk}\n"));
        format!("initiator-address 127.0.0.1\n{}", String::from_iter(hosts.chain(disks)))
    };
    let map = made(&target(&file(&["one"], &["a"])).unwrap());
    let refusal = |text: String| {
        let mut plan = target(&text).unwrap();
        existing::merge(&mut plan, &map)
            .and_then(|()| existing::check_no_lockout(&plan, &map, None))
            .err()
            .map(|it| it.message)
    };
    assert_eq!(refusal(file(&["one"], &["a"])), None);
    assert_eq!(refusal(file(&["one", "two"], &["a", "b"])), None);
    assert!(refusal(file(&["two"], &["a", "b"])).unwrap().contains(":one would see rbd/b"));
    assert!(refusal(file(&["one", "two"], &["b"])).unwrap().contains(":two would see its disk rbd/a"));
    assert!(
        refusal(file(&["one"], &["a"]) + "incominguser web from-web-hosts").unwrap().contains("require CHAP")
    );
}

#[test]
fn import_locks_hosts_out_if_the_secret_is_too_short_is_a_placeholder_or_has_an_unquoted_dollar() {
    let subject = Subject::Target("iqn.2012-04.com.example:t".parse().unwrap());
    for secret in ["short", "PLEASE_CORRECT_THE_PASSWORD", "twelve$letters"] {
        assert_eq!(
            target(&format!("incominguser web {secret}")).unwrap().chap[&subject],
            ChapSetting::LockedOut
        );
    }
    let text = "incomingdiscoveryuser web 'first$secret-1'\n<target iqn.2012-04.com.example:t>\n\
        incominguser web second-secret-2\nincominguser db third-secret-3\n</target>";
    let plan = read(text).unwrap();
    let ChapSetting::Kept { initiator, .. } = &plan.chap[&subject] else { panic!("locked out") };
    assert_eq!((initiator.secret().expose(), plan.skipped.len()), (&b"first$secret-1"[..], 2));
}

#[test]
fn imported_disk_that_collides_with_an_existing_one_gets_a_new_serial_and_no_second_wwn() {
    let map = made(&target("backing-store a").unwrap());
    let mut plan = target("backing-store b\nscsi_id 0b").unwrap();
    plan.resolve_duplicates(&map);
    let disk = &plan.disks[&image("rbd/b").unwrap()];
    assert_eq!(
        (&disk.serial[..], disk.designators.as_ref().unwrap().second_wwn()),
        (disk.wwn.as_str(), None)
    );
}

#[test]
fn truncated_and_oversized_files_are_refused() {
    let stores = |count| String::from_iter((0..count).map(|n| format!("backing-store d{n}\n")));
    for (result, expected) in [
        (read(&format!("{SAMPLE}/* cut\n")), "truncated"),
        (read(&format!("{SAMPLE}incomingdiscoveryuser \\")), "truncated"),
        (target(&stores(16_384)), "16383 stores"),
        (target(&stores(100_000)), "100000 blocks"),
        (target(&format!("params x={}", "y".repeat(1024))), "1024 bytes"),
    ] {
        assert!(result.unwrap_err().contains(expected), "{expected}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(36),
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_tgt_config_imports_with_its_address_restriction_and_chap_requirement_kept(lines in prop::collection::vec(
        "backing-store [a-d]|direct-store [ae]|scsi_(id|sn) [0g]|lun [12]|readonly [01]|incominguser u [ab$]{11,13}|initiator-address (ALL|::1|x)",
        0..7,
    )) {
        let lines = lines.join("\n");
        let Ok(mut plan) = target(&lines) else { return Ok(()) };
        plan.resolve_duplicates(&empty());
        prop_assert_eq!(made(&plan).all_luns().count(), plan.luns.len());
        let is_restricted = lines.contains("initiator-address") && !lines.contains("ALL");
        let map = made(&plan);
        let target = map.target(plan.targets.keys().next().unwrap()).unwrap();
        prop_assert_eq!(!target.open || !target.allow.is_empty(), is_restricted);
        prop_assert_eq!(plan.chap.len(), usize::from(lines.contains("incominguser")));
    }

    #[test]
    fn damaged_file_gives_an_error_or_an_importable_plan(at in 0..SAMPLE.len(), cut in 0..20usize, text in "[<>/*#\\\\\"= \n\u{e9}a0]{0,4}") {
        if let Ok(mut plan) = read(&[&SAMPLE[..at], &text, SAMPLE.get(at + cut..).unwrap_or("")].concat()) {
            plan.resolve_duplicates(&empty());
            prop_assert_eq!(made(&plan).check(), Ok(()));
        }
    }
}
