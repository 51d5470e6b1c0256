//! Tests the copy-ups that precede a flatten.

use std::process::Command;

use lusd_ceph::{Image, OpenMode, Pool, ReadOp};

use crate::support::{Fixture, IMAGES, unique};

fn run(line: &str) {
    let words = Vec::from_iter(line.split(' '));
    let output = Command::new(words[0]).args(&words[1..]).args(["-p", IMAGES]).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

#[test]
fn copy_up_does_not_undo_a_trim_after_another_flatten_has_ended() {
    let f = Fixture::without_pool();
    f.runtime.block_on(flatten_and_trim_during_copy_up(f.images()));
}

async fn flatten_and_trim_during_copy_up(pool: Pool) {
    let (parent, clone) = (unique("parent"), unique("clone"));
    run(&format!("rbd create {parent} --size 1M --object-size 32K"));
    let writer = Image::open(&pool, &parent, OpenMode::ReadWrite).await.unwrap();
    writer.lock_acquire().await.unwrap();
    writer.write_at(0, vec![7; 1 << 20]).await.unwrap();
    writer.create_snapshot("s").await.unwrap();
    writer.close().await.unwrap();
    run(&format!("rbd clone --rbd-default-clone-format 2 {parent}@s {IMAGES}/{clone}"));

    let stale = Image::open(&pool, &clone, OpenMode::ReadOnly).await.unwrap();
    let last = format!("rbd_data.{}.{:016x}", stale.id(), 31);
    let flatten_and_trim = |done, _| {
        if done == 1 {
            run(&format!("rbd flatten {clone}"));
            run(&format!("rados rm {last}"));
        }
    };
    lusd_safeguards::copy_up_all(&stale, flatten_and_trim).await.unwrap();
    stale.close().await.unwrap();
    assert!(pool.read(&last, ReadOp::new().stat()).await.is_err_and(|error| error.is_not_found()));
    run(&format!("rbd rm {clone}"));
    run(&format!("rbd snap purge {parent}"));
    run(&format!("rbd rm {parent}"));
}
