//! Tests of a restore after the loss of the secrets.

use super::*;

#[test]
fn restore_asks_about_a_changed_secret_if_only_the_secrets_are_lost() {
    for (change, asks) in [
        (format!("host auth set {TARGET} {HOST} {SURE}"), true),
        (format!("host auth set {TARGET} {HOST}-open"), true),
        (format!("host add {TARGET} {HOST}-later"), false),
    ] {
        let mut site = Site::new();
        site.mapped("shared", TARGET, "");
        site.run(&format!("host add {TARGET} {HOST} {HOST}-open"));
        site.run(&format!("host auth set {TARGET} {HOST}"));
        site.back_up("nightly");
        site.run(&change);
        site.lose_secrets();
        let restore = format!("map restore {} --confirm replace-map", site.path("nightly"));
        if asks {
            assert!(site.f.lus(&restore).failure(1).contains(REVOKED), "{change}");
        }
        assert_eq!(site.run(&format!("{restore},wider-access")).contains(REVOKED), asks, "{change}");
    }
}

#[test]
fn secrets_that_have_replaced_lost_ones_do_not_hide_a_change() {
    for is_map_rebuilt in [false, true] {
        let site = Site::new();
        site.run("discovery auth set");
        site.back_up("nightly");
        site.run(&format!("discovery auth set {SURE}"));
        site.lose_secrets();
        if is_map_rebuilt {
            site.lose_map();
            site.run(&format!("target create {TARGET}"));
        } else {
            site.run("init --reset-secrets");
        }
        // The new secrets pass the version of the old ones.
        site.run(&format!("host add {TARGET} {HOST}"));
        (0..3).for_each(|_| drop(site.run(&format!("host auth set {TARGET} {HOST} {SURE}"))));
        site.restore_asks_about_a_revocation("nightly");
    }
}

#[test]
fn lost_secrets_do_not_count_as_empty_although_no_daemon_has_run_on_the_map() {
    for history in ["created", "restored", "rebuilt"] {
        let site = Site::new();
        site.run(&format!("host add {TARGET} {HOST}"));
        site.back_up("without");
        site.run(&format!("host auth set {TARGET} {HOST}"));
        site.back_up("with");
        if history != "created" {
            site.lose_map();
            let rebuild = || site.run(&format!("target create {TARGET} --open"));
            drop(if history == "restored" { site.restore("with") } else { rebuild() });
        }
        site.lose_secrets();
        for line in ["discovery auth set".to_owned(), format!("host auth ls {TARGET}")] {
            assert!(site.f.lus(&line).failure(5).contains("keys are gone"), "{history}: {line}");
        }
        assert!(history == "rebuilt" || site.f.lus(&format!("host ls {TARGET}")).data().contains("unknown"));
        let refused = site.f.lus(&format!("map restore {} --confirm replace-map", site.path("without")));
        assert!(refused.failure(1).contains("this backup has none"), "{refused:?}");
        site.restore("without");
        site.run("discovery auth set");
    }
}

#[test]
fn old_backup_without_its_secrets_file_locks_the_hosts_whose_secrets_are_lost() {
    let site = Site::new();
    site.run(&format!("host add {TARGET} {HOST}"));
    site.run(&format!("host auth set {TARGET} {HOST}"));
    // Such a backup counts its secrets, but does not name their hosts.
    let map = site.f.runtime.block_on(site.f.store().load()).unwrap();
    std::fs::write(site.path("old"), Backup::new((*map).clone(), 1).to_text()).unwrap();
    site.lose_secrets();
    let said = site.restore("old");
    assert!(site.f.lus(&format!("host ls {TARGET}")).data().contains("locked"), "{said}");
}

#[test]
fn newer_host_is_locked_if_a_restore_of_lost_secrets_cannot_replace_the_map() {
    let site = Site::new();
    site.run("discovery auth set");
    site.back_up("nightly");
    site.run(&format!("host add {TARGET} {HOST}"));
    site.run(&format!("host auth set {TARGET} {HOST}"));
    site.lose_secrets();
    // This user can write the secrets and the images' pool, but can only read the map.
    let (user, pool) = (format!("client.{}", unique("user")), &site.f.map_pool);
    let osd =
        format!("allow r, allow rwx pool={IMAGES}, allow rwx pool={pool} namespace={SECRETS_NAMESPACE}");
    let caps = json!(["mon", "allow r", "osd", osd]);
    std::fs::write(
        site.path("keyring"),
        site.f.mon(json!({"prefix": "auth get-or-create", "entity": user, "caps": caps})),
    )
    .unwrap();
    let failed = site.f.lus(&format!(
        "--name {user} --keyring {} map restore {} {SURE}",
        site.path("keyring"),
        site.path("nightly")
    ));
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
    assert!(failed.code != 0 && failed.stderr.contains("lus_map"), "{failed:?}");
    assert!(site.f.lus(&format!("host ls {TARGET}")).data().contains("locked"));
    site.restore("nightly");
    assert!(site.f.lus("discovery auth ls").data().contains("discovery"));
}

#[test]
fn restore_of_lost_secrets_leaves_only_a_restriction_for_a_host_that_it_drops() {
    let site = Site::new();
    site.run("discovery auth set");
    site.back_up("nightly");
    site.run(&format!("host add {TARGET} {HOST}"));
    site.lose_secrets();
    site.restore("nightly");
    let secrets = site.f.lus(&format!("host auth ls {TARGET}"));
    assert!(!secrets.data().contains(HOST), "{secrets:?}");
    // The host may have had a secret, and the restore remembers that.
    let restrictions = site.f.lus("restriction ls");
    assert!(restrictions.data().contains(HOST), "{restrictions:?}");
}

#[test]
fn restore_of_lost_secrets_keeps_the_locks_of_its_backup() {
    let site = Site::new();
    site.run(&format!("host add {TARGET} {HOST}"));
    site.run(&format!("host auth set {TARGET} {HOST}"));
    site.lose_secrets();
    site.run("init --reset-secrets");
    site.back_up("locked");
    site.run(&format!("host rm {TARGET} {HOST} {SURE}"));
    site.run(&format!("host add {TARGET} {HOST}"));
    site.lose_secrets();
    site.restore("locked");
    assert!(site.f.lus(&format!("host ls {TARGET}")).data().contains("locked"));
}

#[test]
fn map_stays_if_its_lost_secrets_cannot_be_restored() {
    let site = Site::new();
    site.run("discovery auth set");
    site.back_up("nightly");
    site.run(&format!("host add {TARGET} {HOST}"));
    site.lose_secrets();
    let (user, pool) = (format!("client.{}", unique("user")), &site.f.map_pool);
    let osd = format!("allow r, allow rwx pool={IMAGES}, allow rwx pool={pool} namespace=\"\"");
    let request =
        json!({"prefix": "auth get-or-create", "entity": user, "caps": ["mon", "allow r", "osd", osd]});
    std::fs::write(site.path("keyring"), site.f.mon(request)).unwrap();
    let options = format!("--name {user} --keyring {}", site.path("keyring"));
    let failed = site.f.lus(&format!("{options} map restore {} {SURE}", site.path("nightly")));
    site.f.mon(json!({"prefix": "auth del", "entity": user}));
    assert!(failed.code != 0 && failed.stderr.contains("may not use the CHAP secrets"), "{failed:?}");
    assert!(site.f.lus(&format!("host ls {TARGET}")).data().contains(HOST));
}

#[test]
fn backup_of_another_cluster_asks_before_it_replaces_lost_secrets() {
    let site = Site::new();
    site.run("discovery auth set");
    site.lose_secrets();
    let map = LusMap::create(&change::create(Uuid::from_u128(7), &site.f.store().origin())).unwrap();
    std::fs::write(site.path("foreign"), Backup::new(map, 1).to_text()).unwrap();
    let refused =
        site.f.lus(&format!("map restore {} --confirm replace-map,disruption", site.path("foreign")));
    assert!(refused.failure(1).contains("may lack those that were set here"), "{refused:?}");
}
