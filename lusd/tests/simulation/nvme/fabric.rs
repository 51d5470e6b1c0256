//! The cluster together with the controllers that hosts have connected, and the start and end of a run.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;

use lusd_block::stale::limits::STALL_BOUND;

use super::DISKS;
use super::host::Path;
use crate::data_path::cluster::Cluster;
use crate::data_path::disk::Disk;
use crate::data_path::{self, Protocol};
use crate::tests::{env_number, print_uncaptured};

pub(super) struct Fabric {
    cluster: Rc<Cluster>,
    pub(super) paths: RefCell<Vec<Rc<Path>>>,
}

impl Deref for Fabric {
    type Target = Rc<Cluster>;

    fn deref(&self) -> &Rc<Cluster> {
        &self.cluster
    }
}

/// Runs `test` on a cluster whose daemon 0 owns all disks. Returns the disks, or the first violation. With
/// `LUS_SIM_SEEDS=1`, prints the trace.
pub(super) fn simulate(seed: u64, test: impl AsyncFnOnce(Rc<Fabric>)) -> Result<Vec<Disk>, String> {
    let (result, trace) = data_path::simulate(seed, env_number("LUS_SIM_SEEDS") == Some(1), async |sim| {
        let cluster = Cluster::start(sim.clone(), Protocol::Nvme, &[0; DISKS], DISKS).await;
        let fabric = Rc::new(Fabric { cluster, paths: RefCell::default() });
        test(fabric.clone()).await;
        let paths = fabric.paths.take();
        let given_up = || paths.iter().filter(|path| path.is_given_up());
        // An abandoned command gets time to do harm before the daemon learns that its controller is gone.
        let ended = sim.now();
        if let Some(arrived) = given_up().map(|path| path.last_arrival()).max() {
            tokio::time::sleep((arrived + STALL_BOUND).saturating_sub(ended)).await;
        }
        given_up().for_each(|path| path.close());
        let waiting =
            || paths.iter().find(|path| path.is_waiting()).map(|path| format!("{path} has a command"));
        fabric.check_leftovers(ended, waiting).await;
        let disks = fabric.shut_down().await;
        sim.violation().map_or(Ok(disks), |violation| Err(format!("LUS_SIM_SEED={seed}: {violation}")))
    });
    trace.iter().for_each(|line| print_uncaptured(line));
    result
}
