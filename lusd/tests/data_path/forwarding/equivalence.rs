//! Every supported SCSI command gets the same response through a forwarder as from the owner, even after the host was
//! idle.

use std::time::Duration;

use lusd_block::lu::Unit;
use lusd_scsi::Row;

use super::Cluster;
use crate::clock::{coarsely, pass};
use crate::copy::copy;
use crate::gateway::HOST;
use crate::initiator::{Answer, Command, pattern};
use crate::reservations::{REGISTRANTS_ONLY, pr_out};
use crate::stale::{BUSY, MOMENT, SILENCE, limits_with_pings};

/// The number of sessions over which [`responses`] spreads the example commands. Kept small, because each forwarded
/// session adds two threads, which slow the virtual clock down.
const SESSIONS: usize = 12;

/// Builds a valid command for `row` of the table of supported SCSI commands. Any write data is sent as immediate data.
fn example(row: &Row, unit: &Unit) -> Command {
    let with = |fields: &[(usize, u8)], reads: u32, data: Vec<u8>| {
        let mut command = Command { reads, data, ..Command::new(&[row.opcode(), row.service_action_code()]) };
        fields.iter().for_each(|(at, value)| command.cdb[*at] = *value);
        command
    };
    // The CDB offset of the lowest byte of the transfer or allocation length, which depends on the CDB's size.
    let length = match row.usage.len() {
        6 => 4,
        10 => 8,
        12 => 9,
        _ => 13,
    };
    let list = |data: Vec<u8>| with(&[(length, data.len() as u8)], 0, data);
    let blocks = |count: u8, bytes| with(&[(length, count)], 0, pattern(row.opcode().into(), bytes));
    let command = match (row.opcode(), row.service_action_code()) {
        (0x48, 1) => list(vec![1, 0, 0, 1, 0]),
        (0x00 | 0x04 | 0x16 | 0x17 | 0x1d | 0x1e | 0x48 | 0x56 | 0x57, _) => with(&[], 0, vec![]),
        (0x1b | 0x2f | 0x34 | 0x35 | 0x8f | 0x90 | 0x91 | 0xaf, _) => blocks(1, 0),
        (0x08 | 0x28 | 0x88 | 0xa8, _) => with(&[(length, 1)], 512, vec![]),
        (0x0a | 0x2a | 0x2e | 0x41 | 0x8a | 0x8b | 0x8e | 0x93 | 0xaa | 0xae, _) => blocks(1, 512),
        (0x9c, _) => blocks(32, 16 << 10),
        (0x89, _) => with(&[(8, 1), (length, 1)], 0, vec![0; 1024]),
        (0x15, _) => with(&[(1, 0x10), (length, 4)], 0, vec![0; 4]),
        (0x55, _) => with(&[(1, 0x10), (length, 8)], 0, vec![0; 8]),
        (0x1a | 0x5a, _) => with(&[(2, 0x3f), (length, 255)], 255, vec![]),
        (0x1c, _) => with(&[(1, 1), (length, 255)], 255, vec![]),
        (0x25, _) => with(&[], 8, vec![]),
        (0x42, _) => list([&[0, 22, 0, 16][..], &[0; 15], &[8], &[0; 4]].concat()),
        (0x5f, action) => pr_out(action, REGISTRANTS_ONLY, 0, 0),
        (0x83, _) => copy(&[unit], &[(1, 0, 8)]),
        (0x03 | 0x12 | 0x37 | 0x4d | 0x5e | 0x84 | 0x9e | 0xa0 | 0xa3 | 0xb7, _) => {
            with(&[(length, 255)], 255, vec![])
        }
        _ => panic!("add an example of {}", row.name),
    };
    command.all_immediate()
}

/// Sends an example of every supported command to daemon `at`, and returns the responses. In each round, all
/// [`SESSIONS`] sessions stay idle for `pause` and then send one command each.
fn responses(at: usize, pause: Duration) -> Vec<Answer> {
    let cluster = Cluster::start(&limits_with_pings(Duration::from_secs(3600)));
    pass(MOMENT);
    let mut hosts: Vec<_> =
        (0..SESSIONS).map(|i| cluster.gateways[at].session_of(&format!("{HOST}{i}"), "")).collect();
    let mut answers = Vec::new();
    for (row, turn) in lusd_scsi::commands().iter().zip((0..SESSIONS).cycle()) {
        if turn == 0 {
            coarsely(|| pass(pause));
        }
        let host = &mut hosts[turn];
        let command = example(row, &cluster.units[at]);
        let mut answer = host.run(&command);
        // A late copy is refused, because it cannot lock all of its blocks.
        if !pause.is_zero() && row.name.starts_with("EXTENDED COPY") {
            assert_eq!(answer.status, BUSY, "{}", row.name);
            answer = host.run(&command);
        }
        if row.name.starts_with("RESERVE") {
            host.run(&Command::new(&[0x17])).good();
        }
        answers.push(answer);
    }
    answers
}

#[test]
fn owner_and_forwarder_give_the_same_response_to_each_supported_command() {
    let expected = responses(0, Duration::ZERO);
    for (row, answer) in lusd_scsi::commands().iter().zip(&expected) {
        // These commands may fail, because they depend on an earlier registration or copy in the same session.
        let may_fail =
            ["PERSISTENT RESERVE OUT", "RECEIVE COPY"].iter().any(|name| row.name.starts_with(name));
        assert!(answer.status == 0 || may_fail && answer.status != BUSY, "{}: {answer:?}", row.name);
    }
    for (at, pause) in [(1, Duration::ZERO), (0, SILENCE), (1, SILENCE)] {
        for ((row, expected), answer) in lusd_scsi::commands().iter().zip(&expected).zip(responses(at, pause))
        {
            assert_eq!(&answer, expected, "{} at daemon {at} after {pause:?}", row.name);
        }
    }
}
