//! Small maps for the tests of this crate.

use std::time::Duration;

use uuid::Uuid;

use crate::change::daemon::{self, Register};
use crate::change::lu::AddLu;
use crate::change::{self, Change, Refusal};
use crate::increment::Origin;
use crate::map::LusMap;
use crate::model::Backend;
use crate::model::key::InstanceKey;
use crate::value::id::{ClientAddr, DaemonId, Epoch, LuId};
use crate::value::time::Timestamp;

/// The creation time of every test map.
pub(crate) const START: Timestamp = Timestamp(1_795_230_000_000_000);

pub(crate) fn id(name: &str) -> DaemonId {
    name.parse().unwrap()
}

/// The control client address of a daemon's first instance. The first letter of `name` determines the IP address.
pub(crate) fn addr(name: &str) -> ClientAddr {
    format!("10.0.0.{}:0/1", name.as_bytes()[0]).parse().unwrap()
}

/// An empty map at epoch 1.
pub(crate) fn first() -> LusMap {
    LusMap::create(&change::create(Uuid::from_u128(1), &origin(Epoch(1), START))).unwrap()
}

pub(crate) fn origin(epoch: Epoch, when: Timestamp) -> Origin {
    Origin::new(Uuid::from_u128(epoch.0.into()), when, "client.test")
}

/// Returns `map` with a change applied `seconds` after `START`. The change carries the current leader term.
pub(crate) fn then(
    map: &LusMap,
    seconds: u64,
    request: impl FnOnce(&LusMap, &Origin) -> Result<Change, Refusal>,
) -> LusMap {
    let when = Timestamp(START.0 + Duration::from_secs(seconds).as_micros() as u64);
    let origin = origin(map.epoch().next(), when).with_leader_term(map.meta().leader_term);
    match request(map, &origin).unwrap() {
        Change::Make { increment, .. } => {
            let next = map.apply(&increment).unwrap();
            assert_eq!(next.check(), Ok(()));
            next
        }
        Change::Already { message } => panic!("nothing to do: {message}"),
    }
}

pub(crate) fn registered(map: &LusMap, name: &str, control: ClientAddr) -> LusMap {
    let request = Register {
        id: id(name),
        portals: vec![],
        hostname: "host".to_owned(),
        version: "1".to_owned(),
        control_addr: control,
        data_addrs: vec![],
        peer: None,
    };
    then(map, 0, |map, origin| daemon::register(map, origin, &request))
}

/// A map in which the named daemons are up.
pub(crate) fn map_of(names: &[&str]) -> LusMap {
    names.iter().fold(first(), |map, name| registered(&map, name, addr(name)))
}

/// The key of the named daemon's current instance.
pub(crate) fn start(map: &LusMap, name: &str) -> InstanceKey {
    map.daemon(&id(name)).unwrap().key()
}

/// Returns `map` after daemon `name` has announced `crush_location`.
pub(crate) fn located(map: &LusMap, name: &str, crush_location: &str) -> LusMap {
    let (me, (locations, _)) = (start(map, name), crate::Location::parse_list(crush_location));
    then(map, 0, |map, origin| change::location::announce(map, origin, &me, &locations))
}

/// Returns `map` with daemon `name` as the leader.
pub(crate) fn led_by(map: &LusMap, name: &str) -> LusMap {
    let me = start(map, name);
    then(map, 0, |map, origin| change::leader::take(map, origin, &me))
}

/// Returns `map` with daemon `name` declared down.
pub(crate) fn without(map: &LusMap, name: &str) -> LusMap {
    let instance = map.daemon(&id(name)).unwrap().clone();
    let verdict = crate::liveness::watchers::Verdict {
        daemon: instance.id.clone(),
        up_from: instance.up_from,
        reason: "a test".to_owned(),
    };
    then(map, 0, |map, origin| daemon::declare_down(map, origin, &[verdict]))
}

/// Returns `map` with the LUs `null:u0` to `null:u<count - 1>` added.
pub(crate) fn with_units(map: &LusMap, count: u128) -> LusMap {
    (0..count).fold(map.clone(), |map, n| {
        let backend = Backend::Null { name: format!("u{n}").parse().unwrap(), size_bytes: 4096 };
        let request = AddLu::new(LuId(Uuid::from_u128(n + 1)), backend);
        then(&map, 0, |map, origin| change::lu::add(map, origin, &request))
    })
}

/// Settings for a property test that runs the same cases every time.
pub(crate) fn seeded(cases: u32) -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(33);
    proptest::test_runner::Config { cases, rng_seed, failure_persistence: None, ..Default::default() }
}
