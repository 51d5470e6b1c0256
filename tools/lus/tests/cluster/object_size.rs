//! Clones whose object size differs from their parent's. A migration and a group clone need a daemon, so
//! `qa/checks/clone-object-size` has those.

use lusd_ceph::{Image, OpenMode, ReadOp};
use serde_json::Value;

use crate::support::{Fixture, IMAGES, rbd, unique};

const EEXIST: i32 = 17;
const MIB: usize = 1 << 20;
const DISK_BYTES: usize = 8 * MIB;

fn names<const N: usize>(kinds: [&str; N]) -> [String; N] {
    kinds.map(|kind| format!("{IMAGES}/{}", unique(kind)))
}

fn image_info(image: &str) -> Value {
    serde_json::from_str(&rbd(&format!("info {image} --format json"))).unwrap()
}

fn with_image<T>(f: &Fixture, image: &str, work: impl AsyncFnOnce(&Image) -> T) -> T {
    let (pool, name) = image.split_once('/').unwrap();
    f.runtime.block_on(async {
        let pool = f.cluster().pool(pool, None).await.unwrap();
        let image = Image::open(&pool, name, OpenMode::ReadWrite).await.unwrap();
        image.lock_acquire().await.unwrap();
        let result = work(&image).await;
        image.close().await.unwrap();
        result
    })
}

/// Writes `len` bytes to an image and to `model`. No two blocks of one `seed` are equal.
fn write(f: &Fixture, image: &str, model: &mut [u8], (offset, len): (usize, usize), seed: u32) {
    let data: Vec<u8> =
        (offset / 4..(offset + len) / 4).flat_map(|at| (at as u32 ^ (seed << 24)).to_le_bytes()).collect();
    model[offset..offset + len].copy_from_slice(&data);
    with_image(f, image, async |image| image.write_at(offset as u64, data).await.unwrap());
}

#[track_caller]
fn assert_content(f: &Fixture, image: &str, expected: &[u8]) {
    let found = with_image(f, image, async |image| image.read_at(0, DISK_BYTES).await.unwrap());
    assert!(found == expected, "{image} has other data");
}

/// Creates a disk that is full of data, with the `rbd create` options `layout`, and returns the data.
fn full_disk(f: &Fixture, name: &str, layout: &str) -> Vec<u8> {
    let mut data = vec![0; DISK_BYTES];
    rbd(&format!("create {name} --size {DISK_BYTES}B {layout}"));
    write(f, name, &mut data, (0, DISK_BYTES), 1);
    f.lus(&format!("lu add {name}")).message();
    data
}

/// The sum of the sizes of an image's own data objects.
fn stored_bytes(f: &Fixture, image: &str) -> u64 {
    let (info, pool) = (image_info(image), f.images());
    let size = |number: u64| {
        let object = format!("{}.{number:016x}", info["block_name_prefix"].as_str().unwrap());
        match f.runtime.block_on(pool.read(&object, ReadOp::new().stat())) {
            Err(error) if error.is_not_found() => 0,
            reply => reply.unwrap().stat.unwrap().size,
        }
    };
    (0..info["objects"].as_u64().unwrap()).map(size).sum()
}

fn remove(f: &Fixture, lu: &str) {
    rbd(&format!("snap purge {lu} --no-progress"));
    f.lus(&format!("lu rm {lu} --yes-i-really-mean-it")).message();
}

#[test]
fn first_small_write_to_a_clone_copies_one_of_its_own_objects() {
    let f = Fixture::new();
    let [gold, large, small] = names(["gold", "large", "small"]);
    let data = full_disk(&f, &gold, "");
    for (clone, option, copied) in [(&large, "--object-size 4M", 4 << 20), (&small, "", 1 << 20)] {
        let mut data = data.clone();
        f.lus(&format!("lu clone {gold} {clone} {option}")).message();
        write(&f, clone, &mut data, (5 * MIB + 8192, 4096), 2);
        assert_eq!(stored_bytes(&f, clone), copied);
        assert_content(&f, clone, &data);
    }
    assert!(
        f.lus(&format!("lu clone {gold} {small} --object-size 1M"))
            .failure(EEXIST)
            .contains("already exists")
    );
    assert!(
        f.lus(&format!("lu clone {gold} {large} --object-size 1M")).failure(EEXIST).contains("objects of 4")
    );
    // A repeated command accepts a clone with another size than the default.
    f.lus(&format!("lu clone {gold} {large} --if-not-exists")).message();
    [small, large, gold].iter().for_each(|lu| remove(&f, lu));
}

#[test]
fn rollback_and_flatten_keep_the_data_and_the_object_size_of_a_clone() {
    let f = Fixture::new();
    for (layout, object_size) in
        [("", MIB), ("--object-size 256K", 4 * MIB), ("--stripe-unit 2M --stripe-count 2", 512 << 10)]
    {
        let [gold, clone] = names(["gold", "clone"]);
        let mut data = full_disk(&f, &gold, layout);
        f.lus(&format!("lu clone {gold} {clone} --object-size {object_size}B")).message();
        write(&f, &clone, &mut data, (MIB - 4096, 8192), 2);
        f.lus(&format!("lu snap create {clone} before")).message();
        for range in [(MIB, 4096), (5 * MIB, 4096)] {
            write(&f, &clone, &mut data.clone(), range, 3);
        }
        f.lus(&format!("lu snap rollback {clone} before --yes-i-really-mean-it")).message();
        assert_content(&f, &clone, &data);

        f.lus(&format!("lu snap rm {clone} before")).message();
        write(&f, &clone, &mut data, (3 * MIB, 4096), 4);
        assert_content(&f, &clone, &data);

        f.lus(&format!("lu flatten {clone}")).message();
        remove(&f, &gold);
        assert_content(&f, &clone, &data);
        assert_eq!(image_info(&clone)["object_size"], object_size);
        remove(&f, &clone);
    }
}
