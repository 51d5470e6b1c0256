//! The librbd wrapper on a real cluster, including its guards against librbd's pitfalls.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use lusd_ceph::{
    Cluster, ClusterOptions, CreateOptions, Errno, Error, Features, IO_MAX_BYTES, Image, ImageLocation,
    ImageUpdates, MirrorState, OpBuffers, OpenMode, RANGE_MAX_BYTES, TrashSource, WRITE_MAX_BUFFERS,
};
use smallvec::smallvec;

use crate::support::{
    HANG_TIMEOUT, Waiter, connect, data, image, options, owned_image, pool, pool_name, remove, unique,
};

const MIB: u64 = 1 << 20;

async fn read(w: &Waiter, image: &Image, offset: u64, len: usize) -> Result<Bytes, Errno> {
    image.read(&w.queue, 7, offset, BytesMut::with_capacity(len), len).unwrap();
    let done = w.one().await;
    assert_eq!(done.token, 7);
    done.result.map(|count| {
        assert_eq!(count, len as u64);
        assert_eq!(data(&done).len(), len);
        Bytes::copy_from_slice(data(&done))
    })
}

async fn write(w: &Waiter, image: &Image, offset: u64, bytes: impl Into<Bytes>) -> Result<u64, Errno> {
    image.write(&w.queue, 8, offset, smallvec![bytes.into()]).unwrap();
    let done = w.one().await;
    assert!(matches!(&done.buffers, OpBuffers::Write(data) if data.len() == 1));
    done.result
}

#[tokio::test]
async fn image_is_found_by_id_after_a_rename_and_in_the_trash_but_not_after_removal() {
    let pool = pool().await;
    let (name, other) = (unique("found"), unique("renamed"));
    pool.create_image(&name, MIB, CreateOptions::default()).await.unwrap();
    let image = Image::open(&pool, &name, OpenMode::ReadOnly).await.unwrap();
    let id = image.id().to_owned();
    image.close().await.unwrap();
    let ids = ["nosuch".to_owned(), id.clone()];
    let found = pool.find_images(&ids).await.unwrap();
    assert_eq!(found, [ImageLocation::Gone, ImageLocation::Named(name.clone())]);
    assert_eq!(pool.image_id(&name).await.unwrap(), Some(id.clone()));
    assert_eq!(pool.image_id(&other).await.unwrap(), None);

    pool.rename_image(&name, &other).await.unwrap();
    assert!(pool.rename_image(&name, &other).await.unwrap_err().is_not_found());
    let by_id = Image::open_by_id(&pool, &id, OpenMode::ReadWrite).await.unwrap();
    assert_eq!((by_id.id(), by_id.size()), (&id[..], MIB));
    by_id.close().await.unwrap();
    assert_eq!(pool.find_images(&ids[1..]).await.unwrap(), [ImageLocation::Named(other.clone())]);

    pool.trash_image(&other).await.unwrap();
    pool.restore_image(&id, &name).await.unwrap();
    assert_eq!(pool.find_images(&ids[1..]).await.unwrap(), [ImageLocation::Named(name.clone())]);
    pool.rename_image(&name, &other).await.unwrap();
    pool.trash_image(&other).await.unwrap();
    let in_trash = ImageLocation::Trash { name: other.clone(), by: TrashSource::User };
    assert_eq!(pool.find_images(&ids[1..]).await.unwrap(), [in_trash]);
    let by_id = Image::open_by_id(&pool, &id, OpenMode::ReadWrite).await.unwrap();
    by_id.lock_acquire().await.unwrap();
    by_id.close().await.unwrap();
    pool.remove_trashed(&id, |_, _| {}).await.unwrap();
    assert_eq!(pool.find_images(&ids[1..]).await.unwrap(), [ImageLocation::Gone]);
    let gone = Image::open_by_id(&pool, &id, OpenMode::ReadWrite).await.unwrap_err();
    assert!(gone.is_not_found(), "{gone}");

    let same = pool.cluster().pool_by_id(pool.id(), None).await.unwrap();
    assert_eq!(same.name(), pool.name());
    assert!(pool.cluster().pool_by_id(1 << 40, None).await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn snapshots_and_clones_are_listed_and_flatten_and_rollback_take_effect() {
    let pool = pool().await;
    let (name, clone) = (unique("parent"), unique("clone"));
    pool.create_image(&name, MIB, CreateOptions::default()).await.unwrap();
    let image = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    assert_eq!(image.snapshots().await.unwrap(), []);
    assert_eq!(image.parent().await.unwrap(), None);
    image.create_snapshot("old").await.unwrap();
    assert!(image.create_snapshot("old").await.unwrap_err().is_exists());
    let [old] = &image.snapshots().await.unwrap()[..] else { panic!("one snapshot") };
    assert_eq!((&old.name[..], old.size, old.protected), ("old", MIB, false));
    let age = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().abs_diff(old.created_us / 1_000_000);
    assert!(age < 600, "made {age} s ago");

    assert_eq!(pool.clones(image.id(), None).await.unwrap(), []);
    pool.clone_image(&name, "old", &pool, &clone, None).await.unwrap();
    for snapshot in [None, Some("old")] {
        let [found] = &pool.clones(image.id(), snapshot).await.unwrap()[..] else { panic!("one clone") };
        assert_eq!((&found.pool[..], &found.name), (pool.name(), &clone));
    }
    assert!(pool.clones(image.id(), Some("nosuch")).await.unwrap_err().is_not_found());
    let child = Image::open(&pool, &clone, OpenMode::ReadWrite).await.unwrap();
    let (parent, snapshot) = child.parent().await.unwrap().expect("it has a parent");
    assert_eq!((&parent.id[..], &snapshot[..]), (image.id(), "old"));
    child.flatten(|_, _| {}).await.unwrap();
    assert_eq!(child.parent().await.unwrap(), None);
    child.close().await.unwrap();
    assert_eq!(pool.clones(image.id(), None).await.unwrap(), []);

    image.resize(2 * MIB, false).await.unwrap();
    let (seen, last) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let (done, total) = (seen.clone(), last.clone());
    let progress = move |at, of| {
        done.store(at, Ordering::Relaxed);
        total.store(of, Ordering::Relaxed);
    };
    image.roll_back("old", progress).await.unwrap();
    assert!(last.load(Ordering::Relaxed) > 0 && seen.load(Ordering::Relaxed) <= last.load(Ordering::Relaxed));
    image.remove_snapshot("old").await.unwrap();
    assert!(image.remove_snapshot("old").await.unwrap_err().is_not_found());
    image.close().await.unwrap();
    let rolled_back = Image::open(&pool, &name, OpenMode::ReadOnly).await.unwrap();
    assert_eq!(rolled_back.size(), MIB);
    rolled_back.close().await.unwrap();
    for name in [&name, &clone] {
        pool.remove_image(name, |_, _| {}).await.unwrap();
    }
}

/// A replay may end after any entry.
#[tokio::test]
async fn journal_entries_of_a_write_contain_whole_blocks() {
    const FILL: u8 = 0x5a;
    const LEN: usize = 256 << 10;
    let (pool, name, w) = (pool().await, unique("journal"), Waiter::new());
    let features = Some(Features::EXCLUSIVE_LOCK | Features::JOURNALING);
    pool.create_image(&name, MIB, CreateOptions { features, ..CreateOptions::default() }).await.unwrap();
    let image = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    image.lock_acquire().await.unwrap();
    write(&w, &image, 0, vec![FILL; LEN]).await.unwrap();

    let mut pieces = Vec::new();
    for number in 0..4 {
        let object = format!("journal_data.{}.{}.{number}", pool.id(), image.id());
        let entries = pool.read(&object, lusd_ceph::ReadOp::new().read(0, LEN)).await.unwrap().data;
        // A header may contain the fill byte by chance.
        pieces.extend(entries.split(|byte| *byte != FILL).map(<[u8]>::len).filter(|len| *len > 16));
    }
    remove(&pool, image).await;
    assert_eq!(pieces.iter().sum::<usize>(), LEN);
    assert!(pieces.iter().all(|len| len % (64 << 10) == 0), "{pieces:?}");
}

/// A resync creates an image whose snapshots can expire at once.
#[tokio::test]
async fn creation_of_an_image_does_not_count_as_a_read() {
    let (pool, name) = (pool().await, unique("unread"));
    pool.create_image(&name, MIB, CreateOptions::default()).await.unwrap();
    let image = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    assert!(!pool.has_recent_read(image.id(), 1).await.unwrap());
    pool.rewind_access_time(image.id()).await.unwrap();
    assert!(!pool.has_recent_read(image.id(), 1).await.unwrap());
    remove(&pool, image).await;
}

#[tokio::test]
async fn image_can_be_created_listed_resized_and_removed() {
    let pool = pool().await;
    let name = unique("admin");
    let wanted = Features::LAYERING | Features::EXCLUSIVE_LOCK;
    let create = CreateOptions { object_size: Some(MIB), features: Some(wanted), ..CreateOptions::default() };
    pool.create_image(&name, 8 * MIB, create.clone()).await.unwrap();
    assert!(pool.create_image(&name, 8 * MIB, create).await.unwrap_err().is_exists());
    let odd = CreateOptions { object_size: Some(MIB + 1), ..CreateOptions::default() };
    assert_eq!(pool.create_image("x", MIB, odd).await.unwrap_err().errno(), Errno::EINVAL);
    let lost = CreateOptions { data_pool: Some("lus-no-such-pool".into()), ..CreateOptions::default() };
    assert!(pool.create_image("x", MIB, lost).await.is_err());

    let image = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    assert_eq!((image.size(), image.name(), image.mode()), (8 * MIB, &name[..], OpenMode::ReadWrite));
    let layout = image.layout();
    assert_eq!((layout.object_size, layout.stripe_unit, layout.stripe_count), (MIB, MIB, 1));
    assert_eq!(image.features().await.unwrap(), wanted);
    assert_eq!(image.mirror_state().await.unwrap(), MirrorState::Disabled);
    let listed = pool.list_images().await.unwrap();
    let spec = listed.iter().find(|spec| spec.name == name).expect("it is listed");
    assert_eq!(spec.id, image.id());
    pool.read(&image.header_object(), lusd_ceph::ReadOp::new().assert_exists()).await.unwrap();

    image.update_features(Features::OBJECT_MAP, true).await.unwrap();
    assert!(image.features().await.unwrap().contains(wanted | Features::OBJECT_MAP));
    let reader = Image::open(&pool, &name, OpenMode::ReadOnly).await.unwrap();
    image.resize(16 * MIB, false).await.unwrap();
    assert_eq!(image.size(), 16 * MIB);
    assert_eq!(image.resize(4 * MIB, false).await.unwrap_err().errno(), Errno::EINVAL);
    image.resize(4 * MIB, true).await.unwrap();
    assert_eq!(image.size(), 4 * MIB);
    assert_eq!(reader.size(), 8 * MIB, "a read-only handle gets no updates");
    reader.close().await.unwrap();

    let busy = pool.remove_image(&name, |_, _| {}).await.unwrap_err();
    assert_eq!(busy.errno(), Errno::EBUSY);
    image.close().await.unwrap();
    let calls = Arc::new(AtomicU64::new(0));
    let counted = calls.clone();
    pool.remove_image(&name, move |done, total| {
        assert!(done <= total);
        counted.fetch_add(1, Ordering::Relaxed);
    })
    .await
    .unwrap();
    assert!(calls.load(Ordering::Relaxed) > 0);
    assert!(pool.remove_image(&name, |_, _| {}).await.unwrap_err().is_not_found());
    assert!(Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn image_cannot_be_opened_for_writing_with_unsafe_librbd_options() {
    let w = Waiter::new();
    let pool = pool().await;
    let image = owned_image(&pool, "options", 4 * MIB).await;
    let name = image.name().to_owned();

    // A client that connects without the librbd options that LUS requires may open images only for reading.
    let plain = Cluster::connect(ClusterOptions::from_env()).await.unwrap();
    let plain_pool = plain.pool(&pool_name(), None).await.unwrap();
    match Image::open(&plain_pool, &name, OpenMode::ReadWrite).await.unwrap_err() {
        Error::UnsafeOption { option, level: "client", .. } => {
            assert_eq!(option, "rbd_auto_exclusive_lock_until_manual_request");
        }
        other => panic!("{other}"),
    }
    let reader = Image::open(&plain_pool, &name, OpenMode::ReadOnly).await.unwrap();
    reader.write(&w.queue, 1, 0, smallvec![Bytes::from_static(b"x")]).unwrap();
    assert_eq!(w.one().await.result, Err(Errno::EROFS));
    reader.close().await.unwrap();
    // A caller cannot enable `rbd_cache`, because the options that LUS requires are applied last.
    let forced = Cluster::connect(options().option("rbd_cache", "true")).await.unwrap();
    assert_eq!(forced.conf_get("rbd_cache").unwrap(), "false");
    // Test the replica read policy only if this Ceph release has that option.
    if forced.conf_get("rados_replica_read_policy").is_ok() {
        let forced =
            Cluster::connect(options().option("rados_replica_read_policy", "balance")).await.unwrap();
        assert_eq!(forced.conf_get("rados_replica_read_policy").unwrap(), "default");
    }

    // An image cannot be opened for writing if its metadata overrides an option that LUS requires.
    image.close().await.unwrap();
    let header = {
        let image = Image::open(&pool, &name, OpenMode::ReadOnly).await.unwrap();
        let header = image.header_object();
        image.close().await.unwrap();
        header
    };
    for (key, value) in
        [("metadata_conf_rbd_cache", "true"), ("metadata_conf_rbd_persistent_cache_mode", "ssd")]
    {
        // Store the override as `rbd config image set` would.
        pool.write(&header, lusd_ceph::WriteOp::new().omap_set([(key, value)])).await.unwrap();
        match Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap_err() {
            Error::UnsafeOption { option, level, found, .. } => {
                assert_eq!(
                    (format!("metadata_conf_{option}"), level, found),
                    (key.into(), "image", value.into())
                );
            }
            other => panic!("{other}"),
        }
        pool.write(&header, lusd_ceph::WriteOp::new().omap_rm_keys([key])).await.unwrap();
    }
    let image = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    remove(&pool, image).await;
}

#[tokio::test]
async fn written_data_reads_back_and_flush_succeeds() {
    let w = Waiter::new();
    let pool = pool().await;
    let image = owned_image(&pool, "io", 16 * MIB).await;
    assert!(image.is_lock_owner().await.unwrap());

    assert_eq!(write(&w, &image, 4096, vec![0xA5; 8192]).await, Ok(0));
    let found = read(&w, &image, 0, 16384).await.unwrap();
    assert!(found[..4096].iter().all(|&b| b == 0));
    assert!(found[4096..12288].iter().all(|&b| b == 0xA5));
    assert!(found[12288..].iter().all(|&b| b == 0));

    // A vectored write that includes an empty buffer and crosses an object boundary.
    let parts: Vec<Bytes> = (0..5u8).map(|i| Bytes::from(vec![i; 1000 * usize::from(i)])).collect();
    let offset = 4 * MIB - 1500;
    image.write(&w.queue, 9, offset, parts.iter().cloned().collect()).unwrap();
    let done = w.one().await;
    assert_eq!(done.result, Ok(0));
    assert!(matches!(done.buffers, OpBuffers::Write(back) if back[..] == parts[..]));
    assert_eq!(read(&w, &image, offset, 10_000).await.unwrap(), parts.concat());

    // A read appends to the buffer's contents.
    let mut buf = BytesMut::from(&b"header"[..]);
    buf.reserve(4096);
    image.read(&w.queue, 10, 4096, buf, 4096).unwrap();
    let done = w.one().await;
    assert_eq!(&data(&done)[..6], b"header");
    assert_eq!(data(&done).len(), 6 + 4096);
    assert!(data(&done)[6..].iter().all(|&b| b == 0xA5));

    image.flush(&w.queue, 11).unwrap();
    let done = w.one().await;
    assert_eq!((done.token, done.result), (11, Ok(0)));
    // A write and a read of the maximum size succeed.
    image.resize(2 * IO_MAX_BYTES as u64, false).await.unwrap();
    assert_eq!(write(&w, &image, 0, vec![1; IO_MAX_BYTES]).await, Ok(0));
    assert!(read(&w, &image, 0, IO_MAX_BYTES).await.unwrap().iter().all(|&b| b == 1));
    remove(&pool, image).await;
}

#[tokio::test]
async fn invalid_io_ranges_are_rejected_before_submission() {
    let w = Waiter::new();
    let pool = pool().await;
    let size = 4 * MIB;
    let image = owned_image(&pool, "ranges", size).await;
    let q = &w.queue;
    let part = Bytes::from(vec![1; 4096]);

    let past_the_end = [(size - 2048, 4096), (size, 1), (u64::MAX, 1), (u64::MAX - 10, 4096)];
    for (offset, len) in past_the_end {
        let error = image.write(q, 1, offset, smallvec![part.slice(..len)]).unwrap_err();
        assert_eq!(error.errno, Errno::ERANGE);
        assert!(matches!(error.buffers, OpBuffers::Write(data) if data[0].len() == len));
        let error = image.read(q, 1, offset, BytesMut::with_capacity(4096), len).unwrap_err();
        assert_eq!(error.errno, Errno::ERANGE);
        assert!(matches!(error.buffers, OpBuffers::Read(buf) if buf.is_empty()));
        let len = len as u64;
        assert_eq!(image.discard(q, 1, offset, len).unwrap_err().errno, Errno::ERANGE);
        assert_eq!(image.write_zeroes(q, 1, offset, len, false).unwrap_err().errno, Errno::ERANGE);
        assert_eq!(
            image.write_same(q, 1, offset, len, Bytes::from_static(b"x")).unwrap_err().errno,
            Errno::ERANGE
        );
    }
    let empty = image.write(q, 1, 0, smallvec![Bytes::new()]).unwrap_err();
    assert_eq!(empty.errno, Errno::EINVAL);
    assert_eq!(image.read(q, 1, 0, BytesMut::new(), 0).unwrap_err().errno, Errno::EINVAL);
    assert_eq!(image.discard(q, 1, 0, 0).unwrap_err().errno, Errno::EINVAL);
    let small = image.read(q, 1, 0, BytesMut::with_capacity(100), 101).unwrap_err();
    assert_eq!(small.errno, Errno::EINVAL);
    let many = std::iter::repeat_n(part.slice(..1), WRITE_MAX_BUFFERS + 1).collect();
    assert_eq!(image.write(q, 1, 0, many).unwrap_err().errno, Errno::EINVAL);
    assert_eq!(image.discard(q, 1, 0, RANGE_MAX_BYTES + 1).unwrap_err().errno, Errno::EINVAL);

    // The wrapper rejects a WRITE SAME whose length is not a multiple of its pattern. librbd would return EINVAL on
    // submission, and never complete the request.
    for (len, pattern) in [(4096, 100), (512, 4096), (4096, 0)] {
        let error = image.write_same(q, 1, 0, len, part.slice(..pattern)).unwrap_err();
        assert_eq!(error.errno, Errno::EINVAL);
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(q.drain(|c| panic!("nothing was submitted, but {c:?}")), 0);
    assert!(read(&w, &image, size - 4096, 4096).await.unwrap().iter().all(|&b| b == 0), "no clipped write");

    // A write with the maximum number of buffers may end exactly at the end of the image.
    let parts = std::iter::repeat_n(part.slice(..4), WRITE_MAX_BUFFERS).collect();
    image.write(q, 1, size - 4096, parts).unwrap();
    assert_eq!(w.one().await.result, Ok(0));
    assert!(read(&w, &image, size - 4096, 4096).await.unwrap().iter().all(|&b| b == 1));
    remove(&pool, image).await;
}

#[tokio::test]
async fn discard_write_zeroes_and_write_same_change_only_their_range() {
    let w = Waiter::new();
    let pool = pool().await;
    let image = owned_image(&pool, "zeroes", 16 * MIB).await;
    let all = |bytes: &[u8], value: u8| bytes.iter().all(|&b| b == value);
    write(&w, &image, 0, vec![0xFF; 12 << 20]).await.unwrap();

    // librbd reports success for a discard below its granularity, but does nothing.
    image.discard(&w.queue, 1, 4096, 4096).unwrap();
    assert_eq!(w.one().await.result, Ok(0));
    assert!(all(&read(&w, &image, 4096, 4096).await.unwrap(), 0xFF), "tiny discards do nothing");
    // `write_zeroes` zeroes even small or unaligned ranges, whether or not `thick` asks it to keep them allocated.
    for (offset, len, thick) in
        [(4096, 4096, false), (8192 + 512, 512, false), (16384, 4096, true), (70_001, 65_536, true)]
    {
        image.write_zeroes(&w.queue, 2, offset, len, thick).unwrap();
        assert_eq!(w.one().await.result, Ok(0));
        assert!(all(&read(&w, &image, offset, len as usize).await.unwrap(), 0));
        assert_eq!(read(&w, &image, offset - 1, 1).await.unwrap()[0], 0xFF);
        assert_eq!(read(&w, &image, offset + len, 1).await.unwrap()[0], 0xFF);
    }
    // Discarding a whole object removes its data.
    image.discard(&w.queue, 3, 4 * MIB, 4 * MIB).unwrap();
    assert_eq!(w.one().await.result, Ok(0));
    assert!(all(&read(&w, &image, 4 * MIB, 4 << 20).await.unwrap(), 0));
    assert_eq!(read(&w, &image, 8 * MIB, 1).await.unwrap()[0], 0xFF);

    // WRITE SAME repeats the pattern correctly across an object boundary.
    let pattern: Vec<u8> = (0..512u32).map(|i| i as u8 ^ (i >> 8) as u8).collect();
    let (offset, len) = (8 * MIB - 256 * 1024, 512 * 1024);
    image.write_same(&w.queue, 4, offset, len, pattern.clone().into()).unwrap();
    let done = w.one().await;
    assert_eq!(done.result, Ok(0));
    assert!(matches!(done.buffers, OpBuffers::Write(data) if data[0] == pattern));
    let found = read(&w, &image, offset, len as usize).await.unwrap();
    assert!(found.chunks(512).all(|chunk| chunk == pattern));
    assert!(all(&read(&w, &image, offset - 512, 512).await.unwrap(), 0));
    assert!(all(&read(&w, &image, offset + len, 512).await.unwrap(), 0xFF));
    // WRITE SAME also works with an all-zero pattern.
    image.write_same(&w.queue, 5, offset, len, vec![0; 512].into()).unwrap();
    assert_eq!(w.one().await.result, Ok(0));
    assert!(all(&read(&w, &image, offset, len as usize).await.unwrap(), 0));
    remove(&pool, image).await;
}

#[tokio::test]
async fn only_the_handle_with_the_exclusive_lock_can_write() {
    let w = Waiter::new();
    let pool = pool().await;
    let image = image(&pool, "owner", 4 * MIB).await;
    let name = image.name().to_owned();
    // Without the lock, writes fail, and librbd does not acquire it implicitly.
    assert_eq!(write(&w, &image, 0, vec![1; 4096]).await, Err(Errno::EROFS));
    assert!(Errno::EROFS.is_not_lock_owner());
    image.flush(&w.queue, 1).unwrap();
    assert_eq!(w.one().await.result, Err(Errno::EROFS));
    assert!(!image.is_lock_owner().await.unwrap());
    assert_eq!(image.lock_owners().await.unwrap(), Vec::<String>::new());
    assert_eq!(pool.list_lockers(&image.header_object(), "rbd_lock").await.unwrap(), []);
    assert_eq!(image.lock_release().await.unwrap_err().errno(), Errno::EINVAL);

    image.lock_acquire().await.unwrap();
    assert!(image.is_lock_owner().await.unwrap());
    assert_eq!(image.lock_owners().await.unwrap().len(), 1);
    let lockers = pool.list_lockers(&image.header_object(), "rbd_lock").await.unwrap();
    assert_eq!(lockers.len(), 1);
    assert_eq!(lockers[0].client, format!("client.{}", pool.cluster().instance_id()));
    assert_eq!(lockers[0].addr, Some(pool.cluster().address()), "the address to fence");
    assert_eq!(write(&w, &image, 0, vec![1; 4096]).await, Ok(0));

    // A second handle of the same client cannot write.
    let second = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    assert_eq!(write(&w, &second, 0, vec![2; 4096]).await, Err(Errno::EROFS));
    second.close().await.unwrap();
    // Another client can neither write nor acquire the lock.
    let other = connect().await.pool(&pool_name(), None).await.unwrap();
    let third = Image::open(&other, &name, OpenMode::ReadWrite).await.unwrap();
    assert_eq!(third.lock_acquire().await.unwrap_err().errno(), Errno::EROFS);
    assert_eq!(write(&w, &third, 0, vec![3; 4096]).await, Err(Errno::EROFS));
    assert_eq!(read(&w, &image, 0, 1).await.unwrap()[0], 1);
    // A client without the lock can resize the image, because librbd forwards the request to the lock owner.
    third.resize(8 * MIB, false).await.unwrap();
    assert_eq!(third.size(), 8 * MIB);

    // After a handle releases the lock, its writes fail with EROFS, and another client can acquire the lock and write.
    image.lock_release().await.unwrap();
    assert_eq!(write(&w, &image, 0, vec![4; 4096]).await, Err(Errno::EROFS));
    third.lock_acquire().await.unwrap();
    assert_eq!(write(&w, &third, 0, vec![5; 4096]).await, Ok(0));
    assert_eq!(write(&w, &image, 0, vec![6; 4096]).await, Err(Errno::EROFS));
    assert!(!image.is_lock_owner().await.unwrap());
    third.close().await.unwrap(); // Closing the image releases the lock.
    image.lock_acquire().await.unwrap();
    assert_eq!(read(&w, &image, 0, 1).await.unwrap()[0], 5);
    remove(&pool, image).await;
}

#[tokio::test]
async fn lock_owner_is_notified_when_another_client_resizes_the_image() {
    let w = Waiter::new();
    let pool = pool().await;
    let image = owned_image(&pool, "update", 4 * MIB).await;
    let mut updates = image.watch_update();
    // Resize from another client, as an administrator would.
    let other = connect().await.pool(&pool_name(), None).await.unwrap();
    let admin = Image::open(&other, image.name(), OpenMode::ReadWrite).await.unwrap();
    admin.resize(32 * MIB, false).await.unwrap();
    wait_for_size(&mut updates, 32 * MIB).await;
    assert_eq!(image.size(), 32 * MIB);
    write(&w, &image, 20 * MIB, vec![9; 4096]).await.unwrap();
    admin.resize(4 * MIB, true).await.unwrap();
    wait_for_size(&mut updates, 4 * MIB).await;
    let gone = image.read(&w.queue, 1, 20 * MIB, BytesMut::with_capacity(1), 1).unwrap_err();
    assert_eq!(gone.errno, Errno::ERANGE);
    admin.close().await.unwrap();
    remove(&pool, image).await;
    let ended = async { while updates.next().await.is_some() {} };
    tokio::time::timeout(HANG_TIMEOUT, ended).await.expect("ends with the image");
}

async fn wait_for_size(updates: &mut ImageUpdates, size: u64) {
    let wait = async { while updates.next().await.expect("the image is open") != size {} };
    tokio::time::timeout(HANG_TIMEOUT, wait).await.expect("a size update");
}

/// Drops queues and handles while operations are in flight. The image must close after they complete, without a hang or
/// crash.
#[tokio::test]
async fn handles_can_be_dropped_with_io_in_flight() {
    let pool = pool().await;
    let image = owned_image(&pool, "dropped", 16 * MIB).await;
    let name = image.name().to_owned();
    for round in 0..20u64 {
        let w = Waiter::new();
        for i in 0..32 {
            let data = Bytes::from(vec![round as u8; 4096]);
            image.write(&w.queue, i, (round * 32 + i) * 4096, smallvec![data]).unwrap();
            image.read(&w.queue, i, 8 * MIB + i * 4096, BytesMut::with_capacity(4096), 4096).unwrap();
        }
        drop(w); // Simulates a shard that exits with 64 operations in flight.
    }
    image.lock_release().await.unwrap(); // waits for the writes in flight
    image.lock_acquire().await.unwrap();
    let w = Waiter::new();
    for i in 0..32 {
        image.read(&w.queue, i, i * 20 * 4096, BytesMut::with_capacity(4096), 4096).unwrap();
    }
    let close = tokio::spawn(image.close());
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!close.is_finished(), "undrained completions keep the image open");
    for done in w.wait(32).await {
        let round = (done.token * 20 / 32) as u8;
        assert!(data(&done).iter().all(|&b| b == round), "a write was lost");
    }
    tokio::time::timeout(HANG_TIMEOUT, close).await.expect("closes").unwrap().unwrap();

    // Drop the handles while reads are in flight, so that librbd's threads release the last references. The client must
    // still shut down.
    let cluster = connect().await;
    let mine = cluster.pool(&pool_name(), None).await.unwrap();
    let image = Image::open(&mine, &name, OpenMode::ReadWrite).await.unwrap();
    let w = Waiter::new();
    for i in 0..32 {
        image.read(&w.queue, i, i * 4096, BytesMut::with_capacity(4096), 4096).unwrap();
    }
    drop((w, image, mine));
    tokio::time::timeout(HANG_TIMEOUT, cluster.shutdown()).await.expect("shuts down after the reads");
    // Drop all handles during a read, and do not wait for the client to shut down. The image must still close.
    let cluster = connect().await;
    let mine = cluster.pool(&pool_name(), None).await.unwrap();
    let image = Image::open(&mine, &name, OpenMode::ReadWrite).await.unwrap();
    let w = Waiter::new();
    image.read(&w.queue, 1, 0, BytesMut::with_capacity(4096), 4096).unwrap();
    drop((w, image, mine, cluster));
    let removed = async {
        // Removal fails with EBUSY until the dropped image handle has closed its watch.
        while let Err(error) = pool.remove_image(&name, |_, _| {}).await {
            assert_eq!(error.errno(), Errno::EBUSY);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, removed).await.expect("the handle closed by itself");
}

/// Two shards do random I/O on one image at queue depth 32. Every read must return its shard's last write to that
/// block.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_reads_from_two_threads_return_the_last_written_data() {
    const BLOCK: u64 = 4096;
    const BLOCKS: u64 = 2048;
    const OPERATIONS: u64 = 6000;
    let pool = pool().await;
    let image = owned_image(&pool, "random", 2 * BLOCKS * BLOCK).await;
    let shards: Vec<_> = (0..2u64)
        .map(|shard| {
            let image = image.clone();
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(shard_io(image, shard, BLOCK, BLOCKS, OPERATIONS));
            })
        })
        .collect();
    for shard in shards {
        tokio::task::spawn_blocking(move || shard.join().unwrap()).await.unwrap();
    }
    remove(&pool, image).await;
}

fn filled(block: u64, version: u32, len: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(len as usize);
    while (bytes.len() as u64) < len {
        bytes.extend_from_slice(&block.to_le_bytes());
        bytes.extend_from_slice(&version.to_le_bytes());
        bytes.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    }
    bytes.freeze()
}

async fn shard_io(image: Image, shard: u64, block_len: u64, blocks: u64, operations: u64) {
    let w = Waiter::new();
    let mut random = shard + 0x9E37_79B9_7F4A_7C15;
    let mut next = move || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random
    };
    // Per block: last version written (0: never), and whether an operation is in flight.
    let mut versions = vec![0u32; blocks as usize];
    let mut busy = vec![false; blocks as usize];
    let (mut started, mut finished, mut in_flight) = (0, 0, 0);
    while finished < operations {
        while in_flight < 32 && started < operations {
            let block = next() % blocks;
            if std::mem::replace(&mut busy[block as usize], true) {
                continue;
            }
            let offset = (shard * blocks + block) * block_len;
            if next() % 2 == 0 {
                versions[block as usize] += 1;
                let bytes = filled(block, versions[block as usize], block_len);
                let middle = (next() % (block_len - 1)) as usize + 1;
                // Randomly write from one buffer or two.
                let parts = if next() % 2 == 0 {
                    smallvec![bytes]
                } else {
                    smallvec![bytes.slice(..middle), bytes.slice(middle..)]
                };
                image.write(&w.queue, block, offset, parts).unwrap();
            } else {
                let buf = BytesMut::with_capacity(block_len as usize);
                image.read(&w.queue, block, offset, buf, block_len as usize).unwrap();
            }
            in_flight += 1;
            started += 1;
        }
        for done in w.wait(1).await {
            let block = done.token as usize;
            assert!(std::mem::take(&mut busy[block]), "completed twice");
            match (&done.buffers, done.result.unwrap()) {
                (OpBuffers::Read(found), count) => {
                    assert_eq!(count, block_len);
                    match versions[block] {
                        0 => assert!(found.iter().all(|&b| b == 0)),
                        version => assert!(found[..] == filled(done.token, version, block_len)[..]),
                    }
                }
                (OpBuffers::Write(_), count) => assert_eq!(count, 0),
                (OpBuffers::None, _) => panic!("lost its buffers"),
            }
            in_flight -= 1;
            finished += 1;
        }
    }
}

#[tokio::test]
async fn metadata_is_visible_to_other_handles() {
    let pool = pool().await;
    let image = owned_image(&pool, "metadata", 8 << 20).await;
    let name = image.name().to_owned();
    assert_eq!(image.metadata("lus_test").await.unwrap(), None);
    image.set_metadata("lus_test", None).await.expect("nothing to remove");
    image.set_metadata("lus_test", Some("first")).await.unwrap();
    image.set_metadata("lus_test", Some("a second value")).await.unwrap();
    let other = Image::open(&pool, &name, OpenMode::ReadOnly).await.unwrap();
    assert_eq!(other.metadata("lus_test").await.unwrap().as_deref(), Some("a second value"));
    other.close().await.unwrap();
    image.set_metadata("lus_test", None).await.unwrap();
    assert_eq!(image.metadata("lus_test").await.unwrap(), None);
    remove(&pool, image).await;
}

#[tokio::test]
async fn extents_list_only_written_objects() {
    const OBJECT: u64 = 4 << 20;
    let pool = pool().await;
    let image = owned_image(&pool, "extents", 5 * OBJECT + 4096).await;
    let size = image.size();
    assert_eq!(image.layout().object_size, OBJECT);
    assert_eq!(image.extents(0, size).await.unwrap(), []);
    let w = Waiter::new();
    for offset in [OBJECT - 512, OBJECT, 5 * OBJECT] {
        image.write(&w.queue, 1, offset, smallvec![Bytes::from(vec![7; 512])]).unwrap();
        assert_eq!(w.one().await.result, Ok(0));
    }
    assert_eq!(image.extents(0, size).await.unwrap(), [(0, 2 * OBJECT), (5 * OBJECT, 4096)]);
    assert_eq!(image.extents(2 * OBJECT, 2 * OBJECT).await.unwrap(), []);
    image.write_zeroes(&w.queue, 1, 0, OBJECT, false).unwrap();
    assert_eq!(w.one().await.result, Ok(0));
    assert_eq!(image.extents(0, size).await.unwrap(), [(OBJECT, OBJECT), (5 * OBJECT, 4096)]);
    remove(&pool, image).await;
}
