//! Commands that take several hosts or disks.

use crate::protections::run;
use crate::support::Fixture;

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
