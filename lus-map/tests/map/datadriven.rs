//! Runs the scripts in `tests/data/*.txt`, which list map changes and their expected output.
//!
//! Each block of a script has input lines, a line `----`, and the output up to an empty line. Every change is checked
//! against the invariants, reverted and replayed. `LUS_REWRITE=1` updates the expected output instead of comparing it.

use std::fmt::Write as _;
use std::str::FromStr;

use lus_map::change::daemon::{self, Register};
use lus_map::change::group::{self, LunsOnLeave, MapGroupLun, QuarantineContext};
use lus_map::change::lu::{self, AddLu};
use lus_map::change::lun::{self, MapLun, UnmapLun};
use lus_map::change::portals::{self, RestrictionScope};
use lus_map::change::{self, Change, Refusal, fence, flags, host, known, leader, placement, target};
use lus_map::events::events;
use lus_map::health::{health, status};
use lus_map::{
    Backend, BlockSize, ClientAddr, DaemonId, Epoch, Increment, InstanceKey, LimitsUpdate, Login,
    LoginWatermark, Logins, Lu, LuId, LuName, LusMap, Migration, Origin, PhysicalBlockSize, Timestamp,
    Verdict,
};
use uuid::Uuid;

struct World {
    map: LusMap,
    increments: Vec<Increment>,
    /// Seconds added by `wait` commands. Each change also advances the clock by a minute.
    waited: i64,
    logins: Logins,
}

impl World {
    fn new() -> Self {
        let increment = change::create(Uuid::from_u128(0xf51d), &origin(1, 0));
        let map = LusMap::create(&increment).expect("a first map");
        Self { map, increments: vec![increment], waited: 0, logins: Logins::default() }
    }

    fn past(&self, epoch: u64) -> LusMap {
        let mut map = self.map.clone();
        while map.epoch() > Epoch(epoch) {
            let at = usize::try_from(map.epoch().0).unwrap() - 1;
            map = map
                .revert(&self.increments[at], self.increments[at - 1].origin.when)
                .expect("the increment can be reverted");
        }
        map
    }

    fn make(&mut self, change: Result<Change, Refusal>) -> String {
        match change {
            Err(refusal) => format!("Error {}: {refusal}\n", errno_name(&refusal)),
            Ok(Change::Already { message }) => format!("{message} (nothing to do)\n"),
            Ok(Change::Make { increment, message }) => {
                let next = self.map.apply(&increment).expect("the increment applies");
                next.check().expect("every change keeps the invariants");
                let stored =
                    Increment::decode(increment.epoch, &increment.encode()).expect("the increment decodes");
                assert_eq!(stored, increment);
                let back =
                    next.revert(&increment, self.map.modified()).expect("the increment can be reverted");
                assert_eq!(back, self.map);
                self.map = next;
                self.increments.push(increment);
                format!("{message}\n")
            }
        }
    }

    fn run(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        let args = Args(&words);
        let (map, o) = (&self.map, &self.origin(&args));
        let change = match words[..2.min(words.len())] {
            ["target", "create"] => target::create(map, o, &args.at(2), args.has("--open")),
            ["target", "rm"] => target::remove(map, o, &args.at(2), args.has("--force")),
            ["host", "add"] => host::add(map, o, &args.at(2), &args.at(3)),
            ["host", "limit"] => host::limit(map, o, &args.at(2), &args.at(3), &args.limits()),
            ["host", "rm"] => host::remove(map, o, &args.at(2), &args.at(3), args.has("--force")),
            ["group", "add"] => {
                let (hosts, quarantine) = (args.list("hosts"), self.quarantine(&args));
                group::add(map, o, &args.at(2), &args.at(3), &hosts, quarantine)
            }
            ["group", "leave"] => {
                group::leave(map, o, (&args.at(2), &args.at(3)), &args.list("hosts"), args.luns())
            }
            ["group", "rm"] => {
                group::remove(map, o, (&args.at(2), &args.at(3)), args.luns(), args.has("--force"))
            }
            ["lun", "map"] if args.text("group").is_some() => {
                let (lun, group) = (args.option("lun"), args.option("group").unwrap());
                let read_only = args.has("--read-only");
                let request = MapGroupLun { target: args.at(2), group, lu: args.at(3), lun, read_only };
                group::map_lun(map, o, &request, self.quarantine(&args))
            }
            ["lun", "unmap"] if args.text("group").is_some() => {
                let group = args.option("group").unwrap();
                group::unmap_lun(map, o, (&args.at(2), &group), &args.at(3), args.option("lun"))
            }
            ["portals", "host"] => {
                portals::bind(map, o, &args.at(2), &RestrictionScope::Host(args.at(3)), &args.list("at"))
            }
            ["portals", "group"] => {
                portals::bind(map, o, &args.at(2), &RestrictionScope::Group(args.at(3)), &args.list("at"))
            }
            ["lu", "add"] => lu::add(map, o, &args.add_lu()),
            ["lu", "rm"] => lu::remove(map, o, &args.at(2), args.has("--force")),
            ["lu", "resize"] => lu::resize_volatile(map, o, &args.at(2), args.at(3)),
            ["lu", "limit"] => lu::limit(map, o, &args.at(2), &args.limits()),
            ["lu", "access"] => lu::set_read_only(map, o, &args.at(2), args.has("read-only")),
            ["lun", "map"] => {
                let (lun, host) = (args.option("lun"), args.option("host"));
                let (deleted, read_only) = (args.has("--deleted"), args.has("--read-only"));
                let request = MapLun { target: args.at(2), lu: args.at(3), lun, host, deleted, read_only };
                lun::map(map, o, &request, &self.logins)
            }
            ["lun", "unmap"] => {
                let (lun, host) = (args.option("lun"), args.option("host"));
                lun::unmap(map, o, &UnmapLun { target: args.at(2), lu: args.at(3), lun, host })
            }
            ["daemon", "register"] => daemon::register(map, o, &args.register()),
            ["daemon", "retire"] => daemon::retire(map, o, (&args.at(2), Epoch(args.at(3)))),
            ["daemon", "down"] => daemon::mark_down(map, o, (&args.at(2), Epoch(args.at(3))), "no beacon"),
            ["daemon", "opens"] => {
                daemon::add_data_addrs(map, o, (&args.at(2), Epoch(args.at(3))), &args.list("data"))
            }
            ["daemon", "closed"] => {
                daemon::remove_data_addrs(map, o, (&args.at(2), Epoch(args.at(3))), &args.list("data"))
            }
            ["daemon", "in"] => daemon::set_in(map, o, &args.at(2)),
            ["daemon", "out"] => daemon::set_out(map, o, &args.at(2)),
            ["daemon", "drain"] => daemon::drain(map, o, &args.at(2)),
            ["daemon", "leave"] => {
                let start = &args.instances(map, 2)[0];
                daemon::leave(map, o, (&start.id, start.up_from))
            }
            ["daemon", "ends"] => {
                let start = &args.instances(map, 2)[0];
                daemon::retire(map, o, (&start.id, start.up_from))
            }
            ["daemon", "rm"] => daemon::rm(map, o, &args.at(2), args.has("--force")),
            ["leader", "take"] => leader::take(map, o, &args.instances(map, 2)[0]),
            ["leader", "resign"] => leader::resign(map, o, &args.instances(map, 2)[0]),
            ["verdict", _] => daemon::declare_down(map, o, &args.verdicts(map)),
            ["failover"] | ["failover", _] => placement::failover(map, o),
            ["rebalance"] | ["rebalance", _] => placement::rebalance(map, o),
            ["lu", "move"] => lu::move_to(map, o, &args.at(2), &args.at(3)),
            ["lu", "pin"] => {
                let to = args.0.get(3).map(|id| id.parse().unwrap());
                lu::pin(map, o, &args.at(2), to.as_ref())
            }
            ["lu", "unpin"] => lu::unpin(map, o, &args.at(2)),
            ["lu", "retire"] => lu::retire(map, o, &args.at(2), args.has("--force")),
            ["lu", "release"] => lu::release(map, o, &args.at(2)),
            ["lu", "migrate"] => {
                let mut seen = map.lu_named(&args.at(2)).unwrap().clone();
                let migration = args.migration(&seen);
                if args.has("--late") {
                    seen.migration = None;
                }
                lu::migrate(map, o, &seen, &migration, args.has("--hold"))
            }
            ["lu", "migrating"] => {
                let unit = map.lu_named(&args.at(2)).unwrap().id;
                lu::resume_during_migration(
                    map,
                    o,
                    &unit,
                    &args.option("by").unwrap(),
                    args.found(map).first(),
                )
            }
            ["lu", "migrated"] => lu::finish_migration(
                map,
                o,
                &map.lu_named(&args.at(2)).unwrap().id,
                &args.option("by").unwrap(),
            ),
            ["lu", "forgotten"] => lu::abandon_migration(map, o, map.lu_named(&args.at(2)).unwrap()),
            ["lu", "taken-back"] => {
                let unit = map.lu_named(&args.at(2)).unwrap();
                let held = unit.migration.as_ref().and_then(|migration| migration.held);
                lu::expire_migration_hold(map, o, &unit.id, held.unwrap_or(o.when))
            }
            ["lu", "trash"] => lu::trash(map, o, &args.at(2), args.has("--force")),
            ["lu", "reacquire"] => lu::reacquire(map, o, &args.at(2), args.found(map).first()),
            ["found", ..] => lu::record_names(map, o, &args.found(map)),
            ["set", flag] => flags::set(map, o, flag.parse().unwrap()),
            ["unset", flag] => flags::unset(map, o, flag.parse().unwrap()),
            ["wait", seconds] => {
                self.waited += seconds.parse::<i64>().unwrap();
                return String::new();
            }
            ["daemon", "fenced"] => daemon::fenced(map, o, &args.list("addrs"), args.option("at").unwrap()),
            ["fence", addr] => {
                fence::note(map, o, &addr.parse().unwrap(), "had the lock of rbd/x: taken over")
            }
            ["login", _] => {
                let login = Login {
                    target: args.at(1),
                    initiator: args.at(2),
                    daemon: args.at(3),
                    since: map.epoch(),
                    when: o.when,
                };
                self.logins.insert(login);
                return String::new();
            }
            ["logout", _] => {
                self.logins.remove(&args.at(1), &args.at::<String>(2), &args.at(3));
                return String::new();
            }
            ["listed", _] => {
                let epoch = map.epoch();
                args.instances(map, 1)
                    .into_iter()
                    .for_each(|daemon| self.logins.set_watermark(LoginWatermark { daemon, epoch }));
                return String::new();
            }
            ["release"] => known::release(map, o, &self.logins),
            ["place"] => placement::place_unplaced(map, o),
            _ => return self.query(&args),
        };
        self.make(change)
    }

    fn quarantine(&self, args: &Args<'_>) -> QuarantineContext<'_> {
        QuarantineContext { logins: &self.logins, deleted: args.has("--deleted") }
    }

    /// The author and time of the next change. The script argument `term=N` adds leader term N, and `term=now` the
    /// map's current term.
    fn origin(&self, args: &Args<'_>) -> Origin {
        let origin = origin(self.map.epoch().0 + 1, self.waited);
        let term = match args.text("term") {
            Some("now") => Some(self.map.meta().leader_term),
            _ => args.option("term"),
        };
        Origin { leader_term: term, ..origin }
    }

    fn query(&self, args: &Args<'_>) -> String {
        match args.0 {
            ["dump"] => self.map.to_string(),
            ["dump", epoch] => self.past(epoch.parse().unwrap()).to_string(),
            ["json"] => format!("{}\n", serde_json::to_string_pretty(&self.map).unwrap()),
            ["log"] => self.increments.iter().fold(String::new(), |mut out, increment| {
                writeln!(out, "{} {} {}", increment.epoch, increment.origin.who, increment.why).unwrap();
                out
            }),
            ["places"] => self.map.placements().fold(String::new(), |mut out, placement| {
                writeln!(out, "{placement}").unwrap();
                out
            }),
            ["daemons"] => self.map.daemons().fold(String::new(), |mut out, daemon| {
                writeln!(out, "{daemon}").unwrap();
                out
            }),
            ["events", epoch] => {
                let after: usize = epoch.parse().unwrap();
                let events = events(&self.increments[after..]).unwrap();
                events.iter().fold(String::new(), |mut out, event| {
                    writeln!(out, "{event}").unwrap();
                    out
                })
            }
            ["health"] => {
                let checks = health(&self.map, [], self.origin(args).when);
                checks.iter().fold(format!("{}\n", status(&checks)), |mut out, check| {
                    writeln!(out, "{check}").unwrap();
                    out
                })
            }
            ["keys"] => self.map.raw_entries().fold(String::new(), |mut out, (key, raw)| {
                writeln!(out, "{key} {} bytes", raw.len()).unwrap();
                out
            }),
            ["view", target, initiator] => {
                let (target, initiator) = (target.parse().unwrap(), initiator.parse().unwrap());
                let mut out = format!("admitted {}\n", self.map.admits(&target, &initiator));
                for (lun, lu) in self.map.view(&target, &initiator) {
                    writeln!(out, "{lun} {}", lu.name()).unwrap();
                }
                out
            }
            ["diff", epoch] => {
                let diff = self.past(epoch.parse().unwrap()).diff(&self.map);
                let mut out = format!("{} to {}, meta {}\n", diff.from, diff.to, diff.meta);
                let counts = |kind, a: usize, r: usize, c: usize| format!("{kind} +{a} -{r} ~{c}\n");
                macro_rules! count {
                    ($($kind:ident),+) => {$(
                        let d = &diff.$kind;
                        out += &counts(stringify!($kind), d.added.len(), d.removed.len(), d.changed.len());
                    )+};
                }
                count!(daemons, targets, hosts, groups, luns, lus, placements);
                out
            }
            words => panic!("no such input: {words:?}"),
        }
    }
}

/// The ID, time and author of the change that creates `epoch`. The time is `epoch` minutes plus `waited` seconds after
/// a fixed start.
fn origin(epoch: u64, waited: i64) -> Origin {
    let minute = (1_795_230_000_000_000 + epoch * 60_000_000).strict_add_signed(waited * 1_000_000);
    Origin::new(Uuid::from_u128(epoch.into()), Timestamp(minute), "client.admin")
}

struct Args<'a>(&'a [&'a str]);

impl Args<'_> {
    fn at<T: FromStr<Err: std::fmt::Debug>>(&self, index: usize) -> T {
        self.0[index].parse().unwrap()
    }

    fn has(&self, flag: &str) -> bool {
        self.0.contains(&flag)
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    fn option<T: FromStr<Err: std::fmt::Debug>>(&self, name: &str) -> Option<T> {
        self.text(name).map(|text| text.parse().unwrap())
    }

    fn list<T: FromStr<Err: std::fmt::Debug>>(&self, name: &str) -> Vec<T> {
        let texts = self.text(name).unwrap_or_default().split(',').filter(|text| !text.is_empty());
        texts.map(|text| text.parse().unwrap()).collect()
    }

    /// Parses a list of daemon instances. `a.4,b` means the instance of a from epoch 4 and the latest instance of b.
    fn instances(&self, map: &LusMap, index: usize) -> Vec<InstanceKey> {
        let one = |text: &str| match text.split_once('.') {
            Some((id, up_from)) => {
                InstanceKey { id: id.parse().unwrap(), up_from: Epoch(up_from.parse().unwrap()) }
            }
            None => map.daemon(&text.parse().unwrap()).unwrap().key(),
        };
        self.0[index].split(',').map(one).collect()
    }

    fn verdicts(&self, map: &LusMap) -> Vec<Verdict> {
        let one = |key: InstanceKey| {
            let reason = format!("no watch of {}", key.id);
            Verdict { daemon: key.id, up_from: key.up_from, reason }
        };
        self.instances(map, 1).into_iter().map(one).collect()
    }

    fn luns(&self) -> LunsOnLeave {
        if self.has("--keep-luns") { LunsOnLeave::Keep } else { LunsOnLeave::Unmap }
    }

    /// Parses limits such as `iops=1000 bandwidth=none burst=10`, or `off`.
    fn limits(&self) -> LimitsUpdate {
        let limit = |name| {
            self.text(name).map(|text| (text != "none").then(|| text.parse::<u64>().expect("a number")))
        };
        if self.has("off") {
            return LimitsUpdate::NONE;
        }
        LimitsUpdate {
            iops: limit("iops"),
            bandwidth: limit("bandwidth"),
            read_iops: limit("read-iops"),
            write_iops: limit("write-iops"),
            read_bandwidth: limit("read-bandwidth"),
            write_bandwidth: limit("write-bandwidth"),
            burst_s: self.option("burst"),
        }
    }

    fn add_lu(&self) -> AddLu {
        let size_bytes = self.option("size").unwrap_or(1 << 20);
        let backend = match self.at(2) {
            LuName::Rbd(image) => {
                Backend::Rbd { image, image_id: self.option("image_id").expect("image_id=...") }
            }
            LuName::Ram(name) => Backend::Ram { name, size_bytes },
            LuName::Null(name) => Backend::Null { name, size_bytes },
        };
        let mut request = AddLu::new(LuId(Uuid::from_u128(self.option("id").expect("id=..."))), backend);
        request.block_size = BlockSize::new(self.option("block").unwrap_or(512)).unwrap();
        request.physical_block_size =
            self.option("physical").map(|bytes| PhysicalBlockSize::new(bytes).expect("physical=..."));
        (request.wwn, request.serial) = (self.option("wwn"), self.option("serial"));
        (request.vendor, request.product) = (self.option("vendor"), self.option("product"));
        request.settings.read_only = self.has("ro");
        request
    }

    /// Builds a migration of the LU `unit` to the image that the fourth word of the script line names.
    fn migration(&self, unit: &Lu) -> Migration {
        let LuName::Rbd(to) = self.at(3) else { panic!("expected an image name") };
        let (from, from_id) = match (&unit.migration, &unit.backend) {
            (Some(migration), _) => (migration.from.clone(), migration.from_id.clone()),
            (None, Backend::Rbd { image, image_id }) => (image.clone(), image_id.clone()),
            _ => (to.clone(), String::new()),
        };
        let (data_pool, by) = (self.option("data"), self.option("by").unwrap());
        Migration { to, data_pool, held: None, from, from_id, from_pool_id: unit.pool_id, by, abort: None }
    }

    /// Parses `images=`, a list of `LU=IMAGE_ID=POOL/IMAGE`. All images get pool ID 7.
    fn found(&self, map: &LusMap) -> Vec<lu::FoundImage> {
        let one = |text: &str| {
            let mut parts = text.split('=');
            let mut next = || parts.next().expect("UNIT=IMAGE_ID=POOL/IMAGE");
            let (unit, image_id) = (LuId(Uuid::from_u128(next().parse().unwrap())), next().to_owned());
            let LuName::Rbd(image) = next().parse().unwrap() else { panic!("expected an image name") };
            assert!(map.lu(&unit).is_some() || unit.0.as_u128() > 90, "no such unit");
            lu::FoundImage { lu: unit, image_id, image, pool_id: 7 }
        };
        self.list::<String>("images").iter().map(|text| one(text)).collect()
    }

    fn register(&self) -> Register {
        let id: DaemonId = self.at(2);
        Register {
            hostname: format!("host-{id}"),
            id,
            portals: self.list("portals"),
            version: "0.1.0".to_owned(),
            control_addr: self.option("control").expect("control=..."),
            data_addrs: self.list::<ClientAddr>("data"),
            peer: self.option("peer"),
        }
    }
}

fn run_script(path: &std::path::Path) -> Result<(), String> {
    let script = std::fs::read_to_string(path).unwrap();
    let mut world = World::new();
    let (mut out, mut input, mut lines) = (String::new(), Vec::new(), script.lines());
    while let Some(line) = lines.next() {
        if line != "----" {
            out += &format!("{line}\n");
            if !line.is_empty() && !line.starts_with('#') {
                input.push(line);
            }
            continue;
        }
        lines.by_ref().find(|line| line.is_empty());
        let output: String = input.drain(..).map(|line| world.run(line)).collect();
        out += &format!("----\n{output}\n");
    }
    assert!(input.is_empty(), "{}: input without ----", path.display());
    replay(&world);
    if std::env::var_os("LUS_REWRITE").is_some() {
        std::fs::write(path, out.trim_end().to_owned() + "\n").unwrap();
    } else if out.trim_end() != script.trim_end() {
        let same = out.lines().zip(script.lines()).take_while(|(a, b)| a == b).count();
        let (came, wanted) = (out.lines().nth(same), script.lines().nth(same));
        return Err(format!("{}:{}\n   came {came:?}\n wanted {wanted:?}", path.display(), same + 1));
    }
    Ok(())
}

/// Asserts that replaying all increments and decoding all entries both reproduce the map.
fn replay(world: &World) {
    let mut map = LusMap::create(&world.increments[0]).unwrap();
    for increment in &world.increments[1..] {
        map = map.apply(increment).unwrap();
    }
    assert_eq!(map, world.map);
    let stored: Vec<(String, &[u8])> = map.raw_entries().map(|(key, raw)| (key.to_string(), raw)).collect();
    let whole = stored.iter().map(|(key, raw)| (key.as_str(), *raw));
    assert_eq!(LusMap::decode(map.epoch(), map.modified(), whole).unwrap(), world.map);
}

#[test]
fn map_change_scripts_in_tests_data_produce_their_recorded_output() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data");
    let mut paths: Vec<_> = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty());
    let failures: Vec<String> = paths.iter().filter_map(|path| run_script(path).err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The name of the errno, as in `Error ENOENT: ...`.
pub(crate) fn errno_name(refusal: &Refusal) -> &'static str {
    match refusal.errno() {
        1 => "EPERM",
        2 => "ENOENT",
        16 => "EBUSY",
        17 => "EEXIST",
        22 => "EINVAL",
        28 => "ENOSPC",
        112 => "EHOSTDOWN",
        116 => "ESTALE",
        other => panic!("unexpected errno {other}"),
    }
}
