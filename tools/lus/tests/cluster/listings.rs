//! Tests of the listings of hosts and LUNs, and of adding several hosts.

use serde_json::json;

use crate::support::Fixture;

fn fixture(lines: &[&str]) -> Fixture {
    let f = Fixture::new();
    for line in lines {
        f.lus(line).data();
    }
    f
}

/// The words in column `number` of a table, without the heading.
fn column(table: &str, number: usize) -> Vec<&str> {
    table.lines().skip(1).map(|line| line.split_whitespace().nth(number).unwrap()).collect()
}

#[test]
fn several_hosts_are_added_together_or_not_at_all() {
    let f = fixture(&["target create iqn.t", "host add iqn.t iqn.a"]);
    f.lus("host add iqn.t iqn.b nqn.c").failure(22);
    assert_eq!(column(f.lus("host ls iqn.t").data(), 0), ["iqn.a"]);
    let added = f.lus("host add iqn.t iqn.a iqn.b iqn.c");
    assert_eq!(
        Vec::from_iter(added.message().lines().map(|line| line.contains("added"))),
        [false, true, true]
    );
    assert_eq!(column(f.lus("host ls iqn.t").data(), 0), ["iqn.a", "iqn.b", "iqn.c"]);
}

#[test]
fn listings_show_how_each_host_authenticates_and_a_host_without_a_secret_is_noted() {
    let f = fixture(&["target create iqn.t", "host add iqn.t iqn.a", "host auth set iqn.t iqn.a --mutual"]);
    assert!(f.lus("host add iqn.t iqn.b").message().ends_with("to set one: lus host auth set iqn.t iqn.b"));
    assert_eq!(column(f.lus("host ls iqn.t").data(), 2), ["chap,mutual", "none"]);
    assert!(f.lus("target info iqn.t").data().contains("iqn.b\n      auth:   none\n"));

    f.lus("target auth set iqn.t").data();
    assert_eq!(f.lus("host add iqn.t iqn.c").message(), "host 'iqn.c' added to target 'iqn.t'");
    let shared = json!({"method": "chap", "mutual": false, "shared": true, "tls": false});
    assert_eq!(f.lus("host ls iqn.t -f json").json()[2]["auth"], shared);
    assert_eq!(f.lus("target info iqn.t -f json").json()["host_auth"]["iqn.c"], shared);

    for line in ["target create nqn.s", "host add nqn.s nqn.a", "host tls set nqn.s nqn.a"] {
        f.lus(line).data();
    }
    assert!(f.lus("host add nqn.s nqn.b").message().ends_with("lus host tls set nqn.s nqn.b"));
    assert_eq!(
        column(f.lus("host ls").data(), 2),
        ["chap,mutual", "chap,shared", "chap,shared", "tls", "none"]
    );
    assert_eq!(f.lus("host ls -f json").json()[0], f.lus("host ls iqn.t -f json").json()[0]);
}

#[test]
fn luns_are_listed_for_all_targets_and_for_one_host() {
    let f = fixture(&[
        "target create iqn.t",
        "target create iqn.u",
        "host add iqn.t iqn.a iqn.b",
        "host add iqn.u iqn.b",
        "host group add iqn.t g iqn.a",
        "lu create null:all 8M",
        "lu create null:group 8M",
        "lu create null:own 8M",
        "lun map iqn.t null:all",
        "lun map iqn.t null:group --group g",
        "lun map iqn.u null:own --host iqn.b",
    ]);
    for (options, disks) in [
        ("", &["null:all", "null:group", "null:own"][..]),
        ("--host iqn.a", &["null:all", "null:group"]),
        ("--host iqn.b", &["null:all", "null:own"]),
        ("iqn.t --host iqn.b", &["null:all"]),
    ] {
        assert_eq!(column(f.lus(&format!("lun ls {options}")).data(), 1), disks, "{options}");
        let json = f.lus(&format!("lun ls {options} -f json")).json();
        assert_eq!(
            Vec::from_iter(json.as_array().unwrap().iter().map(|entry| &entry["lu"])),
            disks,
            "{options}"
        );
    }
    assert_eq!(f.lus("lun ls -f json").json()[2]["target"], "iqn.u");
    f.lus("lun ls --host iqn.typo").failure(2);
    f.lus("lun ls iqn.u --host iqn.a").failure(2);

    for disk in ["null:all", "null:group", "null:own"] {
        let refused = f.lus(&format!("lu rm {disk}"));
        f.lus(refused.failure(16).split_once("first: lus ").unwrap().1).message();
        f.lus(&format!("lu rm {disk}")).message();
    }
}
