//! Tests of how `lus report` fetches the daemons' reports through RADOS notifies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use lus_map::{Epoch, InstanceKey};
use lus_map_store::memory::Memory;
use lus_map_store::{MapStore, MapWatch, WatchOptions};

fn content(first: u8, len: usize) -> Vec<u8> {
    (0..251).cycle().skip(first.into()).take(len).collect()
}

#[tokio::test(start_paused = true)]
async fn two_concurrent_fetches_each_get_every_daemons_whole_report_even_above_1_mib() {
    let fsid = "19870b3c-8b62-466d-9486-786ae60cd7f7";
    let store = MapStore::with_objects(Arc::new(Memory::default()), "client.test", fsid);
    store.create().await.unwrap();
    let watch = || MapWatch::start(store.clone(), WatchOptions::default());
    // One watcher serves no reports, which must not prevent fetching those of the other three.
    let mut watches = vec![watch().await.unwrap()];
    let lengths = [1, 1 << 20, (1 << 20) + 1];
    for (id, len) in ["a", "b", "c"].into_iter().zip(lengths) {
        let (watch, made) = (watch().await.unwrap(), AtomicU8::new(0));
        let key = InstanceKey { id: id.parse().unwrap(), up_from: Epoch(1) };
        let make = move || std::future::ready(content(made.fetch_add(1, Ordering::Relaxed), len));
        tokio::spawn(watch.report_queries().answer(key, make));
        watches.push(watch);
    }
    let (mut first, mut second) = (BTreeMap::new(), BTreeMap::new());
    tokio::try_join!(store.fetch_reports(1, &mut first), store.fetch_reports(2, &mut second)).unwrap();
    for reports in [first, second] {
        assert_eq!(reports.values().map(Vec::len).collect::<Vec<_>>(), lengths);
        assert!(reports.values().all(|report| *report == content(report[0], report.len())));
    }
}
