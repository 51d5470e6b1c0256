//! Tests of the login store, on in-memory objects.

use std::sync::Arc;

use lus_map::{Epoch, InstanceKey, Iqn, Login, LoginWatermark, Logins, Timestamp};
use lus_map_store::LoginStore;
use lus_map_store::memory::Memory;

fn target(name: &str) -> Iqn {
    format!("iqn.2026-11.io.lus:{name}").parse().unwrap()
}

fn login(target_name: &str, host: usize, daemon: &str, since: u64) -> Login {
    Login {
        target: target(target_name),
        initiator: format!("iqn.1993-08.org.debian:01:h{host:04}"),
        daemon: daemon.parse().unwrap(),
        since: Epoch(since),
        when: Timestamp(1),
    }
}

#[tokio::test]
async fn logins_and_logouts_are_added_read_and_removed() {
    let memory = Memory::default();
    memory.limit_page_size(3);
    let store = LoginStore::new(Arc::new(memory.clone()));
    assert_eq!(store.read(&[target("a")]).await.unwrap(), Default::default(), "there is no object yet");
    let many: Vec<Login> = (0..1100).map(|host| login("a", host, "x", 5)).collect();
    store.add_logins(&many).await.unwrap();
    store.add_logins(&[login("a", 7, "x", 9), login("a", 7, "y", 9), login("b", 7, "x", 9)]).await.unwrap();
    let daemon = InstanceKey { id: "x".parse().unwrap(), up_from: Epoch(2) };
    store.mark_complete(&LoginWatermark { daemon: daemon.clone(), epoch: Epoch(6) }).await.unwrap();

    let logins = store.read(&[target("a")]).await.unwrap();
    assert_eq!(logins.watermark(&daemon), Some(Epoch(6)));
    assert_eq!(logins.for_target(&target("b")).count(), 0, "only requested entries are read");
    let of_seven: Vec<Login> =
        logins.for_target(&target("a")).filter(|login| login.initiator.ends_with("h0007")).cloned().collect();
    assert_eq!(of_seven, [login("a", 7, "x", 5), login("a", 7, "y", 9)], "the first login counts");
    assert_eq!(logins.for_target(&target("a")).count(), 1101);

    let seven = login("a", 7, "x", 5);
    store.remove_login(&seven.target, &seven.initiator, [&seven.daemon]).await.unwrap();
    let logins = store.read(&[target("a"), target("b")]).await.unwrap();
    assert_eq!((logins.for_target(&target("a")).count(), logins.for_target(&target("b")).count()), (1100, 1));

    let left = Login { when: Timestamp(9), ..login("a", 8, "x", 5) };
    store.record_logout(&left, [&left.daemon]).await.unwrap();
    let summary = |logins: &Logins| {
        (logins.for_target(&left.target).count(), logins.last_logout(&left.target, &left.initiator))
    };
    assert_eq!(
        summary(&store.read(&[target("a")]).await.unwrap()),
        (1099, None),
        "only requested entries are read"
    );
    assert_eq!(summary(&store.read_with_logouts(&[target("a")]).await.unwrap()), (1099, Some(Timestamp(9))));
    store.remove_logouts([(&left.target, left.initiator.as_str())].into_iter()).await.unwrap();
    assert_eq!(summary(&store.read_with_logouts(&[target("a")]).await.unwrap()), (1099, None));

    memory.edit("lus_logins", |object| drop(object.omap.insert(seven.omap_key(), b"\xff".as_slice().into())));
    assert!(store.read(&[target("a")]).await.unwrap_err().to_string().contains("lus_logins"));
}
