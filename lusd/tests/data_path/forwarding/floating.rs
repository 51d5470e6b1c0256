//! Tests of a floating portal that moves to another daemon. Writes sent through the old daemon must not overwrite those
//! sent through the new one, even if the host reconnects with a new ISID.

use lusd_tasks::view::{FloatingPortal, Portal, View};

use super::*;

const TAG: u16 = 0x1001;

/// Tells daemon `at` that its address is a floating portal, which it has held since map epoch `epoch`. With `None`, the
/// daemon does not hold the portal. Other daemons are not notified.
pub(super) fn hold(cluster: &Cluster, at: usize, epoch: Option<u64>) {
    let gateway = &cluster.gateways[at];
    let before = gateway.service.tasks.view();
    let portal = Portal { address: gateway.address, group_tag: TAG };
    gateway.service.tasks.publish(View {
        group_tag: before.group_tag,
        targets: before.targets.clone(),
        floating: vec![FloatingPortal { portal, held_since: epoch.map(Epoch) }],
        ..View::default()
    });
}

fn assert_stored(host: &mut Initiator, lba: u32, seed: u32) {
    assert!(host.run(&Command::read(lba, 8)).good().data == pattern(seed, 4096), "the old write has landed");
}

#[test]
fn delayed_write_from_the_old_portal_holder_is_discarded() {
    // The floating portal moves from daemon 1 to daemon 0, which owns the LU, or to daemon 2, which does not.
    for new_holder in [0, 2] {
        let cluster = Cluster::start(&limits());
        hold(&cluster, 1, Some(10));
        let mut old = cluster.gateways[1].session();
        cluster.network.delayed[1].store(true, SeqCst);
        old.submit(&write(0, 1));
        until("the write is in the link", || cluster.network.has_delayed.load(SeqCst));
        hold(&cluster, new_holder, Some(11));
        let mut new = cluster.gateways[new_holder].session();
        assert_ne!(old.isid, new.isid);
        new.run(&write(0, 2)).good();
        cluster.network.delayed[1].store(false, SeqCst);
        assert!(old.receive().is_err(), "the old session gets no response");
        assert_stored(&mut new, 0, 2);
    }
}

#[test]
fn write_through_the_new_portal_holder_waits_for_an_overlapping_write_from_the_old_one() {
    let cluster = Cluster::start(&limits());
    hold(&cluster, 1, Some(10));
    let mut old = cluster.gateways[1].session();
    cluster.hang.begin(0..4096);
    old.submit(&write(0, 1));
    until("the write hangs", || cluster.hang.count() == 1);
    hold(&cluster, 2, Some(11));
    let mut new = cluster.gateways[2].session();
    let newer = new.submit(&write(0, 2));
    new.run(&write(8, 2)).good();
    assert_eq!(cluster.hang.count(), 1, "the newer write waits outside the back end");
    cluster.end_hang(0);
    new.answer(newer).good();
    assert_stored(&mut new, 0, 2);
}

#[test]
fn daemon_drops_a_login_to_its_floating_portal_once_it_has_seen_a_newer_holder() {
    let cluster = Cluster::start(&limits());
    hold(&cluster, 2, Some(11));
    cluster.gateways[2].session().run(&write(0, 2)).good();
    hold(&cluster, 0, Some(10));
    let mut late = cluster.gateways[0].connect();
    late.send_login(&format!("InitiatorName={HOST}\0TargetName={TARGET}\0"));
    assert!(late.receive().is_err(), "the login is not answered");
}

#[test]
fn reservation_key_survives_a_floating_portal_move_if_the_host_keeps_its_isid() {
    let cluster = Cluster::start(&limits());
    hold(&cluster, 1, Some(10));
    let mut old = cluster.gateways[1].session();
    old.run(&pr_out(REGISTER, 0, 0, 7)).good();
    old.run(&pr_out(RESERVE, REGISTRANTS_ONLY, 7, 0)).good();
    hold(&cluster, 2, Some(11));
    let mut same = cluster.gateways[2].connect();
    same.isid = old.isid;
    let keys = same.login(HOST, TARGET, "").unwrap();
    assert!(keys.contains(&format!("TargetPortalGroupTag={TAG}")), "{keys:?}");
    same.clear_attentions(0);
    same.run(&write(0, 1)).good();
    assert!(conflicts(&cluster.gateways[2].session().run(&write(0, 2))), "another ISID is not registered");
}

#[test]
fn daemon_drops_connections_to_a_floating_portal_that_it_does_not_hold() {
    let cluster = Cluster::start(&limits());
    hold(&cluster, 1, None);
    let mut host = cluster.gateways[1].connect();
    let own_end = host.stream.local_addr().unwrap();
    assert!(host.receive().is_err());
    let tracked = cluster.gateways[1].service.tasks.sessions.floating_connections();
    assert!(tracked.into_values().eq([[own_end].into()]), "the real holder can reset the connection");
}
