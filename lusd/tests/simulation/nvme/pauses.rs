//! The NVMe host of [`crate::pauses`]. Like Linux, it repeats a command on its other path after a path error or a
//! timeout, and passes every other error on.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::command::{Command, Op, status};
use super::fabric::simulate;
use super::host::Multipath;
use super::sleep_ms;
use crate::data_path::cluster::SHARDS;
use crate::data_path::disk::BLOCK_BYTES;
use crate::pauses::{self, Case, Io, SPARE};

/// Linux resets the controller of a command that takes this long.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY_MS: u64 = 1000;

struct Host {
    multipath: Multipath,
    daemons: [usize; 2],
    /// An index into `daemons`.
    current: Cell<usize>,
}

impl pauses::Host for Host {
    async fn execute(&self, io: Io) -> Result<Bytes, String> {
        let op = io.number.map_or(Op::Read, |_| Op::Write((io.bytes / BLOCK_BYTES) as u32));
        let command = Command { op, disk: io.lu, extent: io.slot, number: io.number.unwrap_or(0) };
        loop {
            let current = self.current.get();
            if let Some(path) = self.multipath.path(self.daemons[current]).await {
                path.nsid(io.lu).ok_or("the namespace is gone")?;
                match timeout(IO_TIMEOUT, path.submit(io.slot % SHARDS, command)).await {
                    Ok(Some(response)) if response.status == status::SUCCESS => {
                        return Ok(response.data.into());
                    }
                    Ok(Some(response)) if !status::is_path_error(response.status) => {
                        return Err(format!("status {:03x}h", response.status));
                    }
                    Ok(Some(_)) => {}
                    Ok(None) | Err(_) => {
                        path.give_up();
                        path.close();
                    }
                }
            }
            self.current.set(1 - current);
            sleep_ms(RETRY_DELAY_MS).await;
        }
    }
}

/// Returns the first violation.
pub(crate) fn run(seed: u64, case: Case) -> Option<String> {
    let result = simulate(seed, async |fabric| {
        let (multipath, daemons) = (Multipath::new(&fabric, 0), [case.first_path(), SPARE]);
        pauses::run(case, &fabric, Host { multipath, daemons, current: Cell::new(0) }).await;
    });
    result.and_then(|disks| pauses::check_order(&disks)).err()
}
