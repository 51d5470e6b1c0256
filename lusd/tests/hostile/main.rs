//! Measures each attack's memory cost to a target in a separate process, and the latency that a well-behaved host sees.
//!
//! ```text
//! cargo test -p lusd --test hostile
//! ```
//!
//! The target is the daemon's data path with default limits, no pings and one `ram:` LU. The attacker connects from
//! 127.0.0.2. The well-behaved host connects from 127.0.0.1, and repeatedly logs in, writes, reads and logs out. Two
//! memory costs are measured: the growth of the target's peak RSS, and the peak size of its data buffers. After each
//! attack, the target must free all connections and buffers.

#![expect(clippy::print_stdout, reason = "this program prints its measurements")]

// Helpers shared with the data path tests. Not all of them are used here.
#[allow(dead_code)]
#[path = "../data_path/gateway.rs"]
mod gateway;
#[allow(dead_code)]
#[path = "../data_path/initiator.rs"]
mod initiator;

mod attack;
mod clock;
mod host;
mod target;

use std::time::{Duration, Instant};

use attack::ATTACKS;
use host::Host;
use target::Target;

/// The duration of each attack.
const ATTACK: Duration = Duration::from_millis(1500);
/// The limit for one round of login, write, read and logout. It equals the usual login timeout of initiators, and is generous because the
/// attack competes for CPU.
const WAIT_MAX: Duration = Duration::from_secs(15);
const MIB: f64 = (1 << 20) as f64;

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if words.iter().any(|word| word == target::SERVE) {
        return target::serve();
    }
    lusd::process::raise_open_files();
    let filters: Vec<_> = words.iter().filter(|word| !word.starts_with('-')).collect();
    let chosen = |name: &str| filters.is_empty() || filters.iter().any(|filter| name.contains(*filter));
    let (mut passed, mut filtered) = (0, 0);
    let row = |words: [&str; 7]| {
        let [name, connections, resident, bound, data, served, longest] = words;
        println!("{name:34} {connections:>11} {resident:>8} {bound:>8} {data:>8} {served:>6} {longest:>9}");
    };
    row(["attack", "connections", "resident", "bound", "data", "others", "longest"]);
    row(["", "at most", "MiB", "MiB", "MiB", "served", "ms"]);
    for (name, bound, attack) in ATTACKS {
        if !chosen(name) {
            filtered += 1;
            continue;
        }
        run(name, *bound, attack);
        passed += 1;
    }
    println!(
        "\ntest result: ok. {passed} passed; 0 failed; 0 ignored; 0 measured; {filtered} filtered out\n"
    );
}

/// Runs `attack` against a new target process. Panics if the target uses more memory than `bound`, delays the
/// well-behaved host for longer than `WAIT_MAX`, or leaks connections or buffers.
fn run(name: &str, bound: attack::Bound, attack: &attack::Attack) {
    let mut target = Target::start();
    // Warm up, so that one-time allocations are not counted.
    Host::serve_once(target.address);
    let before = target.reset_peak();
    let host = Host::start(target.address);
    let begun = Instant::now();
    let held = attack(target.address, begun + ATTACK);
    let served = host.stop();
    let state = target.state();
    let resident = target.peak().saturating_sub(before);
    let (resident_mib, data_mib) = (resident as f64 / MIB, state.data_peak as f64 / MIB);
    let bound_mib = bound.resident as f64 / MIB;
    let longest = served.longest;
    println!(
        "{name:34} {:11} {resident_mib:8.1} {bound_mib:8.1} {data_mib:8.1} {:6} {:9}",
        state.connections_peak,
        served.count,
        longest.as_millis()
    );
    assert!(resident <= bound.resident, "{name}: {resident_mib:.1} MiB are more than {bound_mib:.1}");
    assert!(state.data_peak <= bound.data, "{name}: {data_mib:.1} MiB of data");
    assert!(served.count > 0 && longest <= WAIT_MAX, "{name}: another host waited {longest:?}");
    drop(held);
    target.assert_freed_and_stop(name);
}
