//! A controller that `lus host test` silences.

use super::{FORWARDER, Fabric, HOST, OWNER, SUBSYSTEM};
use crate::gateway::until;
use crate::silence::{drain, silence};

#[test]
fn silent_controller_keeps_its_sockets_and_its_write_precedes_the_retry() {
    for (silent, other) in [(OWNER, FORWARDER), (FORWARDER, OWNER)] {
        let fabric = Fabric::start();
        let (mut first, mut second) = (fabric.host(silent), fabric.host(other));
        fabric.hang_write(&mut first);
        let gateway = &fabric.cluster.gateways[silent];
        assert_eq!(silence(gateway, SUBSYSTEM, HOST, false).connections, 2);
        until("the controller has ended", || {
            gateway.service.tasks.sessions.list().iter().all(|it| it.nexus.via.is_some())
        });
        let streams = [&first.controller.admin.stream, &first.io.stream];
        assert!(streams.map(drain).iter().all(Option::is_some));
        fabric.assert_waits_for_hung_write(&mut second);
        assert_eq!(streams.map(drain), [Some(0); 2]);
        assert!(!silence(gateway, SUBSYSTEM, HOST, true).is_active);
        until("both queues are reset", || streams.map(drain) == [None; 2]);
        fabric.host(silent).assert_reads(0, &[0xbb; 4096]);
    }
}
