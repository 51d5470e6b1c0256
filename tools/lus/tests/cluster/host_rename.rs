//! `lus host rename`. The model test of administration logs in under both names.

use crate::protections::run;
use crate::support::Fixture;

const EEXIST: i32 = 17;

#[test]
fn new_name_gets_everything_that_the_old_name_had() {
    for (kind, tls) in [("iqn", ""), ("nqn", "; host tls set T H; host tls set T H")] {
        let f = Fixture::new();
        let [target, old, new] = ["t", "old", "new"].map(|name| format!("{kind}.{name}"));
        let setup = format!(
            "target create T; host add T H; lu create null:a 1M; lu create null:b 1M; host group add T g H; \
             lun map T null:a --group g; lun map T null:b --host H --lun 7 --read-only; host allow T H 127.0.0.1; \
             host portals T H 127.0.0.0/8; host limit T H --iops 100; host auth set T H --mutual{tls}"
        );
        run(&f, &setup.replace(" T", &format!(" {target}")).replace(" H", &format!(" {old}")));
        let key_ids = || {
            let of = |noun: &str, field: &str| {
                let listed = f.lus(&format!("host {noun} ls {target} -f json")).json();
                Vec::from_iter(listed.as_array().unwrap().iter().map(|it| it[field].clone()))
            };
            (of("auth", "key_id"), of("auth", "mutual_name"), of("tls", "key_ids"))
        };
        let (spec, keys) = (f.lus("export").data().to_owned(), key_ids());
        let options = if kind == "iqn" { format!("--chap-name {new}") } else { String::new() };

        let said = run(&f, &format!("host rename {target} {old} {new} {options}"));
        assert!(!said.contains("removed"), "{said}");
        for (noun, field) in [("auth", "host"), ("group", "hosts")] {
            let listed = f.lus(&format!("host {noun} ls -f json")).json();
            assert!(listed[0]["target"] == target && listed[0][field].to_string().contains(&new), "{listed}");
            assert!(f.lus(&format!("host {noun} ls")).data().contains(&target));
        }
        assert_eq!(f.lus("export").data(), spec.replace(&old, &new));
        assert_eq!(key_ids(), keys);
        assert_eq!(f.lus(&format!("host auth ls {target} -f json")).json()[0]["host"], new);
        f.lus(&format!("host rename {target} {old} {new}")).failure(2);
    }
}

#[test]
fn rename_takes_no_other_host_or_secret_and_can_be_repeated_after_an_interruption() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let file = dir.path().join("secret").display().to_string();
    std::fs::write(&file, "the-same-secret").unwrap();
    run(
        &f,
        &format!(
            "target create iqn.t --open; host add iqn.t iqn.2026-11.x.y:a iqn.b; host auth set iqn.t iqn.2026-11.x.y:a -i {file}"
        ),
    );
    f.lus("host rename iqn.t iqn.2026-11.x.y:a iqn.b").failure(EEXIST);
    f.lus("host rename iqn.t iqn.2026-11.x.y:a nqn.c").failure(22);
    run(&f, "host auth set iqn.t iqn.2026-11.x.y:c");
    assert!(
        f.lus("host rename iqn.t iqn.2026-11.x.y:a iqn.2026-11.x.y:c")
            .failure(EEXIST)
            .contains("lus host auth rm iqn.t iqn.2026-11.x.y:c")
    );

    // The two states in which an interrupted command leaves the secret with both names.
    for (copy, said) in [("iqn.2026-11.x.y:c", "is now called"), ("iqn.2026-11.x.y:a", "is already called")] {
        run(&f, &format!("host auth set iqn.t {copy} -i {file} --yes-i-really-mean-it"));
        assert!(run(&f, "host rename iqn.t iqn.2026-11.x.y:a iqn.2026-11.x.y:c").contains(said));
        let listed = f.lus("host auth ls iqn.t -f json").json();
        assert_eq!(
            Vec::from_iter(listed.as_array().unwrap().iter().map(|it| &it["host"])),
            ["iqn.2026-11.x.y:c"]
        );
    }
}

#[test]
fn new_name_does_not_get_a_disk_under_a_lun_at_which_it_may_have_another() {
    let f = Fixture::new();
    run(&f, "target create iqn.t; host add iqn.t iqn.a iqn.b; lu create null:a 1M; lu create null:b 1M");
    // This daemon never reports its logins, so any host may have kept its device.
    f.register("a", "127.0.0.1:0/1", &[]);
    run(&f, "lun map iqn.t null:a --host iqn.a; lun map iqn.t null:b --host iqn.b");
    f.lus("host rm iqn.t iqn.b --yes-i-really-mean-it").unconfirmed();
    assert!(f.lus("host rename iqn.t iqn.a iqn.b").failure(16).contains("null:b"));
    f.lus("host rename iqn.t iqn.a iqn.b --yes-i-really-mean-it").unconfirmed();
    assert!(f.lus("lun ls iqn.t --host iqn.b").data().contains("null:a"));
}
