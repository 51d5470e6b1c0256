//! A host with a read-only LUN mapping cannot disturb the host that writes, on the owner's path or on a forwarded one.

use lusd_tasks::view::TargetView;

use crate::forwarding::Cluster;
use crate::gateway::{HOST, OTHER_HOST, TARGET, limits, lun};
use crate::initiator::{Command, Initiator, pattern, tmf};
use crate::management::select_no_tas;
use crate::reservations::{
    CLEAR, PREEMPT, PREEMPT_AND_ABORT, REGISTER, RESERVE, conflicts, keys, pr_out, submit_until_r2t,
};

const WRITE_PROTECTED: (u8, u8, u8) = (7, 0x27, 0);
const FUNCTION_COMPLETE: u8 = 0;
const AUTHORIZATION_FAILED: u8 = 6;
const RESERVE_6: u8 = 0x16;
const RELEASE_6: u8 = 0x17;

/// Runs `test` twice with a read-write host and a read-only host. The read-write host logs in to the LU's owner. The
/// read-only host logs in to the owner in the first run, and to a forwarder in the second.
fn on_both_paths(test: impl Fn(&Cluster, &mut Initiator, &mut Initiator)) {
    for path in [0, 1] {
        let cluster = Cluster::start(&limits());
        for (index, gateway) in cluster.gateways.iter().enumerate() {
            let luns = || [(lun(0), cluster.units[index].clone())].into();
            let view = TargetView {
                open: true,
                host_luns: [(HOST.to_owned(), luns()), (OTHER_HOST.to_owned(), luns())].into(),
                read_only: [(OTHER_HOST.to_owned(), [lun(0)].into())].into(),
                ..TargetView::default()
            };
            gateway.publish_as(index as u16 + 1, [(TARGET.to_owned(), view)].into());
        }
        let mut writer = cluster.gateways[0].session();
        test(&cluster, &mut writer, &mut cluster.gateways[path].session_of(OTHER_HOST, ""));
    }
}

fn write() -> Command {
    Command::write(0, &pattern(1, 4096))
}

fn select_swp() -> Command {
    let mut command = select_no_tas();
    (command.data[8], command.data[9]) = (0x08, 0x40);
    command
}

#[test]
fn read_only_host_gets_write_protected_for_mode_select_reserve_and_register() {
    on_both_paths(|_, writer, reader| {
        let reserves = [Command::new(&[RESERVE_6]), Command::new(&[0x56]), pr_out(REGISTER, 0, 0, 7)];
        for command in [select_swp(), select_no_tas()].into_iter().chain(reserves) {
            assert_eq!(reader.fails(&command), WRITE_PROTECTED, "{:02x}", command.cdb[0]);
            writer.run(&write()).good();
        }
        assert_eq!(keys(reader), (0, vec![]));
        writer.run(&Command::new(&[RESERVE_6])).good();
    });
}

#[test]
fn read_only_host_reads_under_most_reservation_types_but_cannot_clear_or_preempt() {
    // The read-only host may read under every reservation type except Exclusive Access (3).
    for (kind, reads) in [(1, true), (3, false), (5, true), (6, true), (7, true), (8, true)] {
        on_both_paths(|_, writer, reader| {
            writer.run(&pr_out(REGISTER, 0, 0, 1)).good();
            writer.run(&pr_out(RESERVE, kind, 1, 0)).good();
            for service in [CLEAR, PREEMPT, PREEMPT_AND_ABORT] {
                assert_eq!(reader.fails(&pr_out(service, kind, 1, 1)), WRITE_PROTECTED);
            }
            assert_eq!(keys(reader), (1, vec![1]));
            assert_eq!(reader.run(&Command::read(0, 8)).status == 0, reads, "type {kind}");
            assert_ne!(reader.run(&write()).status, 0);
            writer.run(&write()).good();
        });
    }
}

#[test]
fn reset_from_a_read_only_host_does_not_affect_other_hosts() {
    for function in [tmf::LOGICAL_UNIT_RESET, tmf::TARGET_WARM_RESET, tmf::CLEAR_TASK_SET] {
        on_both_paths(|cluster, writer, reader| {
            writer.run(&select_no_tas()).good();
            writer.run(&Command::new(&[RESERVE_6])).good();
            reader.clear_attentions(0);
            reader.run(&Command::new(&[RELEASE_6])).good();
            let r2t = submit_until_r2t(writer, &write());
            assert_eq!(reader.tmf(function, 0), FUNCTION_COMPLETE);
            writer.answer_r2t(&r2t);
            writer.any_answer().1.good();
            writer.run(&Command::test_unit_ready()).good();
            assert!(!cluster.units[0].scsi.task_aborted_status(), "the mode page was reset");
            if function != tmf::CLEAR_TASK_SET {
                let (key, asc, _) = reader.fails(&Command::test_unit_ready());
                assert_eq!((key, asc), (6, 0x29), "the reader gets a unit attention for its reset");
            }
            assert!(conflicts(&reader.run(&Command::read(0, 8))), "the reservation was released");
        });
    }
}

#[test]
fn target_cold_reset_is_refused_for_read_only_hosts_and_hosts_without_luns() {
    on_both_paths(|cluster, writer, reader| {
        let mut stranger = cluster.gateways[0].session_of("iqn.2026-11.io.lus:stranger", "");
        for host in [reader, &mut stranger] {
            assert_eq!(host.tmf(tmf::TARGET_COLD_RESET, 0), AUTHORIZATION_FAILED);
            writer.run(&write()).good();
        }
    });
}

#[test]
fn disk_that_is_read_only_for_all_hosts_can_still_be_reserved_and_reset() {
    let cluster = Cluster::start(&limits());
    cluster.units[0].scsi.set_read_only(true);
    let (mut host, mut other) =
        (cluster.gateways[0].session(), cluster.gateways[1].session_of(OTHER_HOST, ""));
    host.run(&Command::new(&[RESERVE_6])).good();
    assert!(conflicts(&other.run(&Command::read(0, 8))));
    assert_eq!(other.tmf(tmf::LOGICAL_UNIT_RESET, 0), FUNCTION_COMPLETE);
    other.clear_attentions(0);
    other.run(&Command::read(0, 8)).good();
}
