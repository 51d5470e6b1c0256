//! Tests of daemon administration, moves, takeovers, flags and events against a real cluster, without any daemon.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use lus_map::{LusMap, Origin, change};
use serde_json::json;

use crate::support::{Fixture, IMAGES, close_holder, lock_image, unique};

#[test]
fn cluster_flags_such_as_noout_are_shown_in_status_and_raise_a_health_warning() {
    let f = Fixture::new();
    assert_eq!(f.lus("health").data(), "HEALTH_OK\n");
    assert_eq!(f.lus("health detail -f json").data(), "{\"status\":\"HEALTH_OK\",\"checks\":{}}\n");
    for word in ["set", "set", "unset", "unset"] {
        assert_eq!(f.lus(&format!("{word} nomove")).message(), format!("nomove is {word}"));
    }
    assert!(
        f.lus("set nosuch")
            .failure(22)
            .starts_with("Invalid command: nosuch not in noout|nomove|nofailover\n")
    );
    f.lus("set nofailover").message();
    f.lus("set noout").message();
    let status = f.lus("-s").data().to_owned();
    assert!(status.contains("lusd: 0 daemons: 0 up\n          flags nofailover,noout\n"), "{status}");
    assert_eq!(f.lus("-s -f json").json()["lusmap"]["flags"], json!(["nofailover", "noout"]));
    assert_eq!(f.lus("health").data(), "HEALTH_WARN nofailover,noout flag(s) set\n");
    let detail = f.lus("health detail").data().to_owned();
    assert!(
        detail.contains("[WRN] LUS_FLAG_SET: nofailover,noout flag(s) set\n    nofailover: "),
        "{detail}"
    );
    f.register("a", "192.0.2.1:0/1", &[]);
    let detail = f.lus("health detail -f json").json();
    for code in ["LUS_FLAG_SET", "LUS_NO_LEADER", "LUS_DAEMON_SILENT"] {
        assert_eq!(detail["checks"][code]["severity"], "HEALTH_WARN", "{code}: {detail}");
        assert!(detail["checks"][code]["detail"][0]["message"].is_string(), "{code}: {detail}");
    }
    assert!(f.lus("health more").failure(22).starts_with("Invalid command: more not in detail\n"));
}

#[test]
fn daemons_are_marked_in_and_out_drained_and_removed() {
    let f = Fixture::new();
    for line in ["daemon in a", "daemon out a", "daemon drain a", "daemon rm a"] {
        assert_eq!(f.lus(line).failure(2), "Error ENOENT: no such daemon lus.a", "{line}");
    }
    f.register("a", "192.0.2.1:0/1", &[]);
    for n in 0..6 {
        f.lus(&format!("lu create null:{n} 1G")).message();
    }
    let units = |id: &str| {
        let all = f.lus("daemon ls -f json").json();
        let one = all.as_array().unwrap().iter().find(|daemon| daemon["id"] == id).cloned();
        one.unwrap_or_else(|| panic!("{id} is not in {all}"))["lus"].as_u64().unwrap()
    };
    assert_eq!(units("a"), 6);
    assert_eq!(
        f.lus("daemon drain a").failure(16),
        "Error EBUSY: lus.a has 6 logical units, and no other daemon is up and in"
    );
    assert_eq!(f.lus("daemon ls -f json").json()[0]["in"], true, "the refused drain changed nothing");

    let (b, b_up_from) = f.register("b", "192.0.2.1:0/2", &[]);
    assert_eq!(f.lus("daemon out lus.a").message(), "lus.a is out");
    assert_eq!(f.lus("daemon out a").message(), "lus.a is already out");
    assert!(f.lus("daemon ls").data().contains("a   up     out    6"));
    assert_eq!(
        f.lus("daemon drain a").message(),
        "lus.a is out; handing over 6 logical units\nfollow the progress with: lus lu ls; lus events"
    );
    assert_eq!((units("a"), units("b")), (0, 6));
    assert_eq!(f.lus("daemon drain a").message(), "lus.a is out and has no logical units");
    f.lus("set nomove").message();
    assert_eq!(
        f.lus("daemon out b").message(),
        "lus.b is out\nflag nomove is set: the daemon keeps its 6 logical units"
    );
    assert_eq!(
        f.lus("daemon in a").message(),
        "lus.a is in\nflag nomove is set: no logical units will move to this daemon automatically"
    );
    assert_eq!(f.lus("daemon in a").message(), "lus.a is already in");

    assert_eq!(f.lus("daemon rm b").failure(16), "Error EBUSY: lus.b is up: stop it first");
    let store = f.store();
    let down =
        |map: &LusMap, origin: &Origin| change::daemon::mark_down(map, origin, (&b, b_up_from), "test");
    f.runtime.block_on(store.update(down)).unwrap();
    let refused = f.lus("daemon rm b");
    assert!(
        refused.failure(1).starts_with("Error EPERM: 1 RADOS clients of lus.b are not known to be fenced: "),
        "{refused:?}"
    );
    assert!(refused.stderr.contains("--yes-i-really-mean-it"), "{refused:?}");
    assert_eq!(f.lus("daemon rm b --yes-i-really-mean-it").message(), "lus.b removed");
    assert_eq!((units("a"), f.lus("daemon rm b").code), (6, 2));
    assert!(f.lus("daemon in .x").failure(22).starts_with("Invalid command: invalid daemon id '.x'"));
}

#[test]
fn lu_move_pin_and_unpin_change_a_disks_placement() {
    let f = Fixture::new();
    f.register("a", "192.0.2.1:0/1", &[]);
    f.lus("lu create null:x 1G").message();
    f.lus("lu create ram:y 64M").message();
    let (b, b_up_from) = f.register("b", "192.0.2.1:0/2", &[]);
    let info = |name: &str| f.lus(&format!("lu info {name} -f json")).json();
    let watch = |name: &str| format!("follow the progress with: lus lu info {name}; lus events");
    assert_eq!(info("null:x")["placement"]["owner"], "a");
    assert_eq!(info("null:x")["step"], "nobody holds it: lus.a is to open it");

    assert_eq!(
        f.lus("lu move null:x lus.b").message(),
        format!("logical unit 'null:x' is moving to lus.b\n{}", watch("null:x"))
    );
    assert_eq!(f.lus("lu move null:x b").message(), "logical unit 'null:x' is already placed on lus.b");
    let refused = f.lus("lu move ram:y b");
    assert!(
        refused.failure(1).starts_with("Error EPERM: WARNING: logical unit ram:y keeps its data in the ")
    );
    assert_eq!(info("ram:y")["placement"]["owner"], "a");
    assert!(
        f.lus("lu move ram:y b --yes-i-really-mean-it")
            .message()
            .ends_with("the data in its previous owner's memory is lost")
    );
    assert!(f.lus("lu info null:x").data().contains("owner:       lus.b (up), since epoch 6, moved\n"));
    assert_eq!(f.lus("lu move null:x c").failure(2), "Error ENOENT: no such daemon lus.c");
    assert_eq!(f.lus("lu move null:z a").failure(2), "Error ENOENT: no such logical unit null:z");

    assert_eq!(
        f.lus("lu pin null:x a").message(),
        format!("logical unit 'null:x' is pinned to lus.a\n{}", watch("null:x"))
    );
    assert_eq!(f.lus("lu pin null:x").message(), "logical unit 'null:x' is pinned to lus.a");
    assert_eq!(info("null:x")["placement"]["pin"], "a");
    assert!(f.lus("lu info null:x").data().contains(", pinned\n    pin:         lus.a\n"));
    assert_eq!(
        f.lus("lu move null:x b").failure(16),
        "Error EBUSY: logical unit null:x is pinned to lus.a; unpin it with: lus lu unpin null:x"
    );
    for _ in 0..2 {
        assert_eq!(f.lus("lu unpin null:x").message(), "logical unit 'null:x' is not pinned");
    }
    f.lus("daemon out b").message();
    assert_eq!(
        f.lus("lu move null:x b").failure(112),
        "Error EHOSTDOWN: lus.b is out and cannot own logical units; mark it in with: lus daemon in b"
    );
    assert_eq!(
        f.lus("lu pin null:x b").message(),
        "logical unit 'null:x' is pinned to lus.b\nit goes there when that daemon is up and in"
    );
    let store = f.store();
    let down =
        |map: &LusMap, origin: &Origin| change::daemon::mark_down(map, origin, (&b, b_up_from), "test");
    f.runtime.block_on(store.update(down)).unwrap();
    assert_eq!(f.lus("lu move null:x b").failure(112), "Error EHOSTDOWN: lus.b is not up");
    assert_eq!(info("ram:y")["step"], "the leader is to give it another owner");
    let lines = f.lus("lu ls").data().to_owned();
    assert!(lines.contains("ram:y   64 MiB    512  lus.b  down      0\n"), "{lines}");
}

#[test]
fn events_lists_and_follows_map_changes() {
    let f = Fixture::new();
    assert_eq!((f.lus("events").data(), f.lus("events -f json").data()), ("", "[]\n"));
    f.register("a", "192.0.2.1:0/1", &[]);
    let b = f.register("b", "192.0.2.1:0/2", &[]);
    f.lus("lu create null:x 1G").message();
    let owner = f.lus("lu info null:x -f json").json()["placement"]["owner"].as_str().unwrap().to_owned();
    let other = if owner == "a" { "b" } else { "a" };
    f.lus(&format!("lu move null:x {other}")).message();
    f.lead(&b);
    // The kinds of all events except configuration changes.
    let kinds = || -> Vec<String> {
        let all = f.lus("events 500 -f json").json();
        let kinds = all.as_array().unwrap().iter().map(|event| event["kind"].as_str().unwrap().to_owned());
        kinds.filter(|kind| kind != "config").collect()
    };
    assert_eq!(kinds(), ["register", "register", "move", "leader"]);
    assert_eq!(f.lus("events 0 -f json").data(), "[]\n");
    let last = f.lus("events 2 -f json").json();
    assert_eq!((last.as_array().unwrap().len(), &last[1]["kind"]), (2, &json!("leader")));
    let moved = &last[0];
    assert_eq!(
        (&moved["subject"], &moved["reason"], &moved["epoch"]),
        (&json!("null:x"), &json!(format!("from lus.{owner} to lus.{other}: moved")), &json!(5))
    );
    let line = f.lus("events 2").data().lines().next().unwrap().to_owned();
    assert!(
        line.ends_with(&format!(
            " e5 move     null:x: from lus.{owner} to lus.{other}: moved (by client.admin)"
        )),
        "{line}"
    );

    // Create more epochs than `lus events` fetches in one read, so that it must page back to the earlier events.
    for n in 0..70 {
        let target = format!("iqn.2026-11.io.lus:{n}").parse().unwrap();
        let store = f.store();
        f.runtime
            .block_on(store.update(|map, origin| change::target::create(map, origin, &target, true)))
            .unwrap();
    }
    assert_eq!(kinds(), ["register", "register", "move", "leader"]);

    let mut follower = Command::new(env!("CARGO_BIN_EXE_lus"))
        .args(["--lus-pool", &f.map_pool, "events", "1", "--follow", "-f", "json"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<serde_json::Value>(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(next()["kind"], "config");
    f.lus("set nomove").message();
    let flag = next();
    assert_eq!(
        (&flag["kind"], &flag["subject"], &flag["reason"]),
        (&json!("flag"), &json!("nomove"), &json!("set"))
    );
    drop(lines);
    // Cause one more event, so that `lus events --follow` writes to the closed pipe and exits.
    f.lus("unset nomove").message();
    assert_eq!(follower.wait().unwrap().code(), Some(0));
}

#[test]
fn lu_takeover_blocklists_a_non_lus_lock_holder_only_with_confirmation() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("foreign"));
    f.lus(&format!("lu create {image} 64M")).message();
    f.lus("lu create null:x 64M").message();
    let takeover = |flag: &str| f.lus(&format!("lu takeover {image}{flag}"));
    let really = || takeover(" --yes-i-really-mean-it");
    assert_eq!(f.lus("lu takeover rbd/nosuch").failure(2), "Error ENOENT: no such logical unit rbd/nosuch");
    assert!(f.lus("lu takeover null:x").failure(22).contains("has no image"));
    assert_eq!(
        really().message(),
        format!("logical unit '{image}' is locked by nobody: nothing to take over")
    );

    let lock_holder = lock_image(&f, &image);
    let addr = lock_holder.addr.as_str().to_owned();
    let blocklist = || f.mon(json!({"prefix": "osd blocklist ls", "format": "json"}));
    let listed = || String::from_utf8(blocklist()).unwrap().contains(&format!("\"{addr}\""));
    let warning = takeover("").failure(1).to_owned();
    assert!(
        warning.starts_with(&format!(
            "Error EPERM: WARNING: logical unit {image} is locked by FOREIGN client client."
        )) && warning.contains(&format!("({addr})")),
        "{warning}"
    );
    assert!(!listed(), "the client is not fenced");
    assert!(f.runtime.block_on(lock_holder.image.is_lock_owner()).unwrap());
    let step = || f.lus(&format!("lu info {image} -f json")).json()["step"].as_str().unwrap().to_owned();
    assert!(step().starts_with("no daemon is available"), "{}", step());
    let a = f.register("a", "192.0.2.1:0/1", &[]);
    f.lead(&a);
    assert!(step().starts_with("waits for FOREIGN client client."), "{}", step());
    let health = f.lus("health detail").data().to_owned();
    assert!(
        health.contains(&format!("to take it over: lus lu takeover {image}\n"))
            && health.starts_with("HEALTH_ERR "),
        "{health}"
    );

    let output = really().message().to_owned();
    assert!(
        output.contains(&format!("({addr}) is on the blocklist now\nlus.a takes logical unit '{image}'")),
        "{output}"
    );
    assert!(listed());
    let fence_event = f.lus("events 1 -f json").json()[0].clone();
    assert_eq!((&fence_event["kind"], &fence_event["subject"]), (&json!("fence"), &json!(addr)));
    assert!(fence_event["who"].as_str().unwrap().starts_with("client.admin "), "{fence_event}");
    let reason = fence_event["reason"].as_str().unwrap();
    assert!(reason.ends_with(&format!(", not of LUS, had the lock of {image}: taken over")), "{reason}");
    // Poll until the fence takes effect: the OSD rejects the client only after it has received the new OSD map.
    let deadline = Instant::now() + Duration::from_secs(120);
    let failed = loop {
        match f.runtime.block_on(lock_holder.image.is_lock_owner()) {
            Err(error) => break error,
            Ok(_) => assert!(Instant::now() < deadline, "the fenced client still has access"),
        }
        f.runtime.block_on(async { tokio::time::sleep(Duration::from_millis(50)).await });
    };
    assert!(failed.is_fenced(), "{failed}");
    assert!(step().starts_with("lus.a is to break the lock of client."), "{}", step());
    for again in [takeover(""), really()] {
        assert!(again.message().contains(&format!("({addr}) is already on the blocklist\n")), "{again:?}");
    }
    close_holder(&f, lock_holder);
}

#[test]
fn reacquire_names_the_client_that_keeps_the_disk_from_being_served() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("kept"));
    f.lus(&format!("lu create {image} 64M")).message();
    f.lus(&format!("lu release {image}")).message();
    let lock_holder = lock_image(&f, &image);
    let released = f.lus(&format!("lu release {image}"));
    assert!(released.message().contains(&format!("({}) has its lock", lock_holder.addr)), "{released:?}");
    let reacquire = || f.lus(&format!("lu reacquire {image}")).message().to_owned();
    let message = reacquire();
    assert!(message.contains("is reacquired, but it is not served until FOREIGN client"), "{message}");
    assert!(message.contains(lock_holder.addr.as_str()), "{message}");
    assert!(message.ends_with(&format!(": lus lu takeover {image}")), "{message}");
    f.lus(&format!("lu takeover {image} --yes-i-really-mean-it")).message();
    assert!(!reacquire().contains("FOREIGN"));
    close_holder(&f, lock_holder);
}

#[test]
fn takeover_is_refused_while_the_lock_holder_has_a_temporary_blocklist_entry() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("short"));
    f.lus(&format!("lu create {image} 64M")).message();
    let lock_holder = lock_image(&f, &image);
    f.mon(json!({"prefix": "osd blocklist", "blocklistop": "add", "addr": lock_holder.addr.as_str(), "expire": 600.0}));
    let output = f.lus(&format!("lu takeover {image} --yes-i-really-mean-it"));
    let advice = format!("ceph osd blocklist rm {} && lus lu takeover {image} ", lock_holder.addr);
    assert!(output.failure(16).contains("was put on the blocklist by somebody else, until 2"), "{output:?}");
    assert!(output.stderr.contains(&advice), "{output:?}");
    f.mon(json!({"prefix": "osd blocklist", "blocklistop": "rm", "addr": lock_holder.addr.as_str()}));
    let output = f.lus(&format!("lu takeover {image} --yes-i-really-mean-it"));
    assert!(output.message().contains("the next daemon that owns logical unit"), "{output:?}");
    close_holder(&f, lock_holder);
}

#[test]
fn takeover_does_not_fence_a_lock_holder_that_is_a_lus_daemon() {
    let f = Fixture::new();
    let image = format!("{IMAGES}/{}", unique("own"));
    f.lus(&format!("lu create {image} 64M")).message();
    let lock_holder = lock_image(&f, &image);
    f.register("a", "192.0.2.1:0/1", std::slice::from_ref(&lock_holder.addr));
    let output = f.lus(&format!("lu takeover {image} --yes-i-really-mean-it"));
    assert!(output.message().contains("is locked by lus.a, client."), "{output:?}");
    assert!(f.runtime.block_on(lock_holder.image.is_lock_owner()).unwrap());
    close_holder(&f, lock_holder);
}

#[test]
fn drain_asks_before_it_destroys_a_ram_disk() {
    let f = Fixture::new();
    f.register("a", "192.0.2.1:0/1", &[]);
    f.lus("lu create ram:m 1M").message();
    f.register("b", "192.0.2.1:0/2", &[]);
    assert!(f.lus("daemon drain a").failure(1).contains("1 RAM disk"));
    f.lus("daemon drain a --yes-i-really-mean-it").message();
}
