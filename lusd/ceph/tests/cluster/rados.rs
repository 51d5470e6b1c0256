//! librados against a real cluster: clients, objects, watch and notify.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lusd_ceph::{Cluster, Errno, Error, ReadOp, WatchEvent, WriteOp};

use crate::support::{HANG_TIMEOUT, checks_timing, connect, options, pool, pool_name, unique};

#[tokio::test]
async fn each_client_has_its_own_address_and_id_and_shuts_down_only_after_its_pools_close() {
    let cluster = connect().await;
    assert_eq!(cluster.fsid().len(), 36);
    assert!(cluster.instance_id() > 0);
    assert!(cluster.address().nonce() > 0 && cluster.address().port() == 0);
    assert!(Cluster::librados_version().0 >= 3);
    assert_eq!(cluster.conf_get("rbd_cache").unwrap(), "false");
    assert_eq!(cluster.conf_get("admin_socket").unwrap(), "");
    assert_eq!(cluster.conf_get("lus_no_such_option").unwrap_err().errno(), Errno::ENOENT);
    assert!(cluster.pool("lus-no-such-pool", None).await.unwrap_err().is_not_found());
    let epoch = cluster.osdmap_epoch().await.unwrap();
    assert!(epoch > 0);
    cluster.wait_for_latest_osdmap().await.unwrap();

    let other = connect().await;
    assert_ne!(other.address(), cluster.address(), "each client has its own address");
    assert_ne!(other.instance_id(), cluster.instance_id());
    let pool = other.pool(&pool_name(), None).await.unwrap();
    let shutdown = tokio::spawn(other.shutdown());
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!shutdown.is_finished(), "the pool keeps the client");
    drop(pool);
    shutdown.await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test]
async fn tcp_prefetch_size_is_raised_unless_configured() {
    const OPTION: &str = "ms_tcp_prefetch_max_size";
    let bytes = async |options| {
        let cluster = Cluster::connect(options).await.unwrap();
        let bytes: u64 = cluster.conf_get(OPTION).unwrap().parse().unwrap();
        cluster.shutdown().await;
        bytes
    };
    assert!(bytes(options()).await >= 32 << 10);
    assert_eq!(bytes(options().option(OPTION, "8192")).await, 8192);
}

#[tokio::test]
async fn connecting_with_an_unknown_key_type_fails_and_reports_the_key_as_unreadable() {
    let keyring = std::env::temp_dir().join(format!("lus-key-{}", std::process::id()));
    std::fs::write(&keyring, "[client.admin]\n\tkey = YwAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA==\n").unwrap();
    let mut unknown_key_type = options();
    unknown_key_type.keyring = Some(keyring.clone());
    let refused = Cluster::connect(unknown_key_type).await.unwrap_err();
    std::fs::remove_file(keyring).unwrap();
    assert_eq!(refused.errno(), Errno::EIO);
    assert!(refused.to_string().contains("cannot read its key"), "{refused}");
}

#[tokio::test]
async fn pinned_options_override_the_configuration() {
    let mut site = options().for_images().without_timeouts();
    let pinned = [
        ("rados_osd_op_timeout", "5", "0"),
        ("rados_mon_op_timeout", "5", "0"),
        ("rbd_non_blocking_aio", "false", "true"),
    ];
    site.argv = pinned.map(|(option, configured, _)| format!("--{option}={configured}")).to_vec();
    let cluster = Cluster::connect(site).await.unwrap();
    for (option, _, wanted) in pinned {
        assert_eq!(cluster.conf_get(option).unwrap(), wanted, "{option}");
    }
}

#[tokio::test]
async fn invalid_client_options_are_rejected() {
    let unknown = Cluster::connect(options().option("lus_no_such_option", "1")).await.unwrap_err();
    assert_eq!(unknown.errno(), Errno::ENOENT);
    let bad = Cluster::connect(options().option("rados_osd_op_timeout", "soon")).await.unwrap_err();
    assert_eq!(bad.errno(), Errno::EINVAL);

    let mut argv = options();
    argv.argv = ["--debug-objecter=0/0", "--rados-osd-op-timeout", "7"].map(String::from).to_vec();
    let cluster = Cluster::connect(argv).await.unwrap();
    assert_eq!(cluster.conf_get("debug_objecter").unwrap(), "0/0");
    assert_eq!(cluster.conf_get("rados_osd_op_timeout").unwrap(), "7");

    let mut first = options();
    first.argv = ["--lus-x", "3", "--debug-objecter=0/0"].map(String::from).to_vec();
    match Cluster::connect(first).await.unwrap_err() {
        Error::UnknownArgument(arg) => assert_eq!(arg, "--lus-x"),
        other => panic!("{other}"),
    }

    let mut missing_conf = options();
    missing_conf.conf = Some("/nonexistent/ceph.conf".into());
    assert!(Cluster::connect(missing_conf).await.unwrap_err().is_not_found());
    let mut missing_keyring = options();
    missing_keyring.keyring = Some("/nonexistent/keyring".into());
    assert!(Cluster::connect(missing_keyring).await.is_err());
}

#[tokio::test]
async fn monitor_commands_and_service_registration_succeed_if_valid_and_return_an_errno_if_not() {
    let cluster = connect().await;
    let (json, _) = cluster.mon_command(r#"{"prefix":"osd stat","format":"json"}"#).await.unwrap();
    assert!(json.starts_with(b"{") || json.starts_with(b"\n{"));
    match cluster.mon_command(r#"{"prefix":"lus no such command"}"#).await.unwrap_err() {
        Error::MonCommand { errno, status, .. } => {
            assert!(errno == Errno::EINVAL || errno == Errno::EACCES, "{errno} {status}");
        }
        other => panic!("{other}"),
    }
    let daemon = unique("daemon");
    cluster
        .service_register("lus-test", &daemon, &[("daemon_type", "gateway"), ("empty", "")])
        .await
        .unwrap();
    let again = cluster.service_register("lus-test", &daemon, &[]).await.unwrap_err();
    assert!(again.is_exists(), "{again}");
    cluster.service_update_status(&[("state", "active")]).unwrap();
    assert_eq!(cluster.service_update_status(&[("", "x")]).unwrap_err().errno(), Errno::EINVAL);
    cluster.shutdown().await;
}

#[tokio::test]
async fn written_object_data_and_xattrs_read_back() {
    let pool = pool().await;
    let oid = unique("object");
    let missing = pool.read(&oid, ReadOp::new().stat()).await.unwrap_err();
    assert!(missing.is_not_found(), "{missing}");

    let op =
        WriteOp::new().create(true).write_full("hello world").setxattr("who", "me").setxattr("empty", "");
    let v1 = pool.write(&oid, op).await.unwrap();
    assert!(pool.write(&oid, WriteOp::new().create(true)).await.unwrap_err().is_exists());
    let reply = pool.read(&oid, ReadOp::new().stat().xattrs().read(6, 100)).await.unwrap();
    assert_eq!(reply.version, v1);
    assert_eq!(reply.stat.unwrap().size, 11);
    assert!(reply.stat.unwrap().mtime > 1_600_000_000);
    assert_eq!(&reply.data[..], b"world");
    assert_eq!(&reply.xattrs["who"][..], b"me");
    assert!(reply.xattrs["empty"].is_empty());

    let v2 = pool.write(&oid, WriteOp::new().write(0, "J").truncate(5)).await.unwrap();
    assert!(v2 > v1);
    let reply = pool.read(&oid, ReadOp::new().assert_version(v2).read(0, 100).xattrs()).await.unwrap();
    assert_eq!(&reply.data[..], b"Jello");
    assert_eq!(reply.xattrs.len(), 2);

    let newer = pool.write(&oid, WriteOp::new().assert_version(v1).write_full("x")).await.unwrap_err();
    assert_eq!(newer.errno(), Errno::ERANGE);
    let older = pool.write(&oid, WriteOp::new().assert_version(v2 + 100).write_full("x")).await.unwrap_err();
    assert_eq!(older.errno(), Errno::EOVERFLOW);
    assert!(newer.is_version_mismatch() && older.is_version_mismatch());

    assert_eq!(
        pool.write(&oid, WriteOp::new().setxattr("a\0b", "")).await.unwrap_err().errno(),
        Errno::EINVAL
    );
    assert_eq!(pool.write("", WriteOp::new()).await.unwrap_err().errno(), Errno::EINVAL);
    let names = pool.list_objects(1_000_000).await.unwrap();
    assert!(names.contains(&oid));
    assert_eq!(pool.list_objects(1).await.unwrap().len(), 1);
    pool.write(&oid, WriteOp::new().remove()).await.unwrap();
    assert!(pool.write(&oid, WriteOp::new().remove()).await.unwrap_err().is_not_found());
    let on_removed = pool.write(&oid, WriteOp::new().assert_exists().write_full("")).await.unwrap_err();
    assert!(on_removed.is_not_found());
}

#[tokio::test]
async fn object_written_in_a_namespace_is_not_found_in_the_default_namespace() {
    let cluster = connect().await;
    let oid = unique("object");
    let default = cluster.pool(&pool_name(), None).await.unwrap();
    let secrets = cluster.pool(&pool_name(), Some("lus-test")).await.unwrap();
    secrets.write(&oid, WriteOp::new().write_full("x")).await.unwrap();
    assert!(default.read(&oid, ReadOp::new().stat()).await.unwrap_err().is_not_found());
    assert!(secrets.list_objects(1000).await.unwrap().contains(&oid));
    secrets.write(&oid, WriteOp::new().remove()).await.unwrap();
}

/// Sixteen writers increment an epoch by compare-and-set. Each increment happens exactly once.
#[tokio::test]
async fn concurrent_compare_and_set_writers_lose_no_increment() {
    const WRITERS: usize = 16;
    const EACH: usize = 5;
    let pool = pool().await;
    let oid = unique("epoch");
    pool.write(&oid, WriteOp::new().create(true).setxattr("epoch", "0")).await.unwrap();
    let mut tasks = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let (pool, oid) = (pool.clone(), oid.clone());
        tasks.spawn(async move {
            let (mut done, mut lost) = (0, 0);
            while done < EACH {
                let reply = pool.read(&oid, ReadOp::new().xattrs()).await.unwrap();
                let epoch = reply.xattrs["epoch"].clone();
                let next = (std::str::from_utf8(&epoch).unwrap().parse::<u64>().unwrap() + 1).to_string();
                let op = WriteOp::new()
                    .cmpxattr_eq("epoch", epoch)
                    .setxattr("epoch", next.clone())
                    .omap_set([(format!("inc.{next}"), writer.to_string())]);
                match pool.write(&oid, op).await {
                    Ok(_) => done += 1,
                    Err(error) => {
                        assert!(error.is_compare_mismatch(), "{error}");
                        lost += 1;
                    }
                }
            }
            lost
        });
    }
    let mut lost = 0;
    while let Some(task) = tasks.join_next().await {
        lost += task.unwrap();
    }
    assert!(lost > 0, "a writer must have lost a race");
    let all = pool.snapshot(&oid, "").await.unwrap();
    assert_eq!(&all.xattrs["epoch"][..], (WRITERS * EACH).to_string().as_bytes());
    assert_eq!(all.omap.len(), WRITERS * EACH);
    // Comparing an xattr that does not exist fails the write.
    let missing =
        pool.write(&oid, WriteOp::new().cmpxattr_eq("nothing", "1").write_full("")).await.unwrap_err();
    assert!(missing.is_compare_mismatch() || missing.errno() == Errno::ENODATA, "{missing}");
    pool.write(&oid, WriteOp::new().remove()).await.unwrap();
}

#[tokio::test]
async fn large_omap_is_read_in_pages() {
    let pool = pool().await;
    let oid = unique("omap");
    let value = |i: usize| Bytes::from(vec![i as u8; 1000 + i % 7]);
    let pairs = |range: std::ops::Range<usize>| range.map(move |i| (format!("lu.{i:08}"), value(i)));
    pool.write(&oid, WriteOp::new().create(true).setxattr("epoch", "1").omap_set(pairs(0..3000)))
        .await
        .unwrap();
    pool.write(&oid, WriteOp::new().omap_set([("daemon.a", "x"), ("zz", "y")])).await.unwrap();

    let page = pool.read(&oid, ReadOp::new().omap_vals("lu.00000009", "lu.", 5)).await.unwrap();
    assert!(page.more);
    let keys: Vec<_> = page.omap.keys().map(String::as_str).collect();
    assert_eq!(keys, ["lu.00000010", "lu.00000011", "lu.00000012", "lu.00000013", "lu.00000014"]);
    let page = pool.read(&oid, ReadOp::new().omap_vals("", "lu.", 1_000_000)).await.unwrap();
    assert!(page.more && page.omap.len() < 3000, "the OSD's own limit: {}", page.omap.len());
    let last = pool.read(&oid, ReadOp::new().omap_vals("lu.00002997", "lu.", 100)).await.unwrap();
    assert!(!last.more && last.omap.len() == 2);

    let all = pool.snapshot(&oid, "lu.").await.unwrap();
    assert_eq!(all.omap.len(), 3000);
    assert_eq!(&all.xattrs["epoch"][..], b"1");
    for (i, (key, found)) in all.omap.iter().enumerate() {
        assert_eq!(key, &format!("lu.{i:08}"));
        assert_eq!(found, &value(i));
    }
    assert_eq!(pool.snapshot(&oid, "").await.unwrap().omap.len(), 3002);
    assert_eq!(pool.snapshot(&oid, "nothing").await.unwrap().omap.len(), 0);

    let some = ReadOp::new().omap_vals_by_keys(["zz", "missing", "daemon.a"]).omap_vals("", "lu.0000000", 3);
    let some = pool.read(&oid, some).await.unwrap();
    assert_eq!(some.omap.len(), 5);
    assert_eq!(&some.omap["zz"][..], b"y");

    let unequal = pool.write(&oid, WriteOp::new().omap_cmp_eq("zz", "z").omap_clear()).await.unwrap_err();
    assert!(unequal.is_compare_mismatch());
    let unequal = pool.read(&oid, ReadOp::new().omap_cmp_eq("zz", "z")).await.unwrap_err();
    assert!(unequal.is_compare_mismatch());
    let op = WriteOp::new().omap_cmp_eq("zz", "y").omap_rm_keys(["zz", "missing"]).omap_set([("new", "")]);
    pool.write(&oid, op).await.unwrap();
    assert_eq!(pool.snapshot(&oid, "").await.unwrap().omap.len(), 3002);
    pool.write(&oid, WriteOp::new().omap_clear()).await.unwrap();
    assert_eq!(pool.snapshot(&oid, "").await.unwrap().omap.len(), 0);

    pool.write(&oid, WriteOp::new().remove()).await.unwrap();
}

/// `Pool::snapshot` reads a large omap in several pages. All pages must come from the same version of the object,
/// despite concurrent writes.
#[tokio::test]
async fn omap_snapshot_is_consistent_under_concurrent_writes() {
    let pool = pool().await;
    let oid = unique("changing");
    let write = |n: u32| {
        let pairs = (0..2500).map(move |i| (format!("k{i:05}"), n.to_string()));
        WriteOp::new().setxattr("epoch", n.to_string()).omap_set(pairs)
    };
    pool.write(&oid, write(0)).await.unwrap();
    let writer = tokio::spawn({
        let (pool, oid) = (pool.clone(), oid.clone());
        async move {
            for n in 1..30 {
                pool.write(&oid, write(n)).await.unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    });
    let mut seen = std::collections::BTreeSet::new();
    while !writer.is_finished() {
        match pool.snapshot(&oid, "").await {
            Ok(all) => {
                assert_eq!(all.omap.len(), 2500);
                assert!(all.omap.values().all(|v| *v == all.xattrs["epoch"]));
                seen.insert(all.version);
            }
            Err(Error::Unstable { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    writer.await.unwrap();
    assert!(pool.snapshot(&oid, "").await.is_ok());
    pool.write(&oid, WriteOp::new().remove()).await.unwrap();
}

#[tokio::test]
async fn client_shuts_down_after_cancelled_operations() {
    let pool = pool().await;
    let oid = unique("dropped");
    for i in 0..200u32 {
        let write = pool.write(&oid, WriteOp::new().write_full(vec![i as u8; 100_000]));
        let read = pool.read(&oid, ReadOp::new().read(0, 100_000).xattrs().omap_vals("", "", 10));
        let _ = tokio::time::timeout(Duration::from_micros(u64::from(i) * 10), async {
            tokio::join!(write, read)
        })
        .await;
    }
    pool.write(&oid, WriteOp::new().remove()).await.unwrap();
    let cluster = pool.cluster().clone();
    drop(pool);
    cluster.shutdown().await; // waits for the cancelled operations
}

#[tokio::test]
async fn watchers_receive_a_notify_and_the_notifier_gets_their_acks() {
    let (watcher, notifier) = (pool().await, pool().await);
    let oid = unique("watched");
    assert!(watcher.watch(&oid, Duration::from_secs(5)).await.unwrap_err().is_not_found());
    watcher.write(&oid, WriteOp::new().create(true)).await.unwrap();
    let none = notifier.notify(&oid, "x", Duration::from_secs(1)).await.unwrap();
    assert!(none.acks.is_empty() && !none.timed_out);

    let mut first = watcher.watch(&oid, HANG_TIMEOUT).await.unwrap();
    let mut second = watcher.watch(&oid, HANG_TIMEOUT).await.unwrap();
    assert!(first.check().unwrap() < HANG_TIMEOUT);
    let serve = async {
        let WatchEvent::Notify(notify) = first.next().await else { panic!("a notify") };
        assert_eq!(&notify.payload()[..], b"epoch 7");
        assert_eq!(notify.notifier(), notifier.cluster().instance_id());
        notify.ack(b"seen").unwrap();
        let WatchEvent::Notify(notify) = second.next().await else { panic!("a notify") };
        assert!(notify.notify_id() > 0);
        drop(notify); // Dropping a notify acknowledges it.
    };
    let notified = tokio::time::timeout(HANG_TIMEOUT, notifier.notify(&oid, "epoch 7", 10 * HANG_TIMEOUT));
    let (reply, ()) = tokio::join!(notified, serve);
    let reply = reply.expect("waits for acknowledgements, not for the timeout");
    let reply = reply.unwrap();
    assert!(!reply.timed_out && reply.timeouts.is_empty());
    let mut payloads: Vec<_> = reply.acks.iter().map(|ack| ack.payload.to_vec()).collect();
    payloads.sort();
    assert_eq!(payloads, [b"".to_vec(), b"seen".to_vec()]);
    assert!(reply.acks.iter().all(|ack| ack.watcher.client == watcher.cluster().instance_id()));

    second.close().await.unwrap();
    let serve = async { drop(first.next().await) };
    let (reply, ()) = tokio::join!(notifier.notify(&oid, "", HANG_TIMEOUT), serve);
    assert_eq!(reply.unwrap().acks.len(), 1, "the closed watch is gone");
    drop(first); // A dropped watch is closed in the background.
    let cluster = watcher.cluster().clone();
    drop(watcher);
    cluster.shutdown().await;
    notifier.write(&oid, WriteOp::new().remove()).await.unwrap();
}

#[tokio::test]
async fn notify_times_out_on_a_hung_watcher() {
    let (watcher, notifier) = (pool().await, pool().await);
    let oid = unique("hung");
    watcher.write(&oid, WriteOp::new().create(true)).await.unwrap();
    let mut hung = watcher.watch(&oid, Duration::from_secs(30)).await.unwrap();
    let mut live = watcher.watch(&oid, Duration::from_secs(30)).await.unwrap();
    let serve = async {
        let WatchEvent::Notify(notify) = live.next().await else { panic!("a notify") };
        notify.ack(b"here").unwrap();
    };
    let start = Instant::now();
    let (reply, ()) = tokio::join!(notifier.notify(&oid, "", Duration::from_millis(1200)), serve);
    let reply = reply.unwrap();
    assert!(reply.timed_out);
    let took = start.elapsed();
    assert_eq!(reply.acks.len() + reply.timeouts.len(), 2);
    assert!(reply.acks.iter().all(|ack| &ack.payload[..] == b"here"));
    assert!(took >= Duration::from_millis(1900), "rounded up to whole seconds: {took:?}");
    if checks_timing() {
        // This check depends on timing: on a busy machine, even the responsive watcher may acknowledge too late.
        assert_eq!(reply.acks.len(), 1);
        assert!(took < Duration::from_secs(8), "{took:?}");
    }
    assert!(matches!(hung.next().await, WatchEvent::Notify(_)), "the notify is still queued");

    // If a watcher never reads, notifies that overflow its queue are acknowledged and counted as lost.
    for _ in 0..70 {
        let notified = notifier.notify(&oid, "", Duration::from_secs(1));
        let _ = tokio::time::timeout(Duration::from_millis(2), notified).await;
    }
    // Wait for one more notify to time out. By then, all earlier notifies have reached the hung watcher.
    notifier.notify(&oid, "", Duration::from_secs(2)).await.unwrap();
    let lost = async {
        loop {
            if let WatchEvent::Lost(count) = hung.next().await {
                return count;
            }
        }
    };
    assert!(tokio::time::timeout(HANG_TIMEOUT, lost).await.expect("a count of lost notifies") > 0);
    drop((hung, live));
    notifier.write(&oid, WriteOp::new().remove()).await.unwrap();
}

#[tokio::test]
async fn removing_a_watched_object_sends_the_watcher_an_error_event() {
    let pool = pool().await;
    let oid = unique("removed");
    pool.write(&oid, WriteOp::new().create(true)).await.unwrap();
    let mut watch = pool.watch(&oid, Duration::from_secs(5)).await.unwrap();
    pool.write(&oid, WriteOp::new().remove()).await.unwrap();
    let event = tokio::time::timeout(HANG_TIMEOUT, watch.next()).await.expect("an error event");
    assert!(matches!(event, WatchEvent::Error(_)), "{event:?}");
    assert_eq!(watch.check().unwrap_err().errno(), Errno::ENOTCONN);
    let _ = watch.close().await;
}

#[tokio::test]
async fn watchers_are_listed_by_address() {
    let (cluster, other) = (connect().await, connect().await);
    let pool = cluster.pool(&pool_name(), None).await.unwrap();
    let oid = unique("watchers");
    assert!(pool.list_watchers(&oid).await.unwrap_err().is_not_found());
    pool.write(&oid, WriteOp::new().create(true)).await.unwrap();
    assert!(pool.list_watchers(&oid).await.unwrap().is_empty());
    let watch = pool.watch(&oid, Duration::from_secs(5)).await.unwrap();
    let other_pool = other.pool(&pool_name(), None).await.unwrap();
    let other_watch = other_pool.watch(&oid, Duration::from_secs(5)).await.unwrap();
    let mut listed = pool.list_watchers(&oid).await.unwrap();
    let mut expected = [cluster.address(), other.address()].map(|address| address.to_string()).to_vec();
    listed.sort();
    expected.sort();
    assert_eq!(listed, expected);
    other_watch.close().await.unwrap();
    assert_eq!(pool.list_watchers(&oid).await.unwrap(), [cluster.address().to_string()]);
    watch.close().await.unwrap();
    pool.write(&oid, WriteOp::new().remove()).await.unwrap();
}

#[tokio::test]
async fn client_counts_the_replies_of_osds_but_not_a_flush() {
    let pool = pool().await;
    let before = pool.cluster().replies();
    tokio::time::timeout(HANG_TIMEOUT, pool.flush()).await.unwrap().unwrap();
    assert_eq!(pool.cluster().replies(), before);
    assert!(pool.read(&unique("absent"), ReadOp::new().stat()).await.unwrap_err().is_not_found());
    assert_eq!(pool.cluster().replies(), before + 1);
}
