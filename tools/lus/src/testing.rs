//! Builds LUS maps for the tests of command output.

use lus_map::change::daemon::Register;
use lus_map::change::lu::AddLu;
use lus_map::{Backend, Change, ImageSpec, Increment, LuId, LusMap, Origin, Refusal, Timestamp, change};
use uuid::Uuid;

use crate::cluster::facts::Facts;
use crate::cluster::state::State;

/// The cluster fsid of every test map.
pub(crate) const FSID: Uuid = Uuid::from_u128(0x19870b3c_8b62_466d_9486_786ae60cd7f7);

/// The author and time (the first second of 2026-11-21) of every test change to the map.
pub(crate) fn origin() -> Origin {
    Origin::new(Uuid::from_u128(1), Timestamp(1_795_219_200_000_000), "client.admin")
}

/// An empty map at epoch 1.
pub(crate) fn empty() -> LusMap {
    LusMap::create(&change::create(FSID, &origin())).unwrap()
}

/// Returns `map` with the change that `intent` computes applied to it.
pub(crate) fn then(map: &LusMap, intent: impl Fn(&LusMap, &Origin) -> Result<Change, Refusal>) -> LusMap {
    match intent(map, &origin()).unwrap() {
        Change::Make { increment, .. } => map.apply(&increment).unwrap(),
        Change::Already { .. } => map.clone(),
    }
}

/// The map increment (one epoch's changes) that `intent` produces.
pub(crate) fn increment(
    map: &LusMap,
    intent: impl Fn(&LusMap, &Origin) -> Result<Change, Refusal>,
) -> Increment {
    match intent(map, &origin()).unwrap() {
        Change::Make { increment, .. } => increment,
        Change::Already { message } => panic!("nothing to do: {message}"),
    }
}

/// Returns `map` with daemon `id` registered. `nonce` goes into the address of the daemon's RADOS client.
pub(crate) fn with_daemon(map: &LusMap, id: &str, nonce: u32) -> LusMap {
    let request = Register {
        id: id.parse().unwrap(),
        portals: vec!["192.0.2.1:3260".parse().unwrap()],
        hostname: "gw1".into(),
        version: "0.1.0".into(),
        control_addr: format!("192.0.2.1:0/{nonce}").parse().unwrap(),
        data_addrs: Vec::new(),
        peer: None,
    };
    then(map, |map, origin| change::daemon::register(map, origin, &request))
}

/// Returns `map` with daemon `id` as the leader.
pub(crate) fn led(map: &LusMap, id: &str) -> LusMap {
    let key = map.daemon(&id.parse().unwrap()).unwrap().key();
    then(map, |map, origin| change::leader::take(map, origin, &key))
}

/// The id of test LU number `n`.
pub(crate) fn lu_id(n: u128) -> LuId {
    LuId(Uuid::from_u128(n))
}

/// Returns `map` with test LU number `n` added, backed by image `rbd/n`.
pub(crate) fn with_lu(map: &LusMap, n: u128) -> LusMap {
    let image = ImageSpec::new("rbd", "", &n.to_string()).unwrap();
    let request = AddLu::new(lu_id(n), Backend::Rbd { image, image_id: format!("1{n}") });
    then(map, |map, origin| change::lu::add(map, origin, &request))
}

/// Returns what `lus status` would observe for a 1 GiB LU in `state` that has no record and no RBD locks.
pub(crate) fn facts(state: State) -> Facts {
    Facts {
        size: Some(1 << 30),
        record: None,
        state,
        locks: Vec::new(),
        copy: false,
        unresponsive_pool: None,
        is_changing: false,
    }
}
