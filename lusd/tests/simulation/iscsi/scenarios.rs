//! Sequences that random faults rarely produce. Like those, they are judged only by the history.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::sleep;

use super::host::{Command, Host, Journal, Op, Recovery};
use super::session::Initiator;
use crate::data_path::TIMEOUT_MIN;
use crate::data_path::cluster::{Cluster, bandwidth};
use crate::data_path::disk::EXTENTS;
use crate::data_path::network::Impairment;

const OPERATING_SYSTEM: Initiator = Initiator {
    is_synchronous: false,
    answers_pings: true,
    acknowledges_early: false,
    immediate_data: true,
    initial_r2t: false,
};
const FAULT_DURATION: Duration = Duration::from_secs(18);

#[derive(Clone, Copy, Debug)]
pub(super) enum Scenario {
    /// A write trickles in, while its host closes the connection and writes on its other path.
    Trickle,
    /// The same, but another host writes.
    TrickleBesideOtherHost,
    /// The same, but the newer write is made while the LU has moved away for a moment.
    TrickleAcrossMoves,
    /// A host drops a delayed write on a shared disk, and reads those blocks through the same session.
    ReadBehindDroppedWrite,
    /// A host aborts a write that trickles to the owner, while the forwarder hears nothing from there.
    AbortOnOneWayLink,
    /// A host drops a write that waits for QoS quota, and writes on its other path.
    DroppedThrottledWrite,
}

impl Scenario {
    pub(super) const ALL: [Self; 6] = [
        Self::Trickle,
        Self::TrickleBesideOtherHost,
        Self::TrickleAcrossMoves,
        Self::ReadBehindDroppedWrite,
        Self::AbortOnOneWayLink,
        Self::DroppedThrottledWrite,
    ];

    /// Runs the scenario with the faulty path at `daemon`: 0, the owner, or 1.
    pub(super) async fn run(self, daemon: usize, cluster: Rc<Cluster>, journal: Rc<Journal>) {
        let host = Host::new(0, &cluster, &journal, OPERATING_SYSTEM, &[daemon, 1 - daemon]);
        let other = Host::new(1, &cluster, &journal, OPERATING_SYSTEM, &[0]);
        let (write, read) = (Command::patient(Op::Write, 0..1), Command::patient(Op::Read, 0..EXTENTS));
        let abandoned = |recovery| Command { timeout: Duration::from_millis(100), recovery, ..write.clone() };
        let (outbound, fault) =
            (&host.paths[0].links[0], Impairment { duration: FAULT_DURATION, ..Impairment::default() });
        assert!(host.execute(0, &write).await);
        match self {
            Self::Trickle | Self::TrickleBesideOtherHost | Self::TrickleAcrossMoves => {
                outbound.impair(Impairment { trickle: cluster.sim.ms(700..=1500), ..fault });
                assert!(!host.execute(0, &abandoned(Recovery::Close)).await);
                sleep(TIMEOUT_MIN / 5).await;
                if let Self::TrickleAcrossMoves = self {
                    cluster.hand_over(0, Some(2)).await;
                    assert!(host.execute(1, &write).await);
                    cluster.hand_over(0, Some(0)).await;
                } else if let Self::TrickleBesideOtherHost = self {
                    assert!(other.execute(0, &write).await);
                } else {
                    assert!(host.execute(1, &write).await);
                }
            }
            Self::ReadBehindDroppedWrite => {
                outbound.impair(Impairment { silence: cluster.sim.ms(6000..=9000), ..fault });
                assert!(!host.execute(0, &abandoned(Recovery::Forget)).await);
                assert!(other.execute(0, &read).await);
                host.execute(0, &read).await;
            }
            Self::DroppedThrottledWrite => {
                cluster.limit(0, bandwidth(1024));
                assert!(host.execute(0, &read).await);
                assert!(!host.execute(0, &abandoned(Recovery::Forget)).await);
                assert!(host.execute(1, &write).await);
            }
            Self::AbortOnOneWayLink => {
                let [to_owner, back] = cluster.links(1, 0);
                to_owner.impair(Impairment { trickle: cluster.sim.ms(200..=240), ..fault });
                back.impair(Impairment { silence: FAULT_DURATION, ..fault });
                // The bytes of this write keep the link from falling silent.
                let first = Command { extents: 1..2, ..abandoned(Recovery::Abort) };
                tokio::join!(host.execute(0, &first), async {
                    sleep(cluster.sim.ms(3300..=3500)).await;
                    host.execute(0, &Command { op: Op::WriteSame, ..abandoned(Recovery::Abort) }).await;
                    assert!(other.execute(0, &write).await);
                });
            }
        }
        sleep(FAULT_DURATION).await;
        assert!(other.execute(0, &read).await);
    }
}
