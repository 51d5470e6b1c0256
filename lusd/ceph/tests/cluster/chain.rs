//! Tests that image headers and chains of clone parents, when read directly from RADOS, match what librbd wrote.

use lusd_ceph::{
    Chain, CreateOptions, Features, Image, MigrationState, Missing, OpenMode, Pool, SnapshotKind, UsedPool,
    WriteOp,
};

use crate::support::{image, pool, remove, unique};

const MIB: u64 = 1 << 20;

/// Snapshots `parent` as `base`, and opens a clone of that snapshot.
async fn clone_of(pool: &Pool, parent: &Image) -> Image {
    let name = unique("clone");
    parent.create_snapshot("base").await.unwrap();
    pool.clone_image(parent.name(), "base", pool, &name, None).await.unwrap();
    Image::open(pool, &name, OpenMode::ReadWrite).await.unwrap()
}

async fn chain(pool: &Pool, image: &Image) -> Chain {
    pool.image_chain(image.id(), &[]).await.unwrap()
}

fn ancestors(chain: &Chain) -> Vec<&str> {
    chain.ancestors.iter().map(|ancestor| ancestor.link.image_id.as_str()).collect()
}

/// Removes each of `images` in the given order, after removing its snapshots.
async fn remove_all(pool: &Pool, images: impl IntoIterator<Item = Image>) {
    for image in images {
        for snapshot in image.snapshots().await.unwrap() {
            image.remove_snapshot(&snapshot.name).await.unwrap();
        }
        remove(pool, image).await;
    }
}

#[tokio::test]
async fn image_header_read_directly_from_rados_matches_what_librbd_reports() {
    let (pool, name) = (pool().await, unique("header"));
    let options = CreateOptions {
        object_size: Some(MIB),
        stripe_unit: Some(MIB / 16),
        stripe_count: Some(4),
        ..CreateOptions::default()
    };
    pool.create_image(&name, 8 * MIB, options).await.unwrap();
    let striped = Image::open(&pool, &name, OpenMode::ReadWrite).await.unwrap();
    for image in [striped, image(&pool, "header", 8 * MIB).await] {
        let id = image.id().to_owned();
        image.set_metadata("asked", Some("1")).await.unwrap();
        image.set_metadata("other", Some("2")).await.unwrap();
        let header = pool.image_header(&id, &["asked", "unset"]).await.unwrap();
        assert_eq!((header.size, header.layout), (8 * MIB, image.layout()));
        assert_eq!(header.features, image.features().await.unwrap());
        assert_eq!(header.object_prefix, format!("rbd_data.{id}"));
        assert_eq!((header.data_pool_id, header.parent, header.migration), (None, None, None));
        assert_eq!(Vec::from_iter(header.metadata), [("asked".to_owned(), "1".to_owned())]);

        image.resize(16 * MIB, false).await.unwrap();
        let resized = pool.image_header(&id, &[]).await.unwrap();
        assert!(resized.size == 16 * MIB && resized.version > header.version, "{resized:?}");
        for value in [Some("3"), None] {
            pool.set_image_metadata(&id, "asked", value).await.unwrap();
            assert_eq!(image.metadata("asked").await.unwrap().as_deref(), value);
        }

        remove(&pool, image).await;
        assert!(pool.set_image_metadata(&id, "asked", Some("4")).await.unwrap_err().is_not_found());
        assert!(pool.image_chain(&id, &[]).await.unwrap_err().is_not_found());
    }
}

#[tokio::test]
async fn ancestor_chain_of_a_clone_ends_at_a_flattened_parent() {
    let pool = pool().await;
    let gold = image(&pool, "gold", MIB).await;
    let template = clone_of(&pool, &gold).await;
    let vm = clone_of(&pool, &template).await;
    let found = chain(&pool, &vm).await;
    assert_eq!(ancestors(&found), [template.id(), gold.id()]);
    assert_eq!(found.pools, [UsedPool { id: pool.id(), namespace: String::new(), writable: true }]);
    assert_eq!((found.parent_is_trashed, found.missing), (false, None));

    gold.remove_snapshot("base").await.unwrap();
    let [trashed] = &pool.snapshot_entries(gold.id()).await.unwrap()[..] else { panic!("one snapshot") };
    assert_eq!((trashed.kind, trashed.uses_parent), (SnapshotKind::Trashed, false));
    assert!(chain(&pool, &template).await.parent_is_trashed);
    assert!(!chain(&pool, &vm).await.parent_is_trashed, "only the grandparent's snapshot is");

    template.flatten(|_, _| {}).await.unwrap();
    assert_eq!(ancestors(&chain(&pool, &vm).await), [template.id()]);
    assert_eq!(chain(&pool, &template).await.header.parent, None);
    remove_all(&pool, [vm, template, gold]).await;
}

#[tokio::test]
async fn flattening_a_clone_without_deep_flatten_leaves_its_snapshots_linked_to_the_parent() {
    let pool = pool().await;
    let gold = image(&pool, "gold", MIB).await;
    let template = clone_of(&pool, &gold).await;
    template.update_features(Features::DEEP_FLATTEN, false).await.unwrap();
    let vm = clone_of(&pool, &template).await;
    template.flatten(|_, _| {}).await.unwrap();

    let flattened = chain(&pool, &template).await;
    assert!(flattened.ancestors.is_empty() && flattened.header.head_parent().is_none(), "{flattened:?}");
    assert_eq!(flattened.header.parent.unwrap().image_id, gold.id());
    let [base] = &pool.snapshot_entries(template.id()).await.unwrap()[..] else { panic!("one snapshot") };
    assert_eq!((&base.name[..], base.kind, base.uses_parent), ("base", SnapshotKind::User, true));
    assert_eq!(ancestors(&chain(&pool, &vm).await), [template.id(), gold.id()]);
    remove_all(&pool, [vm, template, gold]).await;
}

#[tokio::test]
async fn chain_of_a_migrating_image_reports_the_source_as_missing_if_its_header_is_deleted() {
    let (pool, to) = (pool().await, unique("to"));
    let old = image(&pool, "from", MIB).await;
    let (name, id) = (old.name().to_owned(), old.id().to_owned());
    old.close().await.unwrap();
    pool.prepare_migration(&name, &pool, &to, None).await.unwrap();
    let new = pool.image_id(&to).await.unwrap().unwrap();
    let found = pool.image_chain(&new, &[]).await.unwrap();
    let migration = found.header.migration.expect("a migration header");
    assert_eq!((&migration.id, migration.state), (&id, MigrationState::Prepared));
    assert_eq!((found.ancestors, found.missing), (vec![], None));

    let source = Image::header_object_of(&id);
    let saved = pool.snapshot(&source, "").await.unwrap().omap;
    pool.write(&source, WriteOp::new().remove()).await.unwrap();
    assert_eq!(pool.image_chain(&new, &[]).await.unwrap().missing, Some(Missing::Image(id)));
    pool.write(&source, WriteOp::new().omap_set(saved)).await.unwrap();

    pool.execute_migration(&to, |_, _| {}).await.unwrap();
    pool.commit_migration(&to, |_, _| {}).await.unwrap();
    assert_eq!(pool.image_header(&new, &[]).await.unwrap().migration, None);
    pool.remove_image(&to, |_, _| {}).await.unwrap();
}

#[tokio::test]
async fn clone_chain_reports_a_deleted_data_pool_or_parent_snapshot_as_missing() {
    const NO_POOL: i64 = 1 << 30;
    let pool = pool().await;
    let gold = image(&pool, "gold", MIB).await;
    let vm = clone_of(&pool, &gold).await;
    let header = gold.header_object();

    // Simulate a deleted data pool: the image header then holds the id of a pool that does not exist.
    pool.write(&header, WriteOp::new().omap_set([("data_pool_id", NO_POOL.to_le_bytes().to_vec())]))
        .await
        .unwrap();
    assert_eq!(chain(&pool, &gold).await.missing, Some(Missing::DataPool(NO_POOL)));
    assert_eq!(chain(&pool, &vm).await.missing, Some(Missing::Pool(NO_POOL)));
    pool.write(&header, WriteOp::new().omap_rm_keys(["data_pool_id"])).await.unwrap();

    let snapshots = pool.snapshot(&header, "snapshot_").await.unwrap().omap;
    pool.write(&header, WriteOp::new().omap_rm_keys(snapshots.keys().cloned())).await.unwrap();
    assert_eq!(chain(&pool, &vm).await.missing, Some(Missing::Image(gold.id().to_owned())));
    pool.write(&header, WriteOp::new().omap_set(snapshots)).await.unwrap();
    remove_all(&pool, [vm, gold]).await;
}
