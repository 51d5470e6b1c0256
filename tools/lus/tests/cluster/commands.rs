//! Tests of `lus` commands against a real cluster, without any daemon.

use std::process::Command;
use std::time::{Duration, Instant};

use lus_map::{Fenced, Holder, InstanceKey, Iqn, LuId, LusMap, Origin, change};
use lus_map_store::{MapWatch, WatchOptions};
use lusd_ceph::{CreateOptions, Features};
use serde_json::json;

use crate::support::{Fixture, IMAGES, LockHolder, lock_image, rbd, run, unique};

const TARGET: &str = "iqn.2026-11.io.lus:test";
const HOST: &str = "iqn.1994-05.com.redhat:web1";
const OTHER: &str = "iqn.1994-05.com.redhat:web2";
const NO_DAEMON: &str = "no daemon is up: the first one that starts will own it";

#[test]
fn missing_pool_error_suggests_lus_init() {
    let f = Fixture::without_pool();
    let pool = &f.map_pool;
    for line in ["status", "dump", "target ls", "target create iqn.2026-11.io.lus:x", "lu create ram:x 1G"] {
        assert_eq!(
            f.lus(line).failure(2),
            format!(
                "Error ENOENT: the pool of the LUS map, '{pool}', does not exist; create it with: lus --lus-pool {pool} init\n\
                 if it was lost, then restore a backup with: lus map restore FILE"
            )
        );
    }
}

#[test]
fn without_a_map_listings_are_empty_and_lookups_fail() {
    let f = Fixture::new();
    assert!(f.lus("-s").data().contains("map:    none yet"));
    let status = f.lus("status -f json").json();
    assert_eq!(status["health"], json!({"status": "HEALTH_OK", "checks": {}}));
    assert_eq!(status["lusmap"]["epoch"], json!(null));
    for line in ["target ls", "lu ls", "daemon ls"] {
        assert_eq!(f.lus(line).data().lines().count(), 1, "{line}");
        assert_eq!(f.lus(&format!("{line} -f json")).data(), "[]\n", "{line}");
    }
    assert!(f.lus("dump").failure(2).starts_with("Error ENOENT: there is no LUS map yet"));
    assert!(f.lus("dump 1").failure(2).starts_with("Error ENOENT: there is no LUS map"));
    for line in ["target info", "target rm", "host ls", "lun ls"] {
        assert_eq!(
            f.lus(&format!("{line} {TARGET}")).failure(2),
            format!("Error ENOENT: no such target {TARGET}")
        );
    }
    for line in ["lu info rbd/x", "lu resize rbd/x 1G", "lu rm rbd/x"] {
        assert_eq!(f.lus(line).failure(2), "Error ENOENT: no such logical unit rbd/x");
    }
}

#[test]
fn targets_and_hosts_are_created_listed_and_removed() {
    let f = Fixture::new();
    assert_eq!(f.lus(&format!("target create {TARGET}")).message(), format!("target '{TARGET}' created"));
    assert_eq!(
        f.lus(&format!("target create {TARGET}")).message(),
        format!("target '{TARGET}' already exists")
    );
    assert!(f.lus(&format!("target create {TARGET} --open")).failure(17).starts_with("Error EEXIST: "));
    let upper = TARGET.to_uppercase();
    assert_eq!(
        f.lus(&format!("target create {upper}")).message(),
        format!("target '{TARGET}' already exists")
    );
    f.lus("target create iqn.2026-11.io.lus:open --open").message();
    assert_eq!(
        f.lus("target ls").data(),
        "TARGET                   ACCESS  HOSTS  LUNS\n\
         iqn.2026-11.io.lus:open  open        0     0\n\
         iqn.2026-11.io.lus:test  hosts       0     0\n"
    );

    let added = f.lus(&format!("host add {TARGET} {HOST}"));
    assert_eq!(added.message(), format!("host '{HOST}' added to target '{TARGET}'"));
    let again = f.lus(&format!("host add {TARGET} {HOST}"));
    assert_eq!(again.message(), format!("host '{HOST}' already exists in target '{TARGET}'"));
    assert!(f.lus(&format!("host add iqn.2026-11.io.lus:none {HOST}")).failure(2).contains("no such target"));
    let hosts = f.lus(&format!("host ls {TARGET} -f json")).json();
    assert_eq!((hosts[0]["host"].as_str(), hosts[0]["luns"].as_u64()), (Some(HOST), Some(0)));
    assert!(f.lus(&format!("host ls {TARGET}")).data().contains(HOST));
    let info = f.lus(&format!("target info {TARGET} -f json")).json();
    assert_eq!((&info["hosts"], &info["luns"], &info["open"]), (&json!([HOST]), &json!([]), &json!(false)));
    assert!(f.lus(&format!("target info {TARGET}")).data().contains(&format!("    host:     {HOST}\n")));

    let busy = f.lus(&format!("target rm {TARGET}"));
    assert!(busy.failure(16).ends_with("pass --yes-i-really-mean-it to remove them as well"), "{busy:?}");
    let removed = f.lus(&format!("host rm {TARGET} {HOST}"));
    assert_eq!(removed.message(), format!("host '{HOST}' removed from target '{TARGET}'"));
    assert!(f.lus(&format!("host rm {TARGET} {HOST}")).failure(2).contains("no such host"));
    assert_eq!(f.lus(&format!("target rm {TARGET}")).message(), format!("target '{TARGET}' removed"));
    assert!(f.lus(&format!("target rm {TARGET}")).failure(2).contains("no such target"));
}

#[test]
fn target_with_thousands_of_hosts_can_be_removed() {
    let f = Fixture::new();
    f.lus(&format!("target create {TARGET}")).message();
    let (store, target) = (f.store(), TARGET.parse().unwrap());
    for step in [0..2100, 2100..4200] {
        let hosts = step.map(|n| format!("iqn.1994-05.com.redhat:h{n}").parse().unwrap());
        let hosts: Vec<Iqn> = hosts.collect();
        let add = |map: &LusMap, origin: &Origin| {
            let each = hosts
                .iter()
                .map(|host| |map: &LusMap, origin: &Origin| change::host::add(map, origin, &target, host));
            change::together(map, origin, "many hosts", "added", each)
        };
        f.runtime.block_on(store.update(add)).unwrap();
    }
    f.lus(&format!("target rm {TARGET}")).failure(16);
    assert!(f.lus(&format!("target rm {TARGET} --yes-i-really-mean-it")).message().ends_with("removed"));
}

#[test]
fn luns_are_mapped_listed_and_unmapped() {
    let f = Fixture::new();
    f.lus(&format!("target create {TARGET}")).message();
    f.lus(&format!("host add {TARGET} {HOST}")).message();
    for name in ["ram:a", "null:b", "ram:c"] {
        let output = f.lus(&format!("lu create {name} 64M"));
        assert_eq!(output.message(), format!("logical unit '{name}' created\n{NO_DAEMON}"));
    }
    let map = |rest: &str| f.lus(&format!("lun map {TARGET} {rest}"));
    let unmap = |rest: &str| f.lus(&format!("lun unmap {TARGET} {rest}"));
    let mapped = format!("logical unit 'ram:a' mapped as LUN 0 of target '{TARGET}'");
    assert_eq!(map("ram:a").message(), mapped);
    assert_eq!(map("ram:a").message(), "logical unit 'ram:a' already mapped as LUN 0");
    assert!(map("ram:a --lun 5").failure(17).contains("LUN 0"));
    map("null:b --lun 7").message();
    assert!(map("ram:c --lun 7").failure(17).contains("is taken by logical unit null:b"));
    assert!(map(&format!("ram:c --host {OTHER}")).failure(2).contains("no such host"));
    map(&format!("ram:c --host {HOST}")).message();
    assert!(map("ram:nosuch").failure(2).contains("no such logical unit ram:nosuch"));
    assert_eq!(
        f.lus(&format!("lun ls {TARGET} -f json")).data(),
        format!(
            "[{{\"lun\":0,\"lu\":\"ram:a\",\"host\":null,\"read_only\":false}},{{\"lun\":1,\"lu\":\"ram:c\",\"host\":\"{HOST}\",\"read_only\":false}},\
             {{\"lun\":7,\"lu\":\"null:b\",\"host\":null,\"read_only\":false}}]\n"
        )
    );
    assert_eq!(
        f.lus(&format!("lun ls {TARGET}")).data(),
        format!("LUN  LU      HOST\n  0  ram:a   *\n  1  ram:c   {HOST}\n  7  null:b  *\n")
    );
    assert!(f.lus(&format!("target info {TARGET}")).data().contains("  7  null:b  *\n"));
    let info = f.lus("lu info ram:a").data().to_owned();
    assert!(info.contains(&format!("mapped:      LUN 0 of target {TARGET}, every host\n")), "{info}");

    let busy = f.lus("lu rm ram:a");
    assert!(
        busy.failure(16).contains(&format!("mapped as 1 LUN, first as LUN 0 of target {TARGET}")),
        "{busy:?}"
    );
    assert!(f.lus("lu rm null:b").failure(16).starts_with("Error EBUSY: "));
    assert!(f.lus(&format!("host rm {TARGET} {HOST}")).failure(16).starts_with("Error EBUSY: "));
    assert_eq!(
        unmap("ram:a").message(),
        format!("logical unit 'ram:a' unmapped from LUN 0 of target '{TARGET}'")
    );
    assert_eq!(unmap("ram:a").code, 2);
    assert!(f.lus("lu rm ram:a").failure(1).contains("*PERMANENTLY DESTROY*"));
    assert_eq!(f.lus("lu rm ram:a --yes-i-really-mean-it").message(), "logical unit 'ram:a' removed");
    unmap("null:b --lun 7").message();
    assert_eq!(f.lus("lu rm null:b").message(), "logical unit 'null:b' removed");
    f.lus(&format!("target rm {TARGET} --yes-i-really-mean-it")).message();
    assert_eq!(f.lus("status -f json").json()["lusmap"]["num_luns"], 0);
    assert_eq!(f.lus("lu ls -f json").json().as_array().unwrap().len(), 1);
}

#[test]
fn dump_shows_current_and_past_epochs() {
    let f = Fixture::new();
    f.lus(&format!("target create {TARGET}")).message();
    f.lus("lu create null:x 1G").message();
    let now = f.lus("dump");
    assert_eq!(now.stderr, "dumped lus map epoch 3\n");
    for part in
        ["epoch 3\n", "fsid ", "created ", "modified ", "flags ", &format!("target {TARGET} closed\n")]
    {
        assert!(now.data().contains(part), "{part}: {now:?}");
    }
    let past = f.lus("dump 2 -f json").json();
    assert_eq!((&past["epoch"], past["targets"][0]["iqn"].as_str()), (&json!(2), Some(TARGET)));
    assert_eq!(past["lus"], json!([]));
    assert_eq!(f.lus("dump 3").stdout, now.stdout);
    for epoch in ["0", "4", "99999"] {
        let output = f.lus(&format!("dump {epoch}"));
        assert_eq!(output.failure(2), format!("Error ENOENT: there is no map for epoch {epoch}"));
    }
    let pretty = f.lus("dump -f json-pretty");
    assert!(pretty.data().starts_with("{\n    \"epoch\": 3,\n    \"fsid\": "), "{pretty:?}");
}

#[test]
fn rbd_disk_is_created_resized_removed_with_or_without_its_image_and_re_added() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("image"));
    let output =
        f.lus(&format!("lu create {image} 64M --block-size 4096 --serial abc --vendor ACME --product Disk"));
    assert_eq!(output.message(), format!("logical unit '{image}' created\n{NO_DAEMON}"));
    assert!(rbd(&format!("info {image}")).contains("exclusive-lock"));
    let again = f.lus(&format!("lu create {image} 64M --block-size 4096"));
    assert_eq!(again.message(), format!("logical unit '{image}' already exists\n{NO_DAEMON}"));
    assert!(f.lus(&format!("lu create {image} 64M")).failure(17).contains("another block size"));
    assert!(
        f.lus(&format!("lu create {image} 65M --block-size 4096")).failure(17).contains("a size of 64 MiB")
    );

    let info = f.lus(&format!("lu info {image} -f json")).json();
    for (key, value) in [
        ("name", json!(image)),
        ("size_bytes", json!(64 << 20)),
        ("block_size", json!(4096)),
        ("serial", json!("abc")),
        ("vendor", json!("ACME")),
        ("product", json!("Disk")),
        ("state", json!("unplaced")),
        ("placement", json!(null)),
        ("record", json!(null)),
        ("lockers", json!([])),
    ] {
        assert_eq!(info[key], value, "{key}");
    }
    assert!(info["wwn"].as_str().is_some_and(|wwn| wwn.len() == 32 && wwn.starts_with("6024c550")), "{info}");
    assert_eq!(info["image"]["object_size"], json!(4 << 20));
    let list = f.lus("lu ls -f json").json();
    assert_eq!(
        (&list[0]["name"], &list[0]["size_bytes"], &list[0]["state"]),
        (&json!(image), &json!(64 << 20), &json!("unplaced"))
    );
    assert!(f.lus("lu ls").data().contains("64 MiB   4096  -      unplaced     0\n"));
    let status = f.lus("-s").data().to_owned();
    assert!(status.contains("HEALTH_ERR\n            1 logical unit has no owner that is up\n"), "{status}");

    let resized = f.lus(&format!("lu resize {image} 128M"));
    assert_eq!(resized.message(), format!("logical unit '{image}' resized from 64 MiB to 128 MiB"));
    let same = f.lus(&format!("lu resize {image} 128M"));
    assert_eq!(same.message(), format!("logical unit '{image}' already has a size of 128 MiB"));
    let shrunk = f.lus(&format!("lu resize {image} 32M"));
    assert!(shrunk.failure(1).contains("*PERMANENTLY DESTROY*"), "{shrunk:?}");
    assert!(
        f.lus(&format!("lu resize {image} 4608B"))
            .failure(22)
            .contains("not a multiple of the block size 4096")
    );
    f.lus(&format!("lu resize {image} 32M --yes-i-really-mean-it")).message();
    assert!(rbd(&format!("info {image}")).contains("size 32 MiB"));

    let refused = f.lus(&format!("lu rm {image}"));
    assert!(refused.failure(1).starts_with("Error EPERM: WARNING: "));
    assert!(refused.failure(1).ends_with(&format!("lus lu trash {image}")));
    assert_eq!(
        f.lus(&format!("lu rm {image} --keep-image")).message(),
        format!("logical unit '{image}' removed")
    );
    assert!(rbd(&format!("info {image}")).contains("size 32 MiB"));
    let exists = f.lus(&format!("lu create {image} 32M"));
    assert_eq!(
        exists.failure(17),
        format!("Error EEXIST: image {image} already exists; to offer it as it is: lus lu add {image}")
    );
    let added = f.lus(&format!("lu add {image}"));
    let start =
        format!("logical unit '{image}' added\n{NO_DAEMON}\nhosts see a new disk: before, it had the WWN ");
    assert!(added.message().starts_with(&start), "{added:?}");
    let again = f.lus(&format!("lu add {image}"));
    assert_eq!(again.message(), format!("logical unit '{image}' already exists\n{NO_DAEMON}"));
    let removed = f.lus(&format!("lu rm {image} --yes-i-really-mean-it"));
    assert_eq!(removed.message(), format!("logical unit '{image}' removed"));
    assert_eq!(run(Command::new("rbd").args(["info", &image])).code, 2);
    assert_eq!(f.lus("lu ls -f json").data(), "[]\n");
}

#[test]
fn ram_disks_are_created_resized_and_removed() {
    let f = Fixture::new();
    f.lus("lu create ram:x 64M").message();
    assert!(f.lus("lu create ram:x 64M").failure(17).contains("logical unit 'ram:x' already exists"));
    assert!(f.lus("lu create ram:x 65M").failure(17).contains("another size"));
    assert!(f.lus("lu add ram:y").failure(22).contains("lus lu create ram:y SIZE"));
    assert!(f.lus("lu create ram:y 513B").failure(22).contains("not a multiple of the block size 512"));
    f.lus("lu resize ram:x 128M").message();
    assert!(f.lus("lu resize ram:x 64M").failure(1).contains("it has 128 MiB"));
    let info = f.lus("lu info ram:x -f json").json();
    assert_eq!((&info["size_bytes"], &info["image"]), (&json!(128 << 20), &json!(null)));
    f.lus("lu rm ram:x --yes-i-really-mean-it").message();
}

#[test]
fn lu_create_refuses_a_duplicate_wwn_or_serial_and_an_invalid_wwn_or_vendor() {
    let f = Fixture::new();
    f.lus("lu create null:a 1G --wwn 600144F0A1B2C3D4E5F60718293A4B5C --serial 1").message();
    let info = f.lus("lu info null:a -f json").json();
    assert_eq!(info["wwn"], "600144f0a1b2c3d4e5f60718293a4b5c");
    assert!(
        f.lus("lu create null:b 1G --wwn 600144f0a1b2c3d4e5f60718293a4b5c").failure(17).contains("null:a")
    );
    assert!(f.lus("lu create null:b 1G --serial 1").failure(17).contains("null:a"));
    assert!(f.lus("lu create null:b 1G --vendor TOOLONGVENDOR").failure(22).contains("vendor"));
    assert!(
        f.lus("lu create null:b 1G --wwn 12").failure(22).starts_with("Invalid command: invalid WWN '12'")
    );
}

#[test]
fn lu_add_refuses_an_image_that_is_missing_lacks_exclusive_lock_or_has_an_unaligned_size() {
    let f = Fixture::new();
    let pool = f.images();
    let name = unique("plain");
    let options = CreateOptions { features: Some(Features::LAYERING), ..CreateOptions::default() };
    f.runtime.block_on(pool.create_image(&name, 64 << 20, options)).unwrap();
    let image = format!("{IMAGES}/{name}");
    assert_eq!(
        f.lus(&format!("lu add {image}")).failure(22),
        format!(
            "Error EINVAL: image {image} lacks the feature exclusive-lock; enable it with: \
             rbd feature enable {image} exclusive-lock"
        )
    );
    rbd(&format!("feature enable {image} exclusive-lock"));
    assert!(f.lus(&format!("lu add {image} --block-size 4096")).message().contains("added"));
    f.lus(&format!("lu rm {image} --keep-image")).message();
    rbd(&format!("resize --size 33554944B --allow-shrink {image}"));
    assert!(f.lus(&format!("lu add {image} --block-size 4096")).failure(22).contains("not a multiple"));
    rbd(&format!("rm {image} --no-progress"));

    assert!(f.lus(&format!("lu add {image}")).failure(2).ends_with(&format!("lus lu create {image} SIZE")));
    let unknown = "Error ENOENT: unrecognized pool 'nosuchpool'; create it with: ceph osd pool create nosuchpool && rbd pool init nosuchpool";
    assert_eq!(f.lus("lu add nosuchpool/x").failure(2), unknown);
    assert_eq!(f.lus("lu create nosuchpool/x 1G").failure(2), unknown);
    let output = f.lus(&format!("lu create {IMAGES}/nosuchns/x 64M"));
    assert_eq!(
        output.failure(2),
        format!(
            "Error ENOENT: no namespace 'nosuchns' in pool '{IMAGES}'; create it with: rbd namespace create {IMAGES}/nosuchns"
        )
    );
}

#[test]
fn lu_can_be_created_and_removed_in_an_rbd_namespace() {
    let f = Fixture::new();
    let namespace = format!("{IMAGES}/{}", unique("ns"));
    rbd(&format!("namespace create {namespace}"));
    f.lus(&format!("lu create {namespace}/x 64M")).message();
    assert_eq!(f.lus("lu ls -f json").json()[0]["size_bytes"], 64 << 20);
    f.lus(&format!("lu rm {namespace}/x --yes-i-really-mean-it")).message();
    rbd(&format!("namespace remove {namespace}"));
}

#[test]
fn non_primary_mirror_image_cannot_be_added_until_it_is_promoted() {
    let f = Fixture::new();
    let pool = unique("mirror");
    f.mon(json!({"prefix": "osd pool create", "pool": pool, "pg_num": 1, "size": 1, "yes_i_really_mean_it": true}));
    rbd(&format!("pool init {pool}"));
    rbd(&format!("mirror pool enable {pool} image"));
    rbd(&format!("create --size 64M {pool}/x"));
    rbd(&format!("mirror image enable {pool}/x snapshot"));
    rbd(&format!("mirror image demote {pool}/x"));
    let output = f.lus(&format!("lu add {pool}/x"));
    assert!(output.failure(30).ends_with(&format!("lus map promote {pool}/x")), "{output:?}");
    rbd(&format!("mirror image promote {pool}/x"));
    f.lus(&format!("lu add {pool}/x")).message();
    assert_eq!(f.lus(&format!("lu info {pool}/x -f json")).json()["image"]["mirroring"], "primary");
    rbd(&format!("rm {pool}/x --no-progress"));
    let delete = json!({"prefix": "osd pool delete", "pool": pool, "pool2": pool, "yes_i_really_really_mean_it": true});
    let _ = f.runtime.block_on(f.cluster().mon_command(delete.to_string()));
    let info = f.lus(&format!("lu info {pool}/x -f json")).json();
    assert!(info["image"]["error"].is_string(), "{info}");
    assert!(f.lus("-s").data().contains("1 logical unit without a readable image"));
}

#[test]
fn lu_rm_is_refused_until_the_disks_snapshots_are_purged() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("snap"));
    f.lus(&format!("lu create {image} 64M")).message();
    rbd(&format!("snap create {image}@one --no-progress"));
    let output = f.lus(&format!("lu rm {image} --yes-i-really-mean-it"));
    assert!(output.failure(39).contains(&format!("lus lu snap purge {image}")), "{output:?}");
    let info = f.lus(&format!("lu info {image} -f json")).json();
    assert_ne!(info["state"], "released", "the removal did not start");
    f.lus(&format!("lu snap purge {image} --confirm data-loss")).message();
    f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).message();
    assert_eq!(run(Command::new("rbd").args(["info", &image])).code, 2);
}

#[test]
fn released_lu_keeps_its_id_wwn_and_serial_when_reacquired_from_a_copy_of_its_image() {
    let f = Fixture::new();
    // The image name contains "added", to check that the "created" message does not replace that word in the name.
    let (image, new, other) = (
        format!("{IMAGES}/{}", unique("added")),
        format!("{IMAGES}/{}", unique("copy")),
        format!("{IMAGES}/{}", unique("other")),
    );
    let created = f.lus(&format!("lu create {image} 64M"));
    assert_eq!(created.message(), format!("logical unit '{image}' created\n{NO_DAEMON}"));
    let info = |name: &str| f.lus(&format!("lu info {name} -f json")).json();
    let before = info(&image);

    assert_eq!(
        f.lus(&format!("lu release {image}")).message(),
        format!("logical unit '{image}' is released")
    );
    assert_eq!(info(&image)["state"], "released");
    assert!(f.lus("lu ls").data().contains("released"));
    assert!(f.lus(&format!("lu info {image}")).data().contains(&format!("lus lu reacquire {image}\n")));
    rbd(&format!("deep cp {image} {new} --no-progress"));
    rbd(&format!("rm {image} --no-progress"));
    rbd(&format!("create {other} --size 64M"));

    assert!(f.lus(&format!("lu reacquire {image}")).failure(2).contains("no such image"));
    let refused = f.lus(&format!("lu reacquire {image} --image {other}"));
    assert!(refused.failure(1).contains("looks like another disk"), "{refused:?}");
    assert_eq!(info(&image)["state"], "released", "nothing was changed");
    let back = f.lus(&format!("lu reacquire {image} --image {new}"));
    assert_eq!(back.message(), format!("logical unit '{new}' is handed back to the daemons"));
    let after = info(&new);
    for key in ["id", "wwn", "serial", "size_bytes"] {
        assert_eq!(after[key], before[key], "{key}");
    }
    assert_eq!(after["state"], "unplaced");
    assert_eq!(info(&image)["id"], before["id"], "the old name resolves until it is reused");

    let by_old_name = f.lus(&format!("lu rm {image} --yes-i-really-mean-it"));
    assert!(by_old_name.failure(2).contains(&format!("lus lu rm {new}")), "{by_old_name:?}");
    f.lus(&format!("lu rm {new} --yes-i-really-mean-it")).message();
    rbd(&format!("rm {other} --no-progress"));
    assert!(f.lus("lu release ram:x").failure(2).contains("no such logical unit"));
}

#[test]
fn ok_to_stop_is_refused_if_the_only_other_daemon_does_not_answer_or_has_just_started() {
    let f = Fixture::new();
    f.lus("lu create null:x 1G").message();
    f.register("a", "192.0.2.1:0/1", &[]);
    let (id, up_from) = f.register("b", "192.0.2.1:0/2", &[]);
    f.lus("set nofailover").message();
    let stop_reasons = || {
        let output = f.lus("daemon ok-to-stop a -f json");
        assert_eq!(output.code, 16, "{output:?}");
        serde_json::from_str::<serde_json::Value>(&output.stdout).unwrap()["reasons"].clone()
    };
    assert_eq!(stop_reasons(), json!(["no other daemon is up and in", "lus.b does not answer"]));
    let options = WatchOptions { name: Some(InstanceKey { id, up_from }), ..WatchOptions::default() };
    let _watch = f.runtime.block_on(MapWatch::start(f.store(), options)).unwrap();
    // `lus.b` now answers, but stopping `lus.a` is still refused because `lus.b` has been up for less than 30 s.
    assert_eq!(
        stop_reasons(),
        json!(["lus.b has been up for less than 30 s, and hosts may not have reconnected to it; wait"])
    );
}

#[test]
fn lu_rm_succeeds_if_an_interrupted_run_already_trashed_or_deleted_the_image() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("half"));
    f.lus(&format!("lu create {image} 64M")).message();
    // Simulate both states that an interrupted `lu rm` can leave: first an image in the trash, then a deleted image.
    f.lus(&format!("lu release {image}")).message();
    rbd(&format!("trash mv {image}"));
    f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).message();
    assert!(!rbd(&format!("trash ls --all {IMAGES}")).contains("half"));
    f.lus(&format!("lu create {image} 64M")).message();
    rbd(&format!("rm {image} --no-progress"));
    f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).message();
    assert_eq!(f.lus("lu ls -f json").data(), "[]\n");
}

#[test]
fn lu_create_is_refused_until_daemons_have_caps_for_the_pool() {
    let f = Fixture::new();
    let id = unique("caps");
    let entity = format!("client.lus.{id}");
    let osd = format!("allow rwx pool={}", f.map_pool);
    f.mon(
        json!({"prefix": "auth get-or-create", "entity": entity, "caps": ["mon", "profile rbd", "osd", osd]}),
    );
    f.register(&id, "192.0.2.1:0/1", &[]);
    let image = format!("{IMAGES}/{}", unique("caps"));
    let output = f.lus(&format!("lu create {image} 64M"));
    assert_eq!(
        output.failure(13),
        format!(
            "Error EACCES: the capabilities of {entity} do not reach pool '{IMAGES}'; allow it with:\n    \
             lus --lus-pool {} daemon auth {id} --pool {IMAGES}\n\
             running daemons pick up the new capabilities automatically within minutes",
            f.map_pool
        )
    );
    assert_eq!(run(Command::new("rbd").args(["info", &image])).code, 2, "no image was created");
    let output = f.lus(&format!("daemon auth {id} --pool {IMAGES} -o -"));
    assert!(output.data().starts_with(&format!("[{entity}]\n\tkey = ")), "{output:?}");
    assert_eq!(f.lus(&format!("lu create {image} 64M")).message(), format!("logical unit '{image}' created"));
    f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).unconfirmed();
    f.mon(json!({"prefix": "auth rm", "entity": entity}));
}

#[test]
fn init_creates_the_pool_and_the_map_idempotently() {
    let f = Fixture::without_pool();
    // Use a pool name with a leading dot, which the monitors silently refuse unless `lus init` confirms the request.
    let pool = format!(".{}", f.map_pool);
    let lus = |line: &str| {
        run(Command::new(env!("CARGO_BIN_EXE_lus")).args(["--lus-pool", &pool]).args(line.split_whitespace()))
    };
    let output = lus("init");
    assert!(output.message().starts_with(&format!("pool '{pool}' created\nLUS map created\n")), "{output:?}");
    assert_eq!(lus("target ls -f json").data(), "[]\n");
    lus(&format!("target create {TARGET}")).message();
    let again = lus("init");
    assert!(
        again.message().starts_with(&format!("pool '{pool}' already exists\nthe LUS map already exists")),
        "{again:?}"
    );
    assert_eq!(lus("target ls -f json").json().as_array().unwrap().len(), 1);
    let applications = f.mon(json!({"prefix": "osd pool application get", "pool": pool, "format": "json"}));
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&applications).unwrap(), json!({"lus": {}}));
    f.mon(json!({"prefix": "osd pool delete", "pool": pool, "pool2": pool, "yes_i_really_really_mean_it": true}));
}

#[test]
fn daemon_auth_does_not_widen_a_user_that_is_limited_to_a_namespace() {
    let (f, id) = (Fixture::new(), unique("auth"));
    let auth = |more: &str| f.lus(&format!("daemon auth {id} -f json -o - {more}")).json()["caps"].clone();
    let limited = auth(&format!("--pool {IMAGES}/tenant"));
    assert!(limited["osd"].as_str().unwrap().contains("namespace=tenant"), "{limited}");
    assert_eq!(auth(""), limited);
    f.mon(json!({"prefix": "auth rm", "entity": format!("client.lus.{id}")}));
}

#[test]
fn daemon_auth_grants_caps_for_a_clones_own_pool_its_data_pool_and_its_parents_pool() {
    let f = Fixture::new();
    let (id, name) = (unique("auth"), unique("clone"));
    let keyring = std::env::temp_dir().join(format!("lus-{id}")).join("keyring");
    let auth =
        |more: &str| f.lus(&format!("daemon auth {id} -f json -o {} {more}", keyring.display())).json();
    let caps = auth("")["caps"].clone();
    assert_eq!(caps["mon"], "profile rbd, allow r");
    assert!(caps["osd"].as_str().unwrap().contains(&format!("profile rbd pool={IMAGES}")), "{caps}");
    let text = std::fs::read_to_string(&keyring).unwrap();
    assert!(text.starts_with(&format!("[client.lus.{id}]\n\tkey = ")), "{text}");

    // Put a clone, its data and its parent into three different pools. The daemon needs caps for all three.
    let pools = ["clones", "data", "parents"].map(unique);
    let [clones, data, parents] = &pools;
    for pool in &pools {
        f.mon(json!({"prefix": "osd pool create", "pool": pool, "pg_num": 1, "size": 1, "yes_i_really_mean_it": true}));
        rbd(&format!("pool init {pool}"));
    }
    rbd(&format!("create --size 64M {parents}/{name}"));
    rbd(&format!("snap create {parents}/{name}@one --no-progress"));
    rbd(&format!(
        "clone --rbd-default-clone-format 2 --data-pool {data} {parents}/{name}@one {clones}/{name}"
    ));
    f.lus(&format!("lu add {clones}/{name}")).message();
    let wider = auth("")["caps"].clone();
    let osd = wider["osd"].as_str().unwrap();
    assert!(osd.starts_with(caps["osd"].as_str().unwrap()), "nothing is taken away: {wider}");
    for grant in
        [format!("rbd pool={clones}"), format!("rbd pool={data}"), format!("rbd-read-only pool={parents}")]
    {
        assert!(osd.contains(&format!("profile {grant}")), "{grant}: {wider}");
    }
    assert_eq!(auth("")["caps"], wider, "a repeat changes nothing");
    assert_eq!(std::fs::read_to_string(&keyring).unwrap(), text, "the key stays");
    // The Ceph user that `lus daemon auth` created can read and write the clone.
    let user = ["--id", &format!("lus.{id}"), "--keyring", keyring.to_str().unwrap()].map(str::to_owned);
    let bench =
        ["bench", "--io-type", "rw", "--io-total", "1M", &format!("{clones}/{name}")].map(str::to_owned);
    let output = run(Command::new("rbd").args(user).args(bench));
    assert_eq!(output.code, 0, "{output:?}");

    assert!(
        f.lus(&format!("daemon auth {id} --pool nosuch")).failure(2).contains("unrecognized pool 'nosuch'")
    );
    std::fs::remove_dir_all(keyring.parent().unwrap()).unwrap();
    f.mon(json!({"prefix": "auth rm", "entity": format!("client.lus.{id}")}));
    for pool in &pools {
        f.mon(json!({"prefix": "osd pool delete", "pool": pool, "pool2": pool, "yes_i_really_really_mean_it": true}));
    }
}

#[test]
fn lu_info_shows_state_and_lock_holder_as_they_change() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("held"));
    f.lus(&format!("lu create {image} 64M")).message();
    let info = || f.lus(&format!("lu info {image} -f json")).json();
    let id: LuId = info()["id"].as_str().unwrap().parse().unwrap();
    assert_eq!(info()["state"], "unplaced");

    let lock_holder = lock_image(&f, &image);
    let addr = lock_holder.addr.clone();
    let held = info();
    assert_eq!(
        (&held["lockers"][0]["addr"], &held["lockers"][0]["daemon"]),
        (&json!(addr.as_str()), &json!(null))
    );
    assert!(f.lus(&format!("lu info {image}")).data().contains("lock:        FOREIGN client client."));
    assert!(f.lus("-s").data().contains("1 logical unit is locked by a non-LUS client"));
    let busy = f.lus(&format!("lu rm {image} --yes-i-really-mean-it"));
    assert!(busy.failure(16).contains("is in use by FOREIGN client"), "{busy:?}");
    assert_eq!(f.lus("lu ls -f json").json().as_array().unwrap().len(), 1, "it is still in the map");
    f.lus(&format!("lu rm {image} --keep-image")).message();
    let added = f.lus(&format!("lu add {image}"));
    assert!(added.message().contains(&format!("image {image} is in use by FOREIGN client")), "{added:?}");
    let id_before = id;
    let id: LuId = info()["id"].as_str().unwrap().parse().unwrap();
    assert_ne!(id, id_before);

    let (daemon, up_from) = f.register("z", "192.0.2.1:0/1", std::slice::from_ref(&addr));
    assert_eq!(info()["state"], "new");
    assert_eq!(info()["lockers"][0]["daemon"], "z");
    assert_eq!(
        f.lus("daemon ls").data(),
        format!(
            "ID  STATE  IN  LUS  UP_FROM  TPGT  PORTALS         VERSION  HOST\n\
             z   up     in    1  {up_from:>7}     1  192.0.2.1:3260  0.0.0    test\n"
        )
    );
    let holder = Holder { daemon: daemon.clone(), up_from, addr: addr.clone() };
    f.runtime.block_on(f.records().transition(&id, |record| record.claim(&holder))).unwrap();
    let held = info();
    assert_eq!(
        (&held["state"], &held["record"]["lu_epoch"]),
        (&json!("silent"), &json!(1)),
        "no daemon responds"
    );
    assert!(f.lus("lu ls").data().contains("lus.z  silent"));
    f.lead(&(daemon.clone(), up_from));
    let status = f.lus("-s");
    assert!(status.data().contains("lusd: 1 daemon: 1 up (z), leader z\n"), "{status:?}");
    let silent = "HEALTH_WARN\n            1 daemon does not answer\n    map:";
    assert!(status.data().contains(silent), "{status:?}");
    let resized = f.lus(&format!("lu resize {image} 96M"));
    assert_eq!(resized.message(), format!("logical unit '{image}' resized from 64 MiB to 96 MiB"));

    f.register("z", "192.0.2.1:0/2", &[]);
    assert_eq!(info()["state"], "lost");
    let fenced = Fenced { addr: addr.clone(), osd_epoch: 1 };
    let next = Holder { addr: "192.0.2.1:0/3".parse().unwrap(), ..holder };
    f.runtime.block_on(f.records().transition(&id, |record| record.take_over(&next, &fenced))).unwrap();
    assert_eq!(info()["record"]["lu_epoch"], 2);

    let LockHolder { cluster, image: handle, .. } = lock_holder;
    f.runtime.block_on(async {
        handle.close().await.unwrap();
        cluster.shutdown().await;
    });
    f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).unconfirmed();
    assert!(f.runtime.block_on(f.records().read(&id)).unwrap().is_none(), "the record is gone with the unit");
}

#[test]
fn lu_rm_waits_for_the_owner_to_release_the_lu() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("wait"));
    f.lus(&format!("lu create {image} 64M")).message();
    let id: LuId = f.lus(&format!("lu info {image} -f json")).json()["id"].as_str().unwrap().parse().unwrap();
    let LockHolder { cluster, image: handle, addr } = lock_image(&f, &image);
    let (daemon, up_from) = f.register("z", "192.0.2.1:0/1", std::slice::from_ref(&addr));
    let holder = Holder { daemon, up_from, addr };
    f.runtime.block_on(f.records().transition(&id, |record| record.claim(&holder))).unwrap();

    f.lead(&(holder.daemon.clone(), up_from));
    const RELEASE_DELAY: Duration = Duration::from_secs(2);
    let (store, records) = (f.store(), f.records());
    let watch = f.runtime.block_on(MapWatch::start(store, WatchOptions::default())).unwrap();
    assert!(f.lus("-s").data().contains("HEALTH_OK"));
    f.confirm_as(&(holder.daemon.clone(), up_from));
    let releasing = f.runtime.spawn(async move {
        let mut maps = watch.maps();
        maps.wait_for(|map| map.lu(&id).is_none_or(|lu| lu.released)).await.unwrap();
        tokio::time::sleep(RELEASE_DELAY).await;
        records.transition(&id, |record| record.release(&holder)).await.unwrap();
        handle.close().await.unwrap();
        cluster.shutdown().await;
    });
    let began = Instant::now();
    let output = f.lus(&format!("lu rm {image} --yes-i-really-mean-it"));
    assert_eq!(output.message(), format!("logical unit '{image}' removed"));
    assert!(began.elapsed() >= RELEASE_DELAY, "it waited");
    f.runtime.block_on(releasing).unwrap();
    assert_eq!(run(Command::new("rbd").args(["info", &image])).code, 2);
    assert!(f.runtime.block_on(f.records().read(&id)).unwrap().is_none());
}

#[test]
fn lu_rm_waits_for_an_unresponsive_daemon_to_close_the_image() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("silent"));
    f.lus(&format!("lu create {image} 64M")).message();
    let id: LuId = f.lus(&format!("lu info {image} -f json")).json()["id"].as_str().unwrap().parse().unwrap();
    let LockHolder { cluster, image: handle, addr } = lock_image(&f, &image);
    let (daemon, up_from) = f.register("z", "192.0.2.1:0/1", std::slice::from_ref(&addr));
    let holder = Holder { daemon, up_from, addr };
    f.runtime.block_on(f.records().transition(&id, |record| record.claim(&holder))).unwrap();
    // Keep the image open for a while, like the lingering watch of a dead client.
    let releasing = f.runtime.spawn(async move {
        // The command first waits 10 s for the daemon's confirmation.
        tokio::time::sleep(Duration::from_secs(14)).await;
        handle.close().await.unwrap();
        cluster.shutdown().await;
    });
    f.lus(&format!("lu rm {image} --yes-i-really-mean-it")).unconfirmed();
    f.runtime.block_on(releasing).unwrap();
    assert_eq!(run(Command::new("rbd").args(["info", &image])).code, 2);
}

#[test]
fn concurrent_admin_commands_all_succeed_and_get_distinct_luns() {
    let f = Fixture::new();
    f.lus(&format!("target create {TARGET}")).message();
    std::thread::scope(|scope| {
        for n in 0..8 {
            let f = &f;
            scope.spawn(move || {
                f.lus(&format!("lu create null:{n} 1G")).message();
                f.lus(&format!("lun map {TARGET} null:{n}")).message();
            });
        }
    });
    let luns = f.lus(&format!("lun ls {TARGET} -f json")).json();
    let numbers: Vec<u64> = luns.as_array().unwrap().iter().map(|lun| lun["lun"].as_u64().unwrap()).collect();
    assert_eq!(numbers, (0..8).collect::<Vec<_>>());
}

#[test]
fn conf_user_and_keyring_options_connect_and_a_bad_conf_user_or_monitor_gives_an_error() {
    let f = Fixture::new();
    let exe = env!("CARGO_BIN_EXE_lus");
    let conf = std::env::var("CEPH_CONF").unwrap();
    let keyring = f.cluster().conf_get("keyring").unwrap();
    let bare = || {
        let mut command = Command::new(exe);
        command.env_remove("CEPH_CONF").env_remove("CEPH_ARGS").env("LUS_POOL", &f.map_pool);
        command
    };
    let name = f.cluster().name().to_owned();
    assert_eq!(run(bare().args(["-c", &conf, "-n", &name, "-k", &keyring, "target", "ls"])).code, 0);
    let id = name.strip_prefix("client.").unwrap();
    assert_eq!(
        run(bare().args(["target", "ls", "--conf", &conf, "--id", id, "--keyring", &keyring])).code,
        0
    );
    assert_eq!(run(bare().env("CEPH_CONF", &conf).args(["-k", &keyring, "target", "ls"])).code, 0);

    let missing = run(bare().args(["-c", "/nonexistent/ceph.conf", "target", "ls"]));
    assert!(
        missing.failure(2).starts_with("Error ENOENT: cannot connect to the cluster as client.admin"),
        "{missing:?}"
    );
    let stranger = run(bare().args(["-c", &conf, "-k", &keyring, "--id", "nosuch", "target", "ls"]));
    assert!(stranger.code != 0 && stranger.stderr.starts_with("Error E"), "{stranger:?}");
    let began = Instant::now();
    let unreachable_conf =
        tempfile_conf("mon_host = 127.0.0.1:1\nfsid = 00000000-0000-0000-0000-000000000001\n");
    let lost =
        run(bare().args(["-c", &unreachable_conf, "-k", &keyring, "--connect-timeout", "2", "target", "ls"]));
    assert!(lost.failure(110).contains("no monitor answered"), "{lost:?}");
    assert!(began.elapsed() < Duration::from_secs(120), "librados alone would try for 300 s");
    let _ = std::fs::remove_file(unreachable_conf);
}

fn tempfile_conf(global: &str) -> String {
    let path = std::env::temp_dir().join(unique("conf"));
    std::fs::write(&path, format!("[global]\n{global}")).unwrap();
    path.to_str().unwrap().to_owned()
}
