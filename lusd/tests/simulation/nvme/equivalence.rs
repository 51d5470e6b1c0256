//! Runs one seeded script at the owner and through a forwarder. The hosts must get the same results, and the disks the same changes.
//!
//! These differences are permitted, and no others:
//! * A command takes longer through a forwarder.
//! * Either path may return a path error, after which the host repeats the command.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::rc::Rc;
use std::time::Duration;

use fastrand::Rng;
use lus_load::nvme::request::{Request, op};
use lus_map::Limits;

use super::command::{Command, Op, reservation, reserve, status};
use super::fabric::{Fabric, simulate};
use super::host::Path;
use super::{DISKS, seeds, sleep_ms};
use crate::data_path::cluster::{Revocation, SHARDS};
use crate::data_path::disk::{BLOCK_BYTES, pattern};
use crate::sim::lock;
use crate::tests::check_in_parallel;

const SEEDS: u64 = 3;
const STEPS: u64 = 150;
const OWNER: usize = 0;
const FORWARDER: usize = 1;

/// A step of the script, with its statuses and the data that it read.
type Outcome = (String, Vec<(u16, bool, Vec<u8>)>);

/// Returns a command for `disk`, or the two halves of a fused one.
fn draw_requests(rng: &mut Rng, cluster: &Fabric, disk: usize, number: u64) -> Vec<Request> {
    const RESERVATION_REPORT: u8 = 0x0e;
    let (nsid, extent) = (cluster.nsid(disk), rng.usize(..3));
    let command = |op| Command { op, disk, extent, number };
    let stored = lock(&cluster.lus[disk].disk).number_in(extent);
    let expected = stored + rng.u64(..=1);
    let data = pattern(disk, expected, BLOCK_BYTES);
    let compare = Request::blocks(op::COMPARE, nsid, command(Op::Read).lba(), 1).writing(data);
    let (keys, rtype) = ([rng.u64(1..=2), rng.u64(1..=2)], rng.u32(1..=6) << 8);
    vec![match rng.u8(..20) {
        0..=2 => command(Op::Read).request(nsid),
        3 => {
            let source = rng.usize(..DISKS);
            command(Op::Copy { disk: source, nsid: cluster.nsid(source) }).request(nsid)
        }
        4 | 5 => command(Op::Write([1, 8, 512][rng.usize(..3)])).request(nsid),
        6 => command(Op::WriteZeroes).request(nsid),
        7 => command(Op::Deallocate).request(nsid),
        8 => compare,
        9 => {
            let fused = command(Op::CompareAndWrite(expected));
            return fused.compare(nsid).into_iter().chain([fused.request(nsid)]).collect();
        }
        10 => Request::new(op::FLUSH, nsid),
        11 => {
            Command { extent: 1 << 20, ..command([Op::Read, Op::Write(1), Op::Deallocate][rng.usize(..3)]) }
                .request(nsid)
        }
        12 | 13 => reserve(reservation::REGISTER, nsid, [0, 1, 2, 0x0a, 0x0a][rng.usize(..5)], keys),
        14..=16 => reserve(reservation::ACQUIRE, nsid, rng.u32(..=2) | rtype, keys),
        17 => reserve(reservation::RELEASE, nsid, rng.u32(..=1) | rtype, keys),
        _ => Request::new(RESERVATION_REPORT, nsid).dword(10, 63).dword(11, 1).reading(256),
    }]
}

/// Changes the hosts' access or a QoS limit, or takes a snapshot.
async fn administer(rng: &mut Rng, cluster: &Fabric, host: usize, disk: usize) {
    let mut revoked = cluster.map.borrow().revoked.clone();
    let mut toggle = |how| match revoked.iter().position(|(_, it)| discriminant(it) == discriminant(&how)) {
        Some(index) => _ = revoked.remove(index),
        None => revoked.push((host, how)),
    };
    let mut rate = || rng.choice([0, 0, 0, 0, 20]).and_then(std::num::NonZero::new);
    let limits = Limits { iops: rate(), read_iops: rate(), write_iops: rate(), ..Limits::default() };
    match rng.u8(..5) {
        0 => toggle(Revocation::Unmap { lun: disk }),
        1 => toggle(Revocation::ReadOnly { lun: disk }),
        2 => cluster.limit(disk, limits),
        3 => cluster.change_map(0, |map| map.limited = Some((host, limits))).await,
        _ => _ = cluster.snapshot(disk, true, Duration::from_millis(1)).await,
    }
    cluster.change_map(0, |map| map.revoked = revoked).await;
    // The hosts scan their namespaces meanwhile.
    sleep_ms(100).await;
}

async fn step(rng: &mut Rng, cluster: &Fabric, paths: &[Rc<Path>], number: u64) -> Outcome {
    const RESERVATION_NOTIFICATION_LOG: u8 = 0x80;
    let (path, disk) = (&paths[rng.usize(..paths.len())], rng.usize(..DISKS));
    let (queue, requests) = match rng.u8(..12) {
        0 => {
            administer(rng, cluster, path.host, disk).await;
            return (format!("step {number}: {:?}", cluster.map.borrow()), Vec::new());
        }
        1 => (&path.admin, vec![Request::get_log(RESERVATION_NOTIFICATION_LOG, 64)]),
        _ => (&path.queues[rng.usize(..SHARDS)], draw_requests(rng, cluster, disk, number)),
    };
    let (host, entry) = (path.host, requests[0].entry);
    let name = format!("step {number}: host {host}, disk {disk}, {:02x}h {:02x?}", entry[0], &entry[40..44]);
    loop {
        let mut results = Vec::new();
        for responded in Vec::from_iter(requests.iter().map(|request| queue.submit(request.clone()))) {
            let response = responded.await.expect("the controller lasts");
            results.push((response.status, response.do_not_retry, response.data));
        }
        cluster.sim.note(|| format!("{name}: {:03x?}", results.iter().map(|it| it.0).collect::<Vec<_>>()));
        if !results.iter().any(|(status, ..)| status::is_path_error(*status)) {
            return (name, results);
        }
    }
}

/// Runs the script with all controllers at `daemon`. Returns the steps' outcomes, and then those of the disks.
fn run(seed: u64, daemon: usize) -> Result<Vec<Outcome>, String> {
    let (mut rng, mut outcomes) = (Rng::with_seed(seed), Vec::new());
    let disks = simulate(seed, async |cluster: Rc<Fabric>| {
        let mut paths = Vec::new();
        for host in [0, 0, 1] {
            paths.push(Path::connect(&cluster, host, daemon).await.unwrap());
        }
        for number in 1..=STEPS {
            outcomes.push(step(&mut rng, &cluster, &paths, number).await);
        }
        for disk in 0..DISKS {
            outcomes.push((format!("{:?}", cluster.records.read(disk).await.reservations), Vec::new()));
        }
    })?;
    for disk in disks {
        let changes = Vec::from_iter(disk.steps.iter().map(|step| (step.written.start, step.number)));
        outcomes.push((format!("{changes:?}"), Vec::new()));
    }
    Ok(outcomes)
}

#[test]
fn script_has_the_same_results_at_the_owner_and_through_a_forwarder() {
    let (seeds, seen) = (seeds(SEEDS), std::sync::Mutex::new(BTreeSet::new()));
    let compare = |seed| {
        let (direct, forwarded) = (run(seed, OWNER)?, run(seed, FORWARDER)?);
        lock(&seen).extend(direct.iter().flat_map(|(_, results)| results).map(|(status, ..)| *status));
        match direct.iter().zip(&forwarded).find(|(a, b)| a != b) {
            Some((a, b)) => Err(format!("LUS_SIM_SEED={seed}:\n  owner:     {a:x?}\n  forwarder: {b:x?}")),
            None => Ok(()),
        }
    };
    let errors = check_in_parallel(&seeds, |&seed| compare(seed).err());
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    let refusals = [status::INVALID_NAMESPACE, status::WRITE_PROTECTED, status::RESERVATION_CONFLICT];
    assert!((seeds.len() as u64) < SEEDS || lock(&seen).is_superset(&refusals.into()), "{seen:x?}");
}
