//! Commands that take several hosts or disks.

use std::process::Command;

use crate::protections::run;
use crate::support::{self, Fixture, unique};

#[test]
fn each_name_is_handled_and_a_failure_does_not_stop_the_others() {
    let f = Fixture::new();
    run(&f, "target create iqn.t; host add iqn.t iqn.a iqn.b iqn.c; lu create null:x null:y 1M");
    run(&f, "lun map iqn.t null:x null:y --host iqn.a --host iqn.b");
    let count = |listing: &str| f.lus(&format!("{listing} -f json")).json().as_array().unwrap().len();
    assert_eq!(count("lun ls iqn.t"), 4);
    assert!(f.lus("lun unmap iqn.t null:x").failure(2).contains("with --host"));

    let printed = f.lus("host auth set iqn.t iqn.a iqn.b -f json").data().to_owned();
    let secrets =
        Vec::from_iter(printed.lines().map(|it| serde_json::from_str::<serde_json::Value>(it).unwrap()));
    assert_eq!([&secrets[0]["name"], &secrets[1]["name"]], ["iqn.a", "iqn.b"]);
    assert_ne!(secrets[0]["secret"], secrets[1]["secret"]);

    f.lus("lu rm null:x monday --yes-i-really-mean-it").failure(22);
    assert_eq!(count("lu ls"), 2);
    assert!(f.lus("lu info --pool ssd rbd/a").failure(22).contains("omit it"));

    let removal = "host rm iqn.t iqn.a iqn.typo iqn.b --yes-i-really-mean-it";
    assert!(f.lus(removal).failure(2).contains("1 of 3 not done: iqn.typo"));
    assert_eq!((count("host ls iqn.t"), count("lun ls iqn.t")), (1, 0));
    run(&f, &format!("{removal} --if-exists"));
}

#[test]
fn replies_name_each_host_and_host_info_shows_one() {
    let f = Fixture::new();
    run(&f, "target create iqn.t; target create iqn.u; host add iqn.t iqn.a iqn.b; host add iqn.u iqn.a");
    run(&f, "lu create null:x null:y 1M; lun map iqn.t null:y --host iqn.b");
    for verb in ["map", "unmap", "map"] {
        let said = f.lus(&format!("lun {verb} iqn.t null:x --host iqn.a --host iqn.b")).message().to_owned();
        assert!(said.contains("for host 'iqn.a'") && said.contains("for host 'iqn.b'"), "{said}");
    }
    for (names, targets, luns) in [("iqn.a", 2, 1), ("iqn.u iqn.a", 1, 0), ("iqn.b", 1, 2)] {
        let info = f.lus(&format!("host info {names} -f json")).json();
        assert_eq!(
            ["targets", "luns"].map(|key| info[key].as_array().unwrap().len()),
            [targets, luns],
            "{info}"
        );
    }
    assert!(f.lus("host info iqn.a").data().contains("null:x"));
    f.lus("host info iqn.typo").failure(2);
}

#[test]
fn line_that_suggests_pairs_changes_nothing() {
    let f = Fixture::new();
    run(
        &f,
        "target create iqn.t; target create iqn.u; host add iqn.t iqn.a iqn.b iqn.c; lu create null:x null:y 1M",
    );
    let before = f.lus("export").data().to_owned();
    assert!(f.lus("lun map iqn.t null:x --host iqn.a null:y --host iqn.b").failure(22).contains("pairs"));
    for line in ["host rm iqn.t iqn.a iqn.u iqn.b", "host add iqn.t iqn.d iqn.u iqn.e"] {
        assert!(f.lus(line).failure(22).contains("'iqn.u' is a target"), "{line}");
    }
    assert_eq!(f.lus("export").data(), before);
    run(&f, "host allow iqn.t iqn.a iqn.b iqn.c 127.0.0.1");
    assert_eq!(f.lus("host ls iqn.t").data().matches("127.0.0.1").count(), 3);
}

#[test]
fn hosts_of_one_line_share_a_disk_under_one_lun() {
    let f = Fixture::new();
    run(&f, "target create iqn.t; host add iqn.t iqn.a iqn.b iqn.c; lu create null:x null:y 1M");
    run(&f, "lun map iqn.t null:x --host iqn.b; lun map iqn.t null:y --host iqn.a --host iqn.b");
    run(&f, "lun map iqn.t null:y --host iqn.c --host iqn.b");
    let rows = f.lus("lun ls iqn.t -f json").json();
    let shared = rows.as_array().unwrap().iter().filter(|row| row["lu"] == "null:y");
    assert_eq!(Vec::from_iter(shared.map(|row| &row["lun"])), [1, 1, 1]);

    run(&f, "lun map iqn.t null:x --host iqn.a --lun 5");
    assert!(f.lus("lun map iqn.t null:x --host iqn.a --host iqn.b").message().contains("different LUNs"));
}

#[test]
fn each_printed_key_names_its_host_and_a_pipe_serves_all_hosts() {
    let f = Fixture::new();
    run(
        &f,
        "target create iqn.t; host add iqn.t iqn.a iqn.b; target create nqn.t; host add nqn.t nqn.a nqn.b",
    );
    let printed = f.lus("host auth set iqn.t iqn.typo iqn.b --chap-name same").stdout;
    assert!(printed.starts_with("# iqn.typo\n# iqn.b\nhost:    same "), "{printed}");
    let printed = f.lus("host auth set iqn.t iqn.a iqn.b --chap-name same -f json").stdout;
    assert!(printed.starts_with('{') && printed.contains(r#""host":"iqn.b""#), "{printed}");
    let printed = f.lus("host tls set nqn.t nqn.a nqn.b").stdout;
    assert!(printed.starts_with("# nqn.a\nkey: ") && printed.contains("\n# nqn.b\nkey: "), "{printed}");
    assert_eq!(f.lus("host tls ls").data().matches("nqn.t").count(), 2);

    for (number, input) in ["-i /dev/stdin", "--in-file=-"].into_iter().enumerate() {
        let set = format!(
            "echo shared-secret-{number} | \"$0\" --lus-pool $1 host auth set iqn.t iqn.a iqn.b {input}"
        );
        support::run(Command::new("sh").args(["-c", &set, env!("CARGO_BIN_EXE_lus"), &f.map_pool])).message();
    }
}

#[test]
fn simultaneous_relative_resizes_add_up() {
    let f = Fixture::new();
    for disk in [format!("rbd/{}", unique("grow")), "null:x".to_owned()] {
        run(&f, &format!("lu create {disk} 4M"));
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| run(&f, &format!("lu resize {disk} +1M")));
            }
        });
        assert_eq!(f.lus(&format!("lu info {disk} -f json")).json()["size_bytes"], 7 << 20);
        run(&f, &format!("lu rm {disk} --yes-i-really-mean-it"));
    }
}
