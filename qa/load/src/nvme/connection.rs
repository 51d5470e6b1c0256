//! Queues on blocking sockets, and the admin queue's duties: enabling the controller, events and Keep Alive.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::queue::{IC_LEN, Queue, Response, ic_request};
use super::request::{Request, op};
use super::{field, put};
use crate::wire::{Digests, Input};

/// The controller id with which a Connect asks for a new controller.
pub const ANY_CONTROLLER: u16 = 0xffff;
/// Maximum commands in flight on an admin queue of 32 entries.
pub const ADMIN_DEPTH: u16 = 31;
/// Maximum length of an NQN, in bytes.
pub const NQN_LEN_MAX: usize = 223;

// Properties and their values.
const CAP: u32 = 0x00;
const CC: u32 = 0x14;
const CSTS: u32 = 0x1c;
/// CC.EN, with entries of 64 and 16 bytes.
const CC_ENABLED: u32 = 0x0046_0001;
const CC_SHUTDOWN: u32 = 0x4000;
const CSTS_READY: u64 = 1;
const CSTS_SHUTDOWN_COMPLETE: u64 = 8;
/// How long CSTS may take to follow a change of CC.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

const NUMBER_OF_QUEUES: u8 = 0x07;
const ASYNC_EVENT_CONFIGURATION: u8 = 0x0b;
/// The events that the host enables if the controller has them: changes of namespaces, ANA and the discovery log.
const EVENTS: u32 = 1 << 8 | 1 << 11 | 1 << 31;

/// The parameters that all queues of a controller share.
#[derive(Clone, Debug)]
pub struct Parameters {
    /// The host's NQN, of at most [`NQN_LEN_MAX`] bytes.
    pub host: String,
    /// The subsystem's NQN, of at most [`NQN_LEN_MAX`] bytes.
    pub subsystem: String,
    /// The digests to request.
    pub digests: Digests,
    /// The keep-alive timeout.
    pub kato: Duration,
}

impl Parameters {
    /// Creates the Connect for a queue that holds `depth` commands. The host id is derived from the host's NQN.
    #[must_use]
    pub fn connect(&self, controller: u16, queue: u16, depth: u16) -> Request {
        let mut data = vec![0; 1024];
        put(&mut data, 0, &lusd_iscsi::digest::of(self.host.as_bytes()).repeat(4));
        put(&mut data, 16, &controller.to_le_bytes());
        put(&mut data, 256, self.subsystem.as_bytes());
        put(&mut data, 512, self.host.as_bytes());
        let kato = if queue == 0 { self.kato.as_millis() as u32 } else { 0 };
        Request::fabrics(1)
            .dword(10, u32::from(queue) << 16)
            .dword(11, depth.into())
            .dword(12, kato)
            .writing(data)
    }
}

/// A queue with its socket. Every method fails on a socket error or a protocol violation.
#[derive(Debug)]
pub struct Connection<S = TcpStream> {
    /// The socket, which must be blocking.
    pub stream: S,
    /// The receive buffer.
    pub input: Input,
    /// The protocol state.
    pub queue: Queue,
}

impl<S: Read + Write> Connection<S> {
    /// Exchanges ICReq and ICResp.
    pub fn open(mut stream: S, digests: Digests, depth: u16) -> anyhow::Result<Self> {
        stream.write_all(&ic_request(digests)).context("cannot send")?;
        let mut response = [0; IC_LEN];
        stream.read_exact(&mut response).context("no ICResp")?;
        Ok(Self { stream, input: Input::default(), queue: Queue::new(&response, digests, depth)? })
    }

    /// Sends all queued output.
    pub fn flush(&mut self) -> anyhow::Result<()> {
        crate::drive::send_all(&mut self.stream, &mut self.queue.output)
    }

    /// Reads from the socket once, and sends the data that R2Ts ask for.
    pub fn receive(&mut self) -> anyhow::Result<()> {
        crate::drive::receive(&mut self.stream, &mut self.input)?;
        self.queue.handle_input(&mut self.input)?;
        self.flush()
    }

    /// Removes the response to a command, if it has arrived.
    pub fn take_response(&mut self, id: u16) -> Option<Response> {
        let index = self.queue.responses.iter().position(|response| response.id == id)?;
        Some(self.queue.responses.remove(index))
    }

    /// Executes a command, and returns its response with any status.
    pub fn execute(&mut self, request: Request) -> anyhow::Result<Response> {
        let id = self.queue.submit(request);
        self.flush()?;
        loop {
            self.receive()?;
            if let Some(response) = self.take_response(id) {
                return Ok(response);
            }
        }
    }

    /// Executes a command that must succeed.
    pub fn execute_ok(&mut self, request: Request) -> anyhow::Result<Response> {
        let opcode = request.entry[0];
        let response = self.execute(request)?;
        ensure!(response.status == 0, "command {opcode:02x}h: status {:03x}h", response.status);
        Ok(response)
    }

    /// Writes CC, and polls CSTS until `status_bit` is set.
    fn configure(&mut self, configuration: u32, status_bit: u64) -> anyhow::Result<()> {
        self.execute_ok(Request::set_property(CC, configuration))?;
        let begun = Instant::now();
        while self.execute_ok(Request::get_property(CSTS, 4))?.result & status_bit == 0 {
            ensure!(begun.elapsed() < STATUS_TIMEOUT, "CSTS does not follow CC {configuration:#x}");
        }
        Ok(())
    }
}

/// An enabled controller with its admin queue. Every method fails if one of its commands does.
#[derive(Debug)]
pub struct Controller<S = TcpStream> {
    /// The admin queue.
    pub admin: Connection<S>,
    /// The controller id.
    pub id: u16,
    /// The Identify Controller data.
    pub identity: Vec<u8>,
    /// The parameters of the Connect.
    pub parameters: Parameters,
    /// Maximum commands in flight on an I/O queue (CAP.MQES).
    pub depth_max: u16,
    event_request: Option<u16>,
}

impl<S: Read + Write> Controller<S> {
    /// Creates and enables a controller.
    pub fn connect(stream: S, parameters: Parameters) -> anyhow::Result<Self> {
        let mut admin = Connection::open(stream, parameters.digests, ADMIN_DEPTH)?;
        let connected =
            admin.execute_ok(parameters.connect(ANY_CONTROLLER, 0, ADMIN_DEPTH)).context("Connect")?;
        ensure!(connected.result >> 16 & 0xffff == 0, "the target requires authentication");
        let depth_max = admin.execute_ok(Request::get_property(CAP, 8))?.result as u16;
        admin.configure(CC_ENABLED, CSTS_READY)?;
        let identity = admin.execute_ok(Request::identify(1, 0))?.data;
        Ok(Self { admin, id: connected.result as u16, identity, parameters, depth_max, event_request: None })
    }

    /// Asks for `count` I/O queues, and returns the number granted.
    pub fn request_queues(&mut self, count: u16) -> anyhow::Result<u16> {
        let request = Request::set_feature(NUMBER_OF_QUEUES, u32::from(count - 1) * 0x1_0001);
        Ok((self.admin.execute_ok(request)?.result as u16).saturating_add(1))
    }

    /// Connects an I/O queue for `depth` commands, or for as many as the controller allows.
    pub fn connect_queue(&self, stream: S, queue: u16, depth: u16) -> anyhow::Result<Connection<S>> {
        let mut connection = Connection::open(stream, self.parameters.digests, depth.min(self.depth_max))?;
        let size = depth.max(ADMIN_DEPTH).min(self.depth_max);
        connection.execute_ok(self.parameters.connect(self.id, queue, size)).context("Connect")?;
        let ioccsz = field(&self.identity, 1792, 4) as usize;
        connection.queue.in_capsule_len = (ioccsz * 16).saturating_sub(64);
        Ok(connection)
    }

    /// Enables events, and sends the first Asynchronous Event Request.
    pub fn enable_events(&mut self) -> anyhow::Result<()> {
        let oaes = field(&self.identity, 92, 4) as u32;
        self.admin.execute_ok(Request::set_feature(ASYNC_EVENT_CONFIGURATION, oaes & EVENTS))?;
        self.request_event()
    }

    fn request_event(&mut self) -> anyhow::Result<()> {
        self.event_request = Some(self.admin.queue.submit(Request::new(op::ASYNC_EVENT_REQUEST, 0)));
        self.admin.flush()
    }

    /// Answers an event that has been received: reads its log page, then requests the next event. Returns the page's id
    /// and its first 4 KiB.
    pub fn answer_event(&mut self) -> anyhow::Result<Option<(u8, Vec<u8>)>> {
        let Some(event) = self.event_request.and_then(|id| self.admin.take_response(id)) else {
            return Ok(None);
        };
        ensure!(event.status == 0, "Asynchronous Event Request: status {:03x}h", event.status);
        let log = (event.result >> 16) as u8;
        let page =
            if log == 0 { Vec::new() } else { self.admin.execute_ok(Request::get_log(log, 4096))?.data };
        self.request_event()?;
        Ok(Some((log, page)))
    }

    /// Executes a Keep Alive.
    pub fn keep_alive(&mut self) -> anyhow::Result<()> {
        self.admin.execute_ok(Request::new(op::KEEP_ALIVE, 0)).map(drop)
    }

    /// Shuts the controller down.
    pub fn shut_down(&mut self) -> anyhow::Result<()> {
        self.admin.configure(CC_ENABLED | CC_SHUTDOWN, CSTS_SHUTDOWN_COMPLETE)
    }
}
