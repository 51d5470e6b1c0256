//! Registrations that belong to a host's name. Each session of these tests has a new ISID, as with QEMU.

use std::sync::Arc;
use std::time::Duration;

use lusd_scsi::ANY_ISID;
use lusd_tasks::view::View;

use super::{Cluster, drain_sense_codes, floating, write};
use crate::clock;
use crate::copy::copy;
use crate::gateway::{HOST, OTHER_HOST, TARGET, limits, until};
use crate::initiator::{Command, Initiator, pattern};
use crate::management::TASK_ABORTED;
use crate::reservations::{
    CLEAR, EXCLUSIVE_ACCESS, PREEMPT_AND_ABORT, REGISTER, REGISTRANTS_ONLY, RESERVE, conflicts, keys, pr_out,
    submit_until_r2t,
};

/// The owner of the first disk, and a forwarder.
const PATHS: [usize; 2] = [0, 1];
const REGISTER_AND_MOVE: u8 = 7;

/// Gives exactly `hosts` the setting, on all daemons.
fn set(cluster: &Cluster, hosts: &[&str]) {
    for gateway in &cluster.gateways {
        let before = gateway.service.tasks.view();
        let mut targets = before.targets.clone();
        targets.get_mut(TARGET).unwrap().register_by_name =
            Arc::new(hosts.iter().map(|&it| it.to_owned()).collect());
        gateway.service.tasks.publish(View { group_tag: before.group_tag, targets, ..View::default() });
    }
}

fn start(hosts: &[&str]) -> Cluster {
    let cluster = Cluster::start(&limits());
    set(&cluster, hosts);
    cluster
}

/// Returns a session of [`HOST`] that has registered the key 1 and has reserved the first disk.
fn holder(cluster: &Cluster, at: usize, kind: u8) -> Initiator {
    let mut host = cluster.gateways[at].session();
    host.run(&pr_out(REGISTER, 0, 0, 1)).good();
    host.run(&pr_out(RESERVE, kind, 1, 0)).good();
    host
}

/// Appends a TransportID to a PERSISTENT RESERVE OUT. Its length goes into the last four bytes of a list of `header` bytes.
fn with_transport_id(mut command: Command, header: usize, text: &str) -> Command {
    let length = (text.len() + 1).next_multiple_of(4);
    command.data.resize(header - 4, 0);
    command.data.extend((length as u32 + 4).to_be_bytes());
    command.data.extend([if text.contains(',') { 0x45 } else { 0x05 }, 0, 0, length as u8]);
    command.data.extend(text.bytes().chain(std::iter::repeat(0)).take(length));
    command.cdb[8] = command.data.len() as u8;
    command
}

#[test]
fn holder_keeps_its_reservation_in_each_new_session_only_with_the_setting() {
    for (at, is_on) in PATHS.into_iter().flat_map(|at| [(at, true), (at, false)]) {
        let cluster = start(if is_on { &[HOST] } else { &[OTHER_HOST] });
        let mut first = holder(&cluster, at, EXCLUSIVE_ACCESS);
        // The source and the destination of a live migration are logged in at the same time.
        let mut second = cluster.gateways[at].session();
        assert_eq!(conflicts(&second.run(&write(0, 1))), !is_on);
        first.run(&write(8, 2)).good();
        drop((first, second));
        let mut third = cluster.gateways[at].session();
        assert_eq!(conflicts(&third.run(&write(0, 3))), !is_on);
        assert!(conflicts(&cluster.gateways[at].session_of(OTHER_HOST, "").run(&write(0, 4))));
        assert!(conflicts(&cluster.gateways[2].session().run(&write(0, 5))), "another target port");
        if is_on {
            third.run(&pr_out(REGISTER, 0, 1, 9)).good();
            assert_eq!(keys(&mut third).1, [9]);
        }
    }
}

#[test]
fn holder_follows_its_floating_portal() {
    let cluster = start(&[HOST]);
    floating::hold(&cluster, 1, Some(10));
    let _first = holder(&cluster, 1, EXCLUSIVE_ACCESS);
    for (at, epoch) in [(0, 11), (2, 12)] {
        floating::hold(&cluster, at, Some(epoch));
        cluster.gateways[at].session().run(&write(0, 1)).good();
    }
}

#[test]
fn preempt_and_abort_ends_the_writes_of_all_sessions_and_tells_each() {
    for at in PATHS {
        let cluster = start(&[HOST]);
        let mut sessions = [holder(&cluster, at, REGISTRANTS_ONLY), cluster.gateways[at].session()];
        let mut rival = cluster.gateways[2].session_of(OTHER_HOST, "");
        rival.run(&pr_out(REGISTER, 0, 0, 2)).good();
        let r2ts =
            sessions.each_mut().map(|host| submit_until_r2t(host, &Command::write(0, &pattern(1, 4096))));
        rival.run(&pr_out(PREEMPT_AND_ABORT, REGISTRANTS_ONLY, 2, 1)).good();
        for host in &mut sessions {
            assert_eq!(drain_sense_codes(host), [(6, 0x2a, 5)], "REGISTRATIONS PREEMPTED");
            assert!(conflicts(&host.run(&write(8, 1))));
        }
        // Once the name has registered again, only the barrier keeps the old writes from the disk.
        cluster.gateways[at].session().run(&pr_out(REGISTER, 0, 0, 1)).good();
        for (host, r2t) in sessions.iter_mut().zip(r2ts) {
            // A forwarder learns of the preemption only when it has the data.
            if host.is_outstanding(r2t.tag()) {
                host.answer_r2t(&r2t);
            }
            assert_eq!(host.answer(r2t.tag()).status, TASK_ABORTED, "at daemon {at}");
        }
        assert!(rival.run(&Command::read(0, 16)).good().data == [0; 8192]);
    }
}

#[test]
fn reserve_6_belongs_to_its_session_and_ends_with_it() {
    for at in PATHS {
        let cluster = start(&[HOST]);
        let (mut first, mut second) = (cluster.gateways[at].session(), cluster.gateways[at].session());
        first.run(&Command::new(&[0x16])).good();
        second.run(&Command::new(&[0x17])).good();
        assert!(conflicts(&second.run(&write(0, 1))));
        first.logout();
        until("the reservation ends", || cluster.units[0].scsi.spc2_holder().is_none());
        second.run(&write(0, 1)).good();
    }
}

/// Daemon 1 runs the copy, and writes to daemon 0's disk.
#[test]
fn copy_of_another_session_has_the_holders_access() {
    for at in 0..3 {
        let mut cluster = Cluster::start(&limits());
        let second = cluster.add_disk(1);
        set(&cluster, &[HOST]);
        holder(&cluster, at, EXCLUSIVE_ACCESS).logout();
        let copy = copy(&[&second[1], &cluster.units[1]], &[(8, 0, 0)]).on(1);
        let mut host = cluster.gateways[at].session();
        host.run(&write(0, 1).on(1)).good();
        host.run(&copy).good();
        assert!(host.run(&Command::read(0, 8)).good().data == pattern(1, 4096));
        assert_eq!(cluster.gateways[at].session_of(OTHER_HOST, "").fails(&copy), (0x0a, 0x0d, 0x01));
    }
}

#[test]
fn spec_i_pt_and_register_and_move_register_the_name_of_a_host_that_is_not_logged_in() {
    let ids = [format!("{OTHER_HOST},i,0x800000000001"), OTHER_HOST.to_owned()];
    for (at, id) in PATHS.into_iter().flat_map(|at| ids.iter().map(move |id| (at, id))) {
        let cluster = start(&[HOST, OTHER_HOST]);
        let other_writes = || !conflicts(&cluster.gateways[at].session_of(OTHER_HOST, "").run(&write(0, 1)));
        let mut host = cluster.gateways[at].session();
        let mut register = with_transport_id(pr_out(REGISTER, 0, 0, 1), 28, id);
        register.data[20] = 0x08;
        host.run(&register).good();
        host.run(&pr_out(RESERVE, REGISTRANTS_ONLY, 1, 0)).good();
        assert!(other_writes());
        host.run(&pr_out(CLEAR, 0, 1, 0)).good();

        let mut host = holder(&cluster, at, EXCLUSIVE_ACCESS);
        let move_to = |id: &str| {
            let mut command = with_transport_id(pr_out(REGISTER_AND_MOVE, EXCLUSIVE_ACCESS, 1, 2), 24, id);
            command.data[19] = at as u8 + 1;
            command
        };
        assert_eq!(host.fails(&move_to(&format!("{HOST},i,0x800000000001"))), (5, 0x26, 0), "its own name");
        assert_eq!(
            host.fails(&move_to("iqn.2026-11.io.lus:third,i,0xc20000000000")),
            (5, 0x26, 0),
            "no setting"
        );
        host.run(&move_to(id)).good();
        assert!(other_writes() && conflicts(&host.run(&write(0, 1))));
    }
}

/// `lus` refuses such a change, but a host may register at the same moment, and a restore does not refuse it.
#[test]
fn change_of_the_setting_leaves_the_present_registrations_as_they_are() {
    for was_on in [true, false] {
        let cluster = start(if was_on { &[HOST] } else { &[] });
        let mut first = holder(&cluster, 1, REGISTRANTS_ONLY);
        set(&cluster, if was_on { &[] } else { &[HOST] });
        first.run(&write(0, 1)).good();
        let mut second = cluster.gateways[1].session();
        assert_eq!(conflicts(&second.run(&write(0, 1))), !was_on);
        second.run(&pr_out(REGISTER, 0, u64::from(was_on), 1)).good();
        let kinds = || {
            Vec::from_iter(
                cluster.units[0]
                    .scsi
                    .reservations()
                    .registrations
                    .iter()
                    .map(|it| it.initiator.isid == ANY_ISID),
            )
        };
        assert_eq!(kinds(), if was_on { vec![true] } else { vec![false; 2] });
        second.run(&pr_out(CLEAR, 0, 1, 0)).good();
        second.run(&pr_out(REGISTER, 0, 0, 1)).good();
        assert_eq!(kinds(), [!was_on]);
    }
}

#[test]
fn owner_reports_a_conflict_that_the_hosts_ended_session_has_caused() {
    for at in PATHS {
        let cluster = start(&[]);
        let lost = &cluster.gateways[0].service.tasks.lost_registrations;
        let hosts = || Vec::from_iter(lost.list(clock::now()).into_iter().map(|it| it.host));
        let mut first = holder(&cluster, at, REGISTRANTS_ONLY);
        let mut second = cluster.gateways[at].session();
        assert!(conflicts(&cluster.gateways[at].session_of(OTHER_HOST, "").run(&write(0, 1))));
        assert!(conflicts(&second.run(&write(0, 1))));
        assert!(hosts().is_empty(), "the registered session still exists");
        first.logout();
        until("the host is reported", || hosts() == [HOST]);
        second.run(&pr_out(REGISTER, 0, 0, 2)).good();
        assert_eq!(hosts(), [HOST]);
        if at == 0 {
            second.run(&pr_out(CLEAR, 0, 2, 0)).good();
            assert!(hosts().is_empty(), "the old key is gone");
        } else {
            assert!(lost.list(clock::now() + Duration::from_secs(601)).is_empty());
        }
    }
}
