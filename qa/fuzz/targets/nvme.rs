//! Fuzzes an NVMe/TCP queue with the driver of its property tests, and with raw bytes.

#![no_main]

#[path = "../../../lusd/nvme/tests/queue/host.rs"]
mod host;
#[path = "../../../lusd/nvme/tests/queue/random.rs"]
mod random;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let [mode, rest @ ..] = data else { return };
    random::run(rest, mode & 1 != 0);
    let mut host = host::Host::new(0, 0).connect(host::Command::connect((mode & 2).into()));
    host.unread.extend_from_slice(rest);
    while host.poll().is_some() {}
    host.replies();
});
