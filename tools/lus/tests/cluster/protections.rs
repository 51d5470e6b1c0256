//! No command ends a protection without saying so, and authentication fails closed.

use std::fs;

use lus_map::backup::Backup;
use lus_map::secrets::SECRETS_NAMESPACE;
use lus_map::{Chap, DhchapKey};
use lus_map_store::SecretStore;

use crate::support::{Fixture, IMAGES, rbd, unique};

const YES: &str = "--yes-i-really-mean-it";
const TARGET: &str = "iqn.2026-11.io.lus:store";
const WEB: &str = "iqn.2026-11.io.lus:web";
const PLAIN: &str = "iqn.2026-11.io.lus:plain";
const SUBSYSTEM: &str = "nqn.2026-11.io.lus:store";

/// Runs the commands, which are separated by semicolons. Returns the messages of the last one.
pub(crate) fn run(f: &Fixture, commands: &str) -> String {
    commands.split(';').fold(String::new(), |_, command| {
        let output = f.lus(command);
        output.data();
        output.stderr
    })
}

/// The credentials that a daemon would require.
fn required(f: &Fixture, target: &str, host: Option<&str>) -> Option<Chap> {
    let pool = f.runtime.block_on(f.cluster().pool(&f.map_pool, Some(SECRETS_NAMESPACE))).unwrap();
    let secrets = f.runtime.block_on(SecretStore::open(&pool).read()).unwrap()?;
    secrets.at_login(Some(&target.parse().unwrap()), host.map(|it| it.parse().unwrap()).as_ref()).cloned()
}

#[test]
fn restore_without_the_secrets_file_locks_hosts_out_until_the_file_is_back() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let [whole, alone, old] =
        ["whole", "alone", "old"].map(|name| dir.path().join(name).display().to_string());
    run(&f, &format!("target create {TARGET}; host add {TARGET} {WEB}; host add {TARGET} {PLAIN}"));
    run(&f, &format!("target create {SUBSYSTEM} --open; target auth set {SUBSYSTEM}"));
    run(&f, &format!("host auth set {TARGET} {WEB}; map backup {whole}"));
    let credentials = || [required(&f, TARGET, Some(WEB)), required(&f, SUBSYSTEM, None)].map(Option::unwrap);
    let (original, text) = (credentials(), fs::read_to_string(&whole).unwrap());
    assert!(Backup::from_bytes(text.replace(&format!("{TARGET} {WEB}"), TARGET).as_bytes()).is_err());
    fs::write(&alone, &text).unwrap();
    fs::write(&old, Backup::new(Backup::from_bytes(text.as_bytes()).unwrap().map().clone(), 2).to_text())
        .unwrap();

    for file in [&alone, &old] {
        assert!(!run(&f, &format!("map restore {file} {YES}")).contains("secrets"), "none is missing");
        run(&f, &format!("target rm {TARGET} {YES}; target rm {SUBSYSTEM} {YES}"));
        assert!(f.lus(&format!("map restore {file}")).failure(2).contains(WEB));
        // The cluster has as many secrets as the backup, but other ones.
        run(&f, &format!("target create {TARGET}2; target auth set {TARGET}2; discovery auth set {YES}"));
        assert!(f.lus(&format!("map restore {file}")).failure(1).contains(WEB));
        assert!(run(&f, &format!("map restore {file} {YES}")).contains(WEB));
        assert!(credentials().iter().all(Chap::is_lock));
        assert_eq!(required(&f, TARGET, Some(PLAIN)).is_some(), *file == old);
        assert!(f.lus(&format!("host auth ls {TARGET}")).data().contains("locked"));
        let said = run(&f, &format!("map restore {whole} {YES}"));
        assert_eq!(said.contains(&format!("by an earlier restore: host '{PLAIN}'")), *file == old, "{said}");
        assert_eq!(credentials(), original);
    }
}

#[test]
fn key_change_keeps_the_targets_key() {
    let (f, file) = (Fixture::new(), tempfile::NamedTempFile::new().unwrap());
    let (set, key) = (format!("target auth set {SUBSYSTEM}"), DhchapKey::encode(&[7; 32]));
    assert!(run(&f, &format!("target create {SUBSYSTEM}; {set} --mutual")).contains("printed only once"));
    let own = required(&f, SUBSYSTEM, None).unwrap().target.unwrap();
    fs::write(&file, [key.expose(), b" \t\r\n \n"].concat()).unwrap();
    assert!(!run(&f, &format!("{set} -i {}", file.path().display())).contains("printed only once"));
    let changed = required(&f, SUBSYSTEM, None).unwrap();
    assert_eq!((changed.initiator.secret(), changed.target), (&key, Some(own)));
    let host = format!("{SUBSYSTEM} {SUBSYSTEM}-host");
    assert!(run(&f, &format!("host add {host}; host auth set {host}")).contains("ends mutual"));
    assert!(run(&f, &format!("{set} --no-mutual")).contains("ends mutual"));
    assert_eq!(required(&f, SUBSYSTEM, None).unwrap().target, None);
}

#[test]
fn commands_name_the_protections_that_they_end() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let (file, disk) = (dir.path().join("map").display().to_string(), format!("{IMAGES}/{}", unique("disk")));
    let (host, lun) = (format!("{TARGET} {WEB}"), format!("{TARGET} {disk}"));
    run(&f, &format!("target create {TARGET} --open; lu create {disk} 4M; lun map {lun}; map backup {file}"));
    run(&f, &format!("target rm {TARGET} {YES}; target create {TARGET}; host add {host}"));
    run(&f, &format!("lun map {lun} --host {WEB} --read-only; host portals {host} 127.0.0.1"));
    run(&f, &format!("lu schedule add {disk} --every 1h --keep 2; target allow {TARGET} 127.0.0.0/8"));
    assert!(!run(&f, &format!("target allow {TARGET} 127.0.0.1")).contains("this ends"), "it is stricter");
    let refusal = f.lus(&format!("map restore {file}")).failure(1).to_owned();
    for said in [refusal, run(&f, &format!("map restore {file} {YES}"))] {
        for lost in ["listed hosts", "address rule", "portal restriction", "read-only mapping", "schedule"] {
            assert!(said.contains(lost), "{lost}: {said}");
        }
    }
    let said = run(
        &f,
        &format!(
            "host add {host}; host auth set {host}; host allow {host} ::1; host rm {host} --keep-access {YES}"
        ),
    );
    assert!(said.contains("address rule") && said.contains("authentication"), "{said}");
    run(&f, &format!("lu group add db {disk}; lu schedule add --group db --every 1h --keep 2"));
    assert!(run(&f, &format!("lu group rm db {disk}")).contains(&format!("of disk group db for {disk}")));

    rbd(&format!("create {disk}-other --size 4M"));
    let refusal = f.lus(&format!("lu reacquire {disk} --image {disk}-other")).failure(1).to_owned();
    assert!(refusal.contains("another disk") && refusal.contains("is served from"), "{refusal}");
    rbd(&format!("rm {disk}-other --no-progress"));
    run(&f, &format!("lu rm {disk} {YES}"));
}

#[test]
fn arguments_that_cannot_be_a_stream_or_a_file_are_refused() {
    let f = Fixture::new();
    for command in ["map backup -", "map backup - --keep 2", "map restore -", "report -"] {
        assert!(f.lus(command).failure(22).contains("name a file"), "{command}");
    }
    assert!(f.lus("import ceph-nvmeof /tmp/state").failure(22).contains("not from a file"));
}

#[test]
fn restart_after_a_restore_is_not_counted_as_a_failure() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let file = dir.path().join("map").display().to_string();
    let failures_after_start = |nonce: u32| {
        let (id, _) = f.register("a", &format!("127.0.0.1:0/{nonce}"), &[]);
        f.runtime.block_on(f.store().load()).unwrap().daemon(&id).unwrap().downs.len()
    };
    failures_after_start(1);
    run(&f, &format!("map backup {file}"));
    f.lus(&format!("map restore {file}")).unconfirmed();
    assert_eq!([2, 3].map(failures_after_start), [0, 1]);
}
