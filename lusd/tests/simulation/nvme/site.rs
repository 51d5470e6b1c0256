//! The NVMe host of [`crate::site`]. Like Linux, it resets its controller when a command times out, repeats a command
//! after a reset or a path error, and passes every other error on.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use lus_load::nvme::field;
use lus_load::nvme::request::{Request, op};
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::command::status;
use super::host::connect_queues;
use super::pauses::IO_TIMEOUT;
use super::queue::Queue;
use crate::data_path::cluster::SHARDS;
use crate::data_path::disk::BLOCK_BYTES;
use crate::pauses::{self, Io};
use crate::site::{Machine, lba, payload};

const RECONNECT_DELAY: Duration = Duration::from_secs(2);
const ANA_LOG: u8 = 0x0c;

struct Controller {
    admin: Rc<Queue>,
    queues: Vec<Rc<Queue>>,
}

impl Controller {
    fn all_queues(&self) -> impl Iterator<Item = &Rc<Queue>> {
        self.queues.iter().chain([&self.admin])
    }

    fn close(&self) {
        self.all_queues().filter(|queue| !queue.has_ended()).for_each(|queue| queue.close());
    }

    async fn set_up(&mut self, machine: &Machine) -> Option<()> {
        const IDENTIFY_CONTROLLER: u8 = 1;
        const IOCCSZ: usize = 1792;
        const ENTRY_BYTES: usize = 64;
        let (plan, admin) = (&machine.plan, self.admin.clone());
        connect_queues(&machine.site.cluster, plan.index, plan.daemon, &admin, &mut self.queues).await?;
        let identity = admin.execute(Request::identify(IDENTIFY_CONTROLLER, 0)).await?.data;
        let in_capsule = field(&identity, IOCCSZ, 4) as usize * 16 - ENTRY_BYTES;
        self.queues.iter().for_each(|queue| queue.set_in_capsule_bytes(in_capsule));
        machine.observe("in-capsule data", in_capsule);
        admin.execute(Request::get_log(ANA_LOG, 4096)).await?;
        for lu in plan.lus.clone() {
            const DESCRIPTORS: u8 = 3;
            admin.execute(Request::identify(DESCRIPTORS, lu as u32 + 1)).await?;
        }
        spawn_local(async move {
            while admin.execute(Request::new(op::ASYNC_EVENT_REQUEST, 0)).await.is_some() {}
        });
        Some(())
    }
}

pub(crate) struct Host {
    machine: Rc<Machine>,
    controller: Mutex<Option<Rc<Controller>>>,
}

impl Host {
    pub(crate) fn new(machine: Rc<Machine>) -> Self {
        Self { machine, controller: Mutex::default() }
    }

    /// Waits for a live controller.
    async fn controller(&self) -> Rc<Controller> {
        let (machine, mut current) = (&self.machine, self.controller.lock().await);
        loop {
            if let Some(controller) = &*current {
                if !controller.all_queues().any(|queue| queue.has_ended()) {
                    return controller.clone();
                }
                controller.close();
                sleep(RECONNECT_DELAY).await;
            }
            let admin =
                Queue::open(&machine.site.cluster, machine.plan.daemon, machine.plan.index % SHARDS).await;
            let mut controller = Controller { admin: admin.expect("the daemon is up"), queues: Vec::new() };
            if controller.set_up(machine).await.is_some() {
                machine.count("logins");
            } else {
                machine.count("failed logins");
                controller.close();
            }
            *current = Some(Rc::new(controller));
        }
    }
}

impl pauses::Host for Host {
    async fn execute(&self, io: Io) -> Result<Bytes, String> {
        let blocks =
            |opcode| Request::blocks(opcode, io.lu as u32 + 1, lba(io), (io.bytes / BLOCK_BYTES) as u32);
        loop {
            let request = match io.number {
                Some(number) => blocks(op::WRITE).writing(payload(number, io.bytes)),
                None => blocks(op::READ).reading(io.bytes as u32),
            };
            // No host has more commands than its queues hold.
            let controller = self.controller().await;
            match timeout(IO_TIMEOUT, controller.queues[io.slot % SHARDS].submit(request)).await {
                Ok(Ok(response)) if response.status == status::SUCCESS => return Ok(response.data.into()),
                Ok(Ok(response)) if status::is_path_error(response.status) => {
                    self.machine.count("path errors")
                }
                Ok(Ok(response)) => return Err(format!("status {:03x}h", response.status)),
                Ok(Err(_)) | Err(_) => {
                    self.machine.count("lost with a session");
                    controller.close();
                }
            }
        }
    }
}
