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
