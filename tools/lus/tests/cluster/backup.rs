//! Tests of `lus map backup` and `lus map restore` against a real cluster.

use std::os::unix::fs::PermissionsExt;

use lus_map::backup::Backup;
use lus_map::change::lu::AddLu;
use lus_map::{Backend, Change, LuId, LuName, LusMap, MAP_OBJECT, Origin, Refusal, change};
use lusd_ceph::WriteOp;
use uuid::Uuid;

use crate::support::{CommandOutput, Fixture, IMAGES, OTHER_POOLS, rbd, unique};

const TARGET: &str = "iqn.2026-11.io.lus:kept";

/// Removes an object of the map's pool.
fn remove_object(f: &Fixture, object: &str) {
    let pool = f.runtime.block_on(f.cluster().pool(&f.map_pool, None)).unwrap();
    f.runtime.block_on(pool.write(object, WriteOp::new().remove())).unwrap();
}

fn first_line(output: &CommandOutput) -> &str {
    output.data().lines().next().unwrap_or_default()
}

#[test]
fn map_of_a_newer_version_is_not_replaced_like_a_lost_one() {
    let (f, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let file = dir.path().join("map.json").display().to_string();
    f.lus(&format!("target create {TARGET}")).message();
    f.lus(&format!("map backup {file}")).data();
    let map = f.runtime.block_on(f.store().load()).unwrap();
    // Appends a value to the field `required_features`.
    let meta = [map.raw(&lus_map::Key::Meta).unwrap(), b"\x22\x05newer"].concat();
    let pool = f.runtime.block_on(f.cluster().pool(&f.map_pool, None)).unwrap();
    f.runtime.block_on(pool.write(MAP_OBJECT, WriteOp::new().omap_set([("meta", meta)]))).unwrap();
    assert!(f.lus(&format!("map restore {file}")).failure(1).contains("does not have: newer"));
}

#[test]
fn lost_map_is_detected_and_restored_from_a_backup() {
    let f = Fixture::new();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("map.json");
    let (file, secrets) = (file.display().to_string(), format!("{}.secrets", file.display()));
    f.lus(&format!("target create {TARGET}")).message();
    f.lus("lu create ram:one 64M").data();
    f.lus("lu create ram:two 64M").data();
    f.lus(&format!("lun map {TARGET} ram:two --lun 7")).data();
    let password = dir.path().join("password");
    std::fs::write(&password, "correct horse battery\n").unwrap();
    let set = format!("target auth set {TARGET} -i {}", password.display());
    f.lus(&set).data();
    assert!(f.lus(&format!("map backup {file}")).data().is_empty());
    assert_eq!(std::fs::metadata(&secrets).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(!std::fs::read_to_string(&file).unwrap().contains("horse"));
    let before = [f.lus("lu ls -f json").json(), f.lus(&format!("lun ls {TARGET} -f json")).json()];

    // Create an LU record, as a daemon that served the LU would.
    let lus: Vec<LuId> = f.runtime.block_on(f.store().load()).unwrap().lus().map(|lu| lu.id).collect();
    f.runtime.block_on(f.records().read_or_create(&lus[0])).unwrap();
    remove_object(&f, MAP_OBJECT);
    assert_eq!(first_line(&f.lus("health")), "HEALTH_ERR the LUS map is lost");
    assert!(f.lus("-s").data().contains("the LUS map is lost"));
    for line in ["lu ls", "target create iqn.2026-11.io.lus:other", "lu create ram:three 64M", "init"] {
        assert!(f.lus(line).failure(2).contains("lus map restore"), "{line}");
    }

    let text = std::fs::read_to_string(&file).unwrap();
    let cut = dir.path().join("cut.json");
    std::fs::write(&cut, &text[..text.len() - 9]).unwrap();
    assert!(f.lus(&format!("map restore {}", cut.display())).failure(22).contains("is truncated"));
    let output = f.lus(&format!("map restore {file} {OTHER_POOLS}"));
    assert!(output.message().contains("2 logical units, 1 target"), "{output:?}");
    assert_eq!([f.lus("lu ls -f json").json(), f.lus(&format!("lun ls {TARGET} -f json")).json()], before);
    assert!(f.runtime.block_on(f.store().load()).unwrap().epoch().0 > 1_000_000);
    assert!(!f.lus("health detail").data().contains("LUS_MAP"));

    // Overwriting an existing map requires confirmation.
    f.lus("lu create ram:three 64M").data();
    assert!(f.lus(&format!("map restore {file}")).failure(1).contains("--yes-i-really-mean-it"));
    f.lus(&format!("map restore {file} --yes-i-really-mean-it")).message();
    assert_eq!(f.lus("lu ls -f json").json(), before[0]);
    assert_eq!(f.lus("map enable").message(), "the map is enabled");
}

#[test]
fn map_lost_and_restored_twice_gets_a_higher_epoch_than_daemons_saw_after_the_first_restore() {
    let f = Fixture::new();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("map.json").display().to_string();
    f.lus("lu create ram:one 64M").message();
    f.lus(&format!("map backup {file}")).message();
    let restore = || {
        remove_object(&f, MAP_OBJECT);
        f.lus(&format!("map restore {file} {OTHER_POOLS}")).message();
        f.runtime.block_on(f.store().load()).unwrap()
    };
    let lu = restore().lus().next().unwrap().id;

    let addr: lus_map::ClientAddr = "192.0.2.1:0/2".parse().unwrap();
    let (daemon, up_from) = f.register("a", "192.0.2.1:0/1", std::slice::from_ref(&addr));
    let (holder, records) = (lus_map::Holder { daemon, up_from, addr }, f.records());
    let record = f.runtime.block_on(records.read_or_create(&lu)).unwrap();
    f.runtime.block_on(records.write(&record, &record.claim(&holder).unwrap())).unwrap();
    let followed = f.runtime.block_on(f.store().load()).unwrap().epoch();
    assert!(restore().epoch() > followed);
}

#[test]
fn restore_on_another_cluster_does_not_attach_a_trashed_disk_to_an_image_of_the_same_name() {
    let f = Fixture::new();
    let names = ["kept", "trashed"].map(|kind| format!("{IMAGES}/{}", unique(kind)));
    let store = f.store();
    let then = |map: &LusMap, request: &dyn Fn(&LusMap, &Origin) -> Result<Change, Refusal>| match request(
        map,
        &store.origin(),
    )
    .unwrap()
    {
        Change::Make { increment, .. } => map.apply(&increment).unwrap(),
        Change::Already { message } => panic!("{message}"),
    };
    let mut map = LusMap::create(&change::create(Uuid::from_u128(7), &store.origin())).unwrap();
    for (n, name) in (1..).zip(&names) {
        let LuName::Rbd(image) = name.parse().unwrap() else { panic!("{name} is an image") };
        let request = AddLu::new(LuId(Uuid::from_u128(n)), Backend::Rbd { image, image_id: format!("a{n}") });
        map = then(&map, &|map, origin| change::lu::add(map, origin, &request));
    }
    map = then(&map, &|map, origin| change::target::create(map, origin, &"nqn.s".parse().unwrap(), false));
    let [kept, trashed] = &names;
    map = then(&map, &|map, origin| change::lu::trash(map, origin, &trashed.parse().unwrap(), false));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("map.json");
    std::fs::write(&file, Backup::new(map, 0).to_text()).unwrap();

    rbd(&format!("create {kept} --size 64M"));
    assert!(!f.lus(&format!("map restore {}", file.display())).message().contains("there is no image"));
    // Create an unrelated image with the trashed disk's name. Enabling the map must not attach the disk to it.
    rbd(&format!("create {trashed} --size 64M"));
    let enabled = f.lus("map enable");
    assert!(enabled.message().contains("nvme disconnect") && !enabled.message().contains("iSCSI"));
    let image_id = |name| f.lus(&format!("lu info {name} -f json")).json()["backend"]["image_id"].clone();
    assert_ne!(image_id(kept), "a1");
    assert_eq!(image_id(trashed), "a2");
    f.lus(&format!("lu rm {trashed} --yes-i-really-mean-it")).message();
    rbd(&format!("info {trashed}"));
    rbd(&format!("rm {trashed} --no-progress"));
    f.lus(&format!("lu rm {kept} --yes-i-really-mean-it")).message();
}
