//! Tests that parse a spec, apply it to a map, and export the map again.

mod in_use;
mod input;
mod locations;
mod nvme;
mod properties;
mod scratch;
mod settings;

use std::collections::HashMap;

use lus_map::change::daemon::{Register, register};
use lus_map::change::lu::AddLu;
use lus_map::{
    Backend, Change, Epoch, Login, LoginWatermark, Logins, LuId, LuName, LusMap, Origin, Timestamp, change,
};
use uuid::Uuid;

use crate::model::Disk;
use crate::plan::{Disks, Match, NewDisk, Plan, plan};
use crate::{Result, batch, export, parse, to_yaml};

const STORE: &str = "iqn.2026-11.com.example:store";

fn origin() -> Origin {
    Origin::new(Uuid::from_u128(1), Timestamp(1_795_219_200_000_000), "client.admin")
}

fn commit(map: &LusMap, change: Change) -> LusMap {
    let Change::Make { increment, .. } = change else { return map.clone() };
    let next = map.apply(&increment).unwrap();
    assert_eq!(next.check(), Ok(()));
    next
}

/// A map with the daemon `a`, which has portals in two networks.
fn empty() -> LusMap {
    let map = LusMap::create(&change::create(Uuid::nil(), &origin())).unwrap();
    let request = Register {
        id: "a".parse().unwrap(),
        portals: vec!["10.0.0.1:3260".parse().unwrap(), "10.0.1.1:3260".parse().unwrap()],
        hostname: "gw1".into(),
        version: "0.3.0".into(),
        control_addr: "10.0.0.1:0/1".parse().unwrap(),
        data_addrs: Vec::new(),
        peer: None,
    };
    commit(&map, register(&map, &origin(), &request).unwrap())
}

fn new_disk(disk: &Disk) -> NewDisk {
    let id = disk.id.unwrap_or_else(|| LuId(Uuid::new_v4()));
    let backend = match disk.name.clone() {
        LuName::Rbd(image) => Backend::Rbd { image_id: image.image().to_owned(), image },
        LuName::Ram(name) | LuName::Null(name) => Backend::Null { name, size_bytes: disk.size.unwrap() },
    };
    let (serial, vendor) = (disk.serial.clone(), disk.vendor.clone());
    NewDisk {
        request: AddLu {
            serial,
            vendor,
            uuid: disk.uuid,
            designators: disk.designators.clone(),
            ..AddLu::new(id, backend)
        },
        details: String::new(),
    }
}

fn plan_of(map: &LusMap, text: &str, prune: bool) -> Result<Plan> {
    let spec = parse(text)?;
    let disks = Disks::new(&spec, map)?;
    let new = disks
        .matches
        .iter()
        .filter_map(|it| if let Match::New(disk) = it { Some(Some(new_disk(disk))) } else { None });
    plan(&spec, map, &disks, &new.collect::<Vec<_>>(), prune)
}

/// Applies the spec `text` in the smallest possible commits, and returns every intermediate map, starting with `map`.
/// `prune` removes what the spec omits. Also asserts that each commit equals its steps applied one by one.
fn history(map: &LusMap, text: &str, prune: bool, logins: &Logins) -> Result<Vec<LusMap>> {
    let reported = batch::with_all_reports(map, logins);
    let (batches, _) = batch::cut(&plan_of(map, text, prune)?, map, &origin(), &reported, 0)?;
    let (mut maps, mut logins) = (vec![map.clone()], logins.clone());
    for batch in batches {
        let map = maps.last().unwrap();
        let epoch = if batch.awaits_logins { map.epoch() } else { maps[0].epoch() };
        map.daemons().for_each(|daemon| logins.set_watermark(LoginWatermark { daemon: daemon.key(), epoch }));
        let staged = batch.change(map, &origin(), &logins, "apply").unwrap();
        let logins = &logins;
        let steps =
            batch.steps.iter().map(|step| move |map: &_, origin: &_| step.op.change(map, origin, logins));
        assert_eq!(staged, change::together(map, &origin(), "apply", "apply", steps).unwrap());
        maps.push(commit(map, staged));
    }
    Ok(maps)
}

fn apply(map: &LusMap, text: &str, prune: bool) -> Result<LusMap> {
    Ok(history(map, text, prune, &Logins::default())?.pop().unwrap())
}

fn exported(map: &LusMap) -> String {
    to_yaml(&export(map, None, &HashMap::new()))
}

fn differences(map: &LusMap, text: &str, prune: bool) -> Vec<String> {
    let plan = plan_of(map, text, prune).unwrap();
    plan.steps().filter_map(|step| step.difference.as_ref()).map(ToString::to_string).collect()
}

fn example() -> &'static str {
    include_str!("../../../../doc/spec.md").split("```").find_map(|it| it.strip_prefix("yaml")).unwrap()
}

#[track_caller]
fn assert_error(text: &str, expected: &str) {
    let error = apply(&empty(), text, false).map(drop).unwrap_err().to_string();
    assert!(error.starts_with(expected), "{error}");
}

#[test]
fn the_example_of_the_manual_applies_and_survives_an_export() {
    let example = example();
    let map = apply(&empty(), example, false).unwrap();
    let counts =
        (map.lus().count(), map.all_luns().count(), map.schedules().count(), map.floating_portals().count());
    assert_eq!(counts, (3, 4, 1, 1));
    for text in [example.to_owned(), exported(&map), export(&map, None, &HashMap::new()).to_string()] {
        assert_eq!(differences(&map, &text, true), [""; 0]);
    }
    assert_eq!(exported(&apply(&empty(), &exported(&map), false).unwrap()), exported(&map));
    assert_eq!(differences(&map, "version: 1", false), [""; 0]);
    assert_eq!(exported(&apply(&map, "version: 1", true).unwrap()), "version: 1\n");
}

#[test]
fn strings_that_look_like_numbers_or_booleans_are_read_and_written_verbatim() {
    let spec = parse("disks: [{name: a/a, serial: 0123, vendor: no, product: 1e3, read-only: yes}]").unwrap();
    let disk = &spec.disks[0];
    let texts = [&disk.serial, &disk.vendor, &disk.product].map(|it| it.as_deref().unwrap());
    assert_eq!((texts, disk.read_only), (["0123", "no", "1e3"], Some(true)));
    let yaml = to_yaml(&serde_json::json!({"a": ["0123", "no", "1e3", "null", "1:30", "10G", "a: b"]}));
    assert_eq!(yaml.replace("\n  -", ""), "a: \"0123\" \"no\" \"1e3\" \"null\" \"1:30\" 10G \"a: b\"\n");
}

#[test]
fn common_yaml_and_json_styles_are_accepted() {
    for text in [
        "disks:\n- {name: a/a, size: 1G}\n- {name: a/b, size: 2G}",
        "\u{feff}# disks\r\ndisks:\r\n- name: a/a # first\r\n  size: 1 GiB\r\n- {name: a/b, size: 2048M}\r\n",
        "{\n\t\"disks\": [\n\t\t{\"name\":\"a/a\",\t\"size\":\t\"1G\"},{\"name\": \"a/b\", \"size\": \"2G\"}]\n}",
        "x-base: &base {size: 1G}\ndisks:\n- {<<: *base, name: a/a}\n- {size: 2G, <<: [*base], name: a/b}",
        "---\ndisks: {name: a/a, size: 1G}\n...\n---\n---\ntargets:\ndisks: [{name: a/b, size: !!str 2G}]",
    ] {
        let sizes: Vec<_> =
            parse(text).unwrap().disks.iter().map(|it| (it.name.to_string(), it.size)).collect();
        assert_eq!(sizes, [("a/a".to_owned(), Some(1 << 30)), ("a/b".to_owned(), Some(2 << 30))], "{text}");
    }
}

#[test]
fn spec_errors_include_the_line_number() {
    assert_error(
        "disks:\n- name: a/a\n  szie: 1G",
        "line 3: unknown key 'szie' in a disk; did you mean 'size'?",
    );
    assert_error("targets:\n- iqn: x", "line 2: unknown key 'iqn' in a target; did you mean 'name'?");
    assert_error("disks:\n- name: a/a\n  name: a/b", "line 3: the key 'name' is already given in line 2");
    assert_error("disks: [a/a]\n---\ndisks: [a/a]", "line 3: this disk is already listed in line 1");
    assert_error(
        "disks:\n- {name: a/a, size: 1024}",
        "line 2: size: expected a whole number above 0 with a unit",
    );
    assert_error(
        "disks:\n- {name: a/a, limits: {iops: 010}}",
        "line 2: iops: write '010' without leading zeros",
    );
    assert_error("disks:\n- {name: a/a, limits: {iops: 5}}", "line 2: invalid IOPS");
    assert_error("disks:\n- !vault a/a", "line 2: the tag !vault is not supported");
    assert_error("disks:\n- a/a\n\0- a/b", "line 3: the file contains a NUL");
    assert_error("# nothing\n---\n", "line 1: the file is empty");
    assert_error(&format!("targets:\n- name: {STORE}\n  luns: [a/a]"), "line 3: no such disk a/a");
    let space = parse("disks:\n  - name:\u{a0}a/a\n\n    size: 1G").unwrap_err().to_string();
    assert!(space.contains("line 2 has a no-break space"), "{space}");
    let tab = parse("disks:\n\t- a/a\n\t- a/b").unwrap_err().to_string();
    assert!(tab.starts_with("line 2") && tab.ends_with("not with tabs"), "{tab}");
}

#[test]
fn parse_error_does_not_reveal_a_chap_secret_written_in_the_spec() {
    for chap in [
        "{secret: hunter2hunter2}",
        "{secret:hunter2hunter2}",
        "hunter2hunter2",
        "{password: hunter2hunter2}",
    ] {
        let error = parse(&format!("discovery:\n  chap: {chap}")).unwrap_err().to_string();
        assert!(error.starts_with("line 2") && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn yaml_with_too_deep_nesting_or_exploding_or_recursive_aliases_is_refused() {
    assert_error(&"- ".repeat(100_000), "line 1: the nesting is deeper");
    let levels = |copies: usize| -> String {
        (1..40).map(|n| format!("x-{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(copies))).collect()
    };
    assert_error(&format!("x-0: &a0 x\n{}", levels(1)), "line 33: the nesting is deeper");
    assert_error(&format!("x-0: &a0 x\n{}", levels(10)), "line 7: with its aliases expanded");
    assert_error("x-a: &a [*a]", "line 1: an alias is inside its own anchor");
}

#[test]
fn lun_number_is_not_given_to_another_disk_while_a_host_that_saw_it_is_logged_in() {
    let spec =
        |disk| format!("disks: [a/a, a/b]\ntargets:\n- name: {STORE}\n  luns: {{lun: 0, disk: {disk}}}");
    let map = apply(&empty(), &spec("a/a"), false).unwrap();
    assert!(apply(&map, &spec("a/b"), false).is_err(), "only --prune unmaps");
    assert!(apply(&map, &spec("a/b"), true).is_ok());
    let mut logins = Logins::default();
    let (target, daemon) = (STORE.parse().unwrap(), "a".parse().unwrap());
    logins.insert(Login { target, initiator: "iqn.h".into(), daemon, since: Epoch(1), when: origin().when });
    let error = history(&map, &spec("a/b"), true, &logins).map(drop).unwrap_err().to_string();
    assert!(error.starts_with("line 4") && error.contains("iqn.h"), "{error}");
    let chosen = history(&map, &spec("a/b").replace("lun: 0, ", ""), true, &logins).unwrap().pop().unwrap();
    assert_eq!(chosen.all_luns().map(|it| it.lun.number()).collect::<Vec<_>>(), [1]);
}

#[test]
fn spec_with_a_disks_former_name_still_refers_to_the_renamed_disk() {
    let spec = format!("disks: [a/old]\ntargets: {{name: {STORE}, luns: [a/old]}}");
    let map = apply(&empty(), &spec, false).unwrap();
    let (lu, image) = (map.lus().next().unwrap().id, lus_map::ImageSpec::new("a", "", "new").unwrap());
    let found = change::lu::FoundImage { lu, image_id: "old".into(), image, pool_id: 1 };
    let map = commit(&map, change::lu::record_names(&map, &origin(), &[found]).unwrap());
    assert_eq!(differences(&map, &spec, true), [""; 0]);
    assert_eq!(differences(&map, "disks: [a/old, a/new]", false).len(), 1);
    let other = spec.replace(STORE, "iqn.other");
    assert!(apply(&map, &other, false).unwrap_err().to_string().contains("lus lu forget-names a/new"));
    let with = |key: &str| apply(&map, &format!("disks: {{name: a/old, {key}}}"), false);
    for key in ["limits: {iops: 50}", "detect_zeroes: true"] {
        assert!(with(key).unwrap_err().to_string().contains("former name of a/new"), "{key}");
    }
    let protected = with("read_only: true").unwrap();
    assert!(apply(&protected, "disks: {name: a/old, read_only: false}", false).is_err());
    assert!(apply(&map, &other.replacen("a/old", &format!("{{name: a/old, id: {lu}}}"), 1), false).is_ok());
}

#[test]
fn spec_cannot_change_a_disks_serial_or_give_its_serial_or_id_to_another_disk() {
    let map = apply(&empty(), "disks: {name: a/a, serial: one}", false).unwrap();
    let copy = exported(&map).replace("a/a", "a/b");
    for text in ["disks: {name: a/a, serial: two}", "disks: {name: a/b, serial: one}", &copy] {
        assert!(apply(&map, text, false).is_err(), "{text}");
    }
}

#[test]
fn large_spec_is_split_into_several_commits() {
    let disks: Vec<String> = (0..1500).map(|n| format!("a/{n}")).collect();
    let text = format!("disks: [{0}]\ntargets: {{name: {STORE}, luns: [{0}]}}", disks.join(", "));
    let (map, logins) = (empty(), Logins::default());
    let (batches, _) = crate::check(&plan_of(&map, &text, false).unwrap(), &map, &origin(), &logins).unwrap();
    assert_eq!(batches.len(), 2);
    let map = batches
        .iter()
        .fold(map, |map, batch| commit(&map, batch.change(&map, &origin(), &logins, "").unwrap()));
    assert_eq!(map.all_luns().map(|it| it.lun.number()).max(), Some(1499));
}

#[test]
fn host_group_with_1000_luns_is_created_in_one_commit_and_pruned_in_one() {
    let disks = Vec::from_iter((0..1000).map(|n| format!("a/{n}"))).join(", ");
    let group = format!("hosts: [{STORE}-h], groups: {{name: g, hosts: [{STORE}-h], luns: [{disks}]}}");
    let (mut map, logins) = (empty(), Logins::default());
    for (target, luns) in [(group, 1000), (format!("hosts: [{STORE}-h]"), 0)] {
        let text = format!("disks: [{disks}]\ntargets: {{name: {STORE}, {target}}}");
        let (batches, after) =
            crate::check(&plan_of(&map, &text, true).unwrap(), &map, &origin(), &logins).unwrap();
        assert_eq!(batches.len(), 1, "the group's entry counts once");
        map = commit(&map, batches[0].change(&map, &origin(), &logins, "").unwrap());
        assert_eq!(map.all_luns().count(), luns);
        assert!(map.all_groups().eq(after.all_groups()));
    }
}

#[test]
fn a_host_group_with_too_many_luns_is_refused() {
    let disks = Vec::from_iter((0..=change::group::GROUP_LUNS_MAX).map(|n| format!("a/{n}"))).join(", ");
    let text = format!("disks: [{disks}]\ntargets: {{name: {STORE}, groups: {{name: g, luns: [{disks}]}}}}");
    let error = apply(&empty(), &text, false).map(drop).unwrap_err().to_string();
    assert!(error.starts_with("line 2") && error.contains("LUNs of a host group"), "{error}");
}

#[test]
fn host_omitted_from_the_spec_is_removed_only_with_prune() {
    let spec = |hosts: &str| format!("disks: [a/a]\ntargets: {{name: {STORE}, hosts: [{hosts}]}}");
    let [stays, goes] =
        ["stays", "goes"].map(|it| format!("{{name: {STORE}-{it}, allow: 10.0.0.0/24, luns: [a/a]}}"));
    let map = apply(&empty(), &spec(&format!("{stays}, {goes}")), false).unwrap();
    assert_eq!(differences(&map, &spec(&stays), false), [""; 0]);
    let pruned = apply(&map, &spec(&stays), true).unwrap();
    assert_eq!(
        Vec::from_iter(pruned.all_hosts().map(|it| it.initiator.to_string())),
        [format!("{STORE}-stays")]
    );
    assert_eq!(pruned.all_luns().count(), 1);
}

#[test]
fn the_schedule_of_a_trashed_disk_is_paused_and_survives_an_export() {
    let map = apply(&empty(), "disks: [a/a]\nschedules: {disk: a/a, every: 1h, keep: 2}", false).unwrap();
    let paused = |map: &LusMap| Vec::from_iter(map.schedules().map(|schedule| map.is_paused(schedule)));
    assert_eq!(paused(&map), [false]);
    let name = "a/a".parse().unwrap();
    let map = commit(&map, change::lu::release(&map, &origin(), &name).unwrap());
    let map = commit(&map, change::lu::trash(&map, &origin(), &name, false).unwrap());
    assert_eq!(paused(&map), [true]);
    assert_eq!(differences(&map, &exported(&map), true), [""; 0]);
    assert_eq!(paused(&apply(&empty(), &exported(&map), false).unwrap()), [true]);
    let (spec, elsewhere) = (parse(&exported(&map)).unwrap(), empty());
    let skipped = plan(&spec, &elsewhere, &Disks::new(&spec, &elsewhere).unwrap(), &[None], false).unwrap();
    assert_eq!(skipped.steps().count(), 0, "the schedule is skipped with its disk");
}

#[test]
fn t10_id_and_second_wwn_survive_export_and_apply_and_t10_id_cannot_be_changed() {
    let text = "disks: [{name: rbd/a, t10_id: 'IET     00010001', second_wwn: '3000000100000001'}]";
    let map = apply(&empty(), text, false).unwrap();
    let copy = apply(&empty(), &exported(&map), false).unwrap();
    let designators = copy.lus().next().unwrap().designators.clone().unwrap();
    assert_eq!(
        (designators.t10_id(), designators.second_wwn().unwrap().as_str()),
        ("IET     00010001", "3000000100000001")
    );
    assert!(apply(&map, &text.replace("00010001", "00010002"), false).is_err(), "an identity cannot change");
    assert_error("disks: [{name: rbd/a, second_wwn: '3000000100000001'}]", "line 1: second_wwn needs t10_id");
}

#[test]
fn spec_is_refused_if_a_host_has_no_value_after_the_key_chap_or_allow_or_portals() {
    for key in ["chap", "allow", "portals"] {
        let text = format!("targets:\n- name: {STORE}\n  hosts:\n  - name: {STORE}-host\n    {key}:\n");
        assert_error(&text, &format!("line 5: '{key}' has no value"));
    }
}

#[test]
fn moving_a_lun_from_a_host_group_to_one_host_needs_prune() {
    let spec = |rest: &str| {
        format!("disks: [a/a]\ntargets: {{name: {STORE}, {rest}}}")
            .replace("HOST", "iqn.2026-11.com.example:h")
    };
    let own = spec("hosts: {name: HOST, luns: [a/a]}, groups: {name: g, hosts: [HOST]}");
    for members in ["[HOST]", "[]"] {
        let map = apply(
            &empty(),
            &spec(&format!("hosts: [HOST], groups: {{name: g, hosts: {members}, luns: [a/a]}}")),
            false,
        )
        .unwrap();
        assert!(apply(&map, &own, false).unwrap_err().to_string().contains("needs --prune"), "{members}");
        assert_eq!(differences(&apply(&map, &own, true).unwrap(), &own, true), [""; 0]);
    }
}

#[test]
fn apply_refuses_to_map_a_disk_to_both_all_hosts_and_an_empty_group_unless_it_already_is() {
    let spec = |rest: &str| format!("disks: [a/a]\ntargets: {{name: {STORE}, {rest}}}");
    let map = apply(&empty(), &spec("luns: [a/a], groups: {name: g}"), false).unwrap();
    let refusal = apply(&map, &spec("groups: {name: g, luns: [a/a]}"), false).unwrap_err();
    assert!(refusal.to_string().contains("needs --prune"), "{refusal}");
    let (target, group, lu) = (STORE.parse().unwrap(), "g".parse().unwrap(), "a/a".parse().unwrap());
    let request = change::group::MapGroupLun { target, group, lu, lun: None, read_only: false };
    let context = change::group::QuarantineContext { logins: &Logins::default(), deleted: false };
    let map = commit(&map, change::group::map_lun(&map, &origin(), &request, context).unwrap());
    assert_eq!(differences(&map, &exported(&map), true), [""; 0]);
}
