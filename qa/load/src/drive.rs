//! Socket I/O and timing for the load generator: connects, logs in, runs the workload and logs out.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use lusd_iscsi::bhs::Opcode;
use lusd_iscsi::pdu::{Isid, LoginRequest, LoginResponse, Stage};
use lusd_iscsi::{LoginStatus, Serial};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use rustix::event::epoll::{self, Event, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::iscsi::task::Command;
use crate::login::{self, Negotiated};
use crate::nvme;
use crate::options::{IO_BYTES_MAX, Options};
use crate::pattern::{self, Random};
use crate::protocol::AnySession;
use crate::report::Report;
use crate::schedule::Schedule;
use crate::session::{Completion, Session, op};
use crate::stream::Stream;
use crate::wire::{Input, Output, Piece};

/// Maximum request/response exchanges per login. A normal login needs two.
const LOGIN_ROUNDS_MAX: u32 = 16;
/// Maximum text length of one Login Response, in bytes.
const LOGIN_TEXT_MAX: usize = 64 << 10;
/// Maximum number of unit attentions to clear before the workload starts.
const UNIT_ATTENTIONS_MAX: u32 = 16;
/// Interval between response timeout checks.
const TICK: Duration = Duration::from_millis(200);
/// Maximum events returned by one `epoll_wait`.
const READY_MAX: usize = 1024;
/// Upper bound of the latency histogram in nanoseconds, followed by its precision in significant decimal digits.
const LATENCY_NS_MAX: u64 = 3_600_000_000_000;
const LATENCY_DIGITS: u8 = 3;
/// Initial CmdSN of each session. The value is arbitrary.
const CMD_SN: Serial = Serial(1);
/// Set in the epoll data of an NVMe admin queue. The other bits are the index of the session.
const ADMIN_QUEUE: u64 = 1 << 63;

/// A session together with its socket and workload state.
struct Connection {
    stream: Stream,
    session: AnySession,
    input: Input,
    /// The LUNs that this session accesses, in wire format.
    luns: Vec<u64>,
    random: Random,
    /// Index of the next I/O in a sequential workload.
    next: u64,
    /// When commands are due, at a fixed rate.
    schedule: Option<Schedule>,
    /// When the last command completed.
    last_response: Instant,
    /// The events currently registered with epoll.
    interest: EventFlags,
}

impl Connection {
    fn new(
        options: &Options,
        index: u16,
        stream: Stream,
        session: AnySession,
        input: Input,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            stream,
            session,
            input,
            luns: options.url.session_luns(index, options.sessions, options.luns)?,
            random: Random::new(options.seed.wrapping_add(u64::from(index) << 32)),
            next: 0,
            schedule: None,
            last_response: Instant::now(),
            interest: EventFlags::IN,
        })
    }
}

/// All sessions and the epoll instance that polls their sockets.
struct Connections {
    connections: Vec<Connection>,
    epoll: OwnedFd,
    ready: Vec<Event>,
    last_keep_alive: Instant,
}

/// Workload parameters, validated against the LU's capacity and block size.
struct Job {
    /// Percentage of I/Os that are reads.
    reads_percent: u8,
    random: bool,
    bs: u64,
    /// Logical block size in bytes.
    block: u64,
    /// Number of `bs`-sized slots in the tested range.
    slots: u64,
    verify: bool,
    seed: u64,
    /// Write payload used when `verify` is off.
    data: Bytes,
}

/// The size of an LU, as reported by READ CAPACITY (16).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Logical block size in bytes.
    pub block: u64,
    /// Number of blocks.
    pub blocks: u64,
}

/// Runs the workload described by `options`.
///
/// # Errors
/// Returns the first error encountered. Nothing is retried.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    ensure!(options.url.is_nvme || options.tls_key.is_none(), "--tls-key needs an nvme:// URL");
    let mut conns = Connections::new()?;
    let mut common = None;
    for index in 0..options.sessions {
        let connected =
            connect(options, index).with_context(|| format!("cannot connect to {}", options.url.portal))?;
        let mut conn = log_in(options, connected, index).context("cannot log in")?;
        for lun in conn.luns.clone() {
            let capacity = probe(&mut conn, lun).context("the logical unit is not ready")?;
            ensure!(*common.get_or_insert(capacity) == capacity, "the logical units differ in size");
        }
        conns.add(conn)?;
        conns.keep_alive(Instant::now())?;
        // Answer NOP-In pings on the sessions that are already logged in.
        conns.poll(Duration::ZERO, |_| Ok(()))?;
    }
    let job = Job::new(options, common.context("no session")?)?;
    let report = load(options, &job, &mut conns)?;
    for conn in &mut conns.connections {
        conn.stream.socket.set_nonblocking(false)?;
        log_out(conn).context("cannot log out")?;
    }
    Ok(report)
}

pub(crate) fn connect(options: &Options, session: u16) -> anyhow::Result<Stream> {
    let addresses = options.url.portal.to_socket_addrs()?;
    let mut last = None;
    for address in addresses {
        match TcpStream::connect_timeout(&address, options.patience) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                // Sockets are blocking until the workload starts, so they need timeouts.
                stream.set_read_timeout(Some(options.patience))?;
                stream.set_write_timeout(Some(options.patience))?;
                return Stream::new(stream, options.psk(session));
            }
            Err(err) => last = Some(err),
        }
    }
    match last {
        Some(err) => Err(err.into()),
        None => bail!("no such host"),
    }
}

// Setup and teardown, using blocking I/O.

/// Sends all queued output on a blocking socket.
pub(crate) fn send_all(stream: &mut impl Write, output: &mut Output) -> anyhow::Result<()> {
    while !output.is_empty() {
        output.write_with(|slices| stream.write_vectored(slices)).context("cannot send")?;
    }
    Ok(())
}

/// Performs one read from a blocking socket into `input`.
pub(crate) fn receive(stream: &mut impl Read, input: &mut Input) -> anyhow::Result<()> {
    let n = stream.read(input.spare_capacity()).context("no response")?;
    ensure!(n > 0, "the target closed the connection");
    input.received(n);
    Ok(())
}

fn log_in(options: &Options, mut stream: Stream, index: u16) -> anyhow::Result<Connection> {
    if options.url.is_nvme {
        let (session, stream, input) = nvme::session::Session::connect(options, stream, index)?;
        return Connection::new(options, index, stream, AnySession::Nvme(Box::new(session)), input);
    }
    let (mut input, mut output, mut agreed) = (Input::default(), Output::default(), Negotiated::default());
    let [.., p1, p0] = std::process::id().to_be_bytes();
    let [i1, i0] = index.to_be_bytes();
    let mut request = LoginRequest {
        csg: Stage::SecurityNegotiation,
        nsg: Some(Stage::LoginOperationalNegotiation),
        continues: false,
        version_max: 0,
        version_min: 0,
        // ISID in the random format (RFC 7143 11.12.5), unique per process and session.
        isid: Isid([0x80, 0x4c, p1, p0, i1, i0]),
        tsih: 0,
        initiator_task_tag: 1,
        cid: 0,
        cmd_sn: CMD_SN,
        exp_stat_sn: Serial(0),
    };
    let initiator = options.initiator_name(index);
    let mut text = login::security_keys(&initiator, &options.url.target);
    for _ in 0..LOGIN_ROUNDS_MAX {
        output.push(request.to_bhs(), &Bytes::from(std::mem::take(&mut text)));
        send_all(&mut stream, &mut output)?;
        let (answer, response_text) = read_login_response(&mut stream, &mut input)?;
        ensure!(answer.status == LoginStatus::Success, "login rejected by the target: {:?}", answer.status);
        agreed.apply_response(&response_text, options.digests())?;
        request.exp_stat_sn = answer.sns.stat_sn.next();
        if answer.continues {
            request.nsg = None;
            continue;
        }
        match answer.nsg {
            Some(Stage::LoginOperationalNegotiation) => {
                request.csg = Stage::LoginOperationalNegotiation;
                request.nsg = Some(Stage::FullFeaturePhase);
                text = login::operational_keys(options.digests());
            }
            Some(Stage::FullFeaturePhase) => {
                ensure!(
                    agreed.digests == options.digests(),
                    "the target did not answer HeaderDigest or DataDigest"
                );
                input.set_digests(agreed.digests);
                output.set_digests(agreed.digests);
                // Even an idle session needs a queue depth of one, for READ CAPACITY.
                let depth = options.iodepth.max(1);
                let session = Session::new(agreed, depth, CMD_SN, answer.sns, output);
                return Connection::new(options, index, stream, AnySession::Iscsi(Box::new(session)), input);
            }
            Some(Stage::SecurityNegotiation) => {
                bail!("the target returned to the security negotiation stage")
            }
            None => request.nsg = Some(next_of(request.csg)),
        }
    }
    bail!("login did not complete after {LOGIN_ROUNDS_MAX} exchanges")
}

const fn next_of(stage: Stage) -> Stage {
    match stage {
        Stage::SecurityNegotiation => Stage::LoginOperationalNegotiation,
        _ => Stage::FullFeaturePhase,
    }
}

fn read_login_response(stream: &mut Stream, input: &mut Input) -> anyhow::Result<(LoginResponse, Vec<u8>)> {
    let (mut answer, mut text) = (None, Vec::new());
    loop {
        match input.next_piece()? {
            None => receive(stream, input)?,
            Some(Piece::Header(bhs)) => {
                ensure!(
                    bhs.opcode() == Some(Opcode::LoginResponse),
                    "expected a Login Response, received {bhs:?}"
                );
                answer = Some(LoginResponse::parse(&bhs)?);
            }
            Some(Piece::Data(data)) => {
                ensure!(
                    text.len() + data.len() <= LOGIN_TEXT_MAX,
                    "more than {LOGIN_TEXT_MAX} bytes of text"
                );
                text.extend_from_slice(data);
            }
            Some(Piece::End) => return Ok((answer.context("no header")?, text)),
        }
    }
}

/// Executes one command on a blocking socket and waits for its completion.
fn execute(conn: &mut Connection, command: Command) -> anyhow::Result<Completion> {
    conn.session.submit(command, Instant::now());
    loop {
        send_all(&mut conn.stream, conn.session.output())?;
        receive(&mut conn.stream, &mut conn.input)?;
        conn.session.handle_input(&mut conn.input)?;
        if let Some(answer) = conn.session.completions().pop() {
            return Ok(answer);
        }
    }
}

/// Clears pending unit attentions, then reads the LU's capacity.
fn probe(conn: &mut Connection, lun: u64) -> anyhow::Result<Capacity> {
    if let AnySession::Nvme(session) = &mut conn.session {
        return session.probe(lun);
    }
    for _ in 0..UNIT_ATTENTIONS_MAX {
        let answer = execute(conn, Command { lun, ..Command::new(&[op::TEST_UNIT_READY]) })?;
        if !matches!(answer.sense_code(), Some((6, _, _))) {
            answer.ensure_good()?;
            break;
        }
    }
    let mut cdb = [0; 16];
    (cdb[0], cdb[1], cdb[13]) = (op::SERVICE_ACTION_IN_16, 0x10, 32);
    let answer = execute(conn, Command { read_len: 32, keeps_data: true, lun, ..Command::new(&cdb) })?;
    answer.ensure_good()?;
    Capacity::parse(&answer.data)
}

impl Capacity {
    /// Parses READ CAPACITY (16) parameter data (SBC-3 5.16.2).
    ///
    /// # Errors
    /// Fails if the data is too short, or if the block size or capacity is implausible.
    pub fn parse(data: &[u8]) -> anyhow::Result<Self> {
        let (last, rest) = data.split_first_chunk::<8>().context("READ CAPACITY (16) is too short")?;
        let block = rest.first_chunk::<4>().context("READ CAPACITY (16) is too short")?;
        let block = u64::from(u32::from_be_bytes(*block));
        let blocks = u64::from_be_bytes(*last).checked_add(1).context("invalid capacity: 2^64 blocks")?;
        Self::new(block, blocks)
    }

    pub(crate) fn new(block: u64, blocks: u64) -> anyhow::Result<Self> {
        ensure!(
            block.is_power_of_two() && (512..=65536).contains(&block),
            "unsupported block size: {block} bytes"
        );
        ensure!(blocks.checked_mul(block).is_some(), "invalid capacity: more than 2^64 bytes");
        Ok(Self { block, blocks })
    }
}

fn log_out(conn: &mut Connection) -> anyhow::Result<()> {
    let session = match &mut conn.session {
        AnySession::Iscsi(session) => session,
        AnySession::Nvme(session) => return session.controller.shut_down(),
    };
    session.log_out();
    while !session.is_logged_out() {
        send_all(&mut conn.stream, &mut session.output)?;
        receive(&mut conn.stream, &mut conn.input)?;
        session.handle_input(&mut conn.input)?;
    }
    Ok(())
}

// The workload, using non-blocking I/O.

impl Job {
    fn new(options: &Options, capacity: Capacity) -> anyhow::Result<Self> {
        let (bs, block, whole) = (options.bs, capacity.block, capacity.block * capacity.blocks);
        ensure!(
            bs.is_multiple_of(block),
            "--bs {bs} is not a multiple of the logical block size ({block} bytes)"
        );
        ensure!(bs <= IO_BYTES_MAX, "--bs {bs} is more than {IO_BYTES_MAX}");
        let range = options.size.unwrap_or(whole);
        ensure!(range <= whole, "--size {range} is more than the unit's {whole} bytes");
        ensure!(range >= bs, "the range of {range} bytes is shorter than --bs {bs}");
        let mut data = vec![0; bs as usize];
        pattern::fill(&mut data, options.seed, 0);
        Ok(Self {
            reads_percent: options.rw.reads_percent(options.rwmixread),
            random: options.rw.is_random(),
            bs,
            block,
            slots: range / bs,
            verify: options.verify,
            seed: options.seed,
            data: data.into(),
        })
    }

    /// Generates the next READ or WRITE for a session.
    fn next(&self, conn: &mut Connection) -> Command {
        let luns = conn.luns.len() as u64;
        let at = if self.random { conn.random.below(self.slots * luns) } else { conn.next };
        conn.next = (at + 1) % (self.slots * luns);
        let (offset, lun) = (at / luns * self.bs, conn.luns[(at % luns) as usize]);
        let reads = match self.reads_percent {
            0 => false,
            100 => true,
            percent => conn.random.below(100) < percent.into(),
        };
        let opcode = if reads { op::READ_16 } else { op::WRITE_16 };
        let command = Command::transfer(opcode, offset / self.block, (self.bs / self.block) as u32);
        if reads {
            return Command { read_len: self.bs as u32, keeps_data: self.verify, offset, lun, ..command };
        }
        let write_data = if self.verify {
            let mut data = vec![0; self.bs as usize];
            pattern::fill(&mut data, self.seed ^ lun, offset);
            data.into()
        } else {
            self.data.clone()
        };
        Command { write_data, offset, lun, ..command }
    }

    /// Checks that a command completed with GOOD status and, when verifying, that the data read matches the pattern.
    fn check(&self, answer: &Completion) -> anyhow::Result<()> {
        answer.ensure_good()?;
        if answer.command.keeps_data
            && let Some(at) =
                pattern::first_mismatch(&answer.data, self.seed ^ answer.command.lun, answer.command.offset)
        {
            bail!("byte {at} is not what was written with seed {}", self.seed);
        }
        Ok(())
    }
}

impl Connections {
    fn new() -> anyhow::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).context("cannot create an epoll instance")?;
        Ok(Self {
            connections: Vec::new(),
            epoll,
            ready: Vec::with_capacity(READY_MAX),
            last_keep_alive: Instant::now(),
        })
    }

    fn add(&mut self, mut conn: Connection) -> anyhow::Result<()> {
        conn.stream.socket.set_nonblocking(true)?;
        epoll::add(
            &self.epoll,
            &conn.stream.socket,
            EventData::new_u64(self.connections.len() as u64),
            conn.interest,
        )?;
        if let Some(controller) = conn.session.controller() {
            let data = EventData::new_u64(ADMIN_QUEUE | self.connections.len() as u64);
            epoll::add(&self.epoll, &controller.admin.stream.socket, data, EventFlags::IN)?;
        }
        self.connections.push(conn);
        Ok(())
    }

    /// Sends a Keep Alive to every NVMe controller, if one is due.
    fn keep_alive(&mut self, now: Instant) -> anyhow::Result<()> {
        if now - self.last_keep_alive >= nvme::session::KEEP_ALIVE_INTERVAL {
            self.last_keep_alive = now;
            for controller in self.connections.iter_mut().filter_map(|conn| conn.session.controller()) {
                controller.keep_alive()?;
                controller.answer_event()?;
            }
        }
        Ok(())
    }

    /// Waits for a socket event, or until a scheduled command can be submitted. Uses `ppoll`, because `epoll_wait`
    /// rounds its timeout up to milliseconds.
    fn wait_until_due(&self, may_submit: bool) -> anyhow::Result<()> {
        let open = self.connections.iter().filter(|conn| may_submit && conn.session.can_submit());
        let due = open.filter_map(|conn| conn.schedule.as_ref()?.next_due()).min();
        let wait = due.map_or(TICK, |due| due.saturating_duration_since(Instant::now()).min(TICK));
        let timeout = Timespec { tv_sec: 0, tv_nsec: wait.subsec_nanos().into() };
        match rustix::event::poll(&mut [PollFd::new(&self.epoll, PollFlags::IN)], Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(err) => Err(err).context("cannot wait for the sockets"),
        }
    }

    /// Submits and sends the commands that each session may issue now.
    fn submit(&mut self, job: &Job, progress: &mut Progress) -> anyhow::Result<()> {
        for (index, conn) in self.connections.iter_mut().enumerate() {
            progress.complete_and_submit(job, conn)?;
            send(&self.epoll, EventData::new_u64(index as u64), conn)?;
        }
        Ok(())
    }

    /// Waits up to `timeout` for socket events. For each ready session, processes its input, calls `react` and sends
    /// the resulting output.
    fn poll(
        &mut self,
        timeout: Duration,
        mut react: impl FnMut(&mut Connection) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let timeout = Timespec { tv_sec: 0, tv_nsec: timeout.subsec_nanos().into() };
        self.ready.clear();
        let ready = rustix::buffer::spare_capacity(&mut self.ready);
        match epoll::wait(&self.epoll, ready, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(err) => return Err(err).context("cannot wait for the sockets"),
        }
        for event in &self.ready {
            let (index, flags) = (event.data, event.flags);
            let conn = &mut self.connections[(index.u64() & !ADMIN_QUEUE) as usize];
            if index.u64() & ADMIN_QUEUE != 0
                && let Some(controller) = conn.session.controller()
            {
                controller.admin.receive()?;
                controller.answer_event()?;
                continue;
            }
            if flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
                receive_ready(conn)?;
            }
            react(conn)?;
            send(&self.epoll, index, conn)?;
        }
        Ok(())
    }
}

/// Progress and latency statistics of a running workload.
struct Progress {
    read_ns: Histogram<u64>,
    write_ns: Histogram<u64>,
    /// Number of I/Os that may still be submitted.
    left: u64,
    in_flight: u64,
    /// At a fixed rate, overdue commands are submitted even after `end`: they have the longest latencies.
    fixed_rate: bool,
    end: Instant,
    now: Instant,
    last_completion: Instant,
}

impl Progress {
    fn new(options: &Options, begun: Instant) -> anyhow::Result<Self> {
        let latency_ns = Histogram::new_with_bounds(1, LATENCY_NS_MAX, LATENCY_DIGITS)?;
        Ok(Self {
            read_ns: latency_ns.clone(),
            write_ns: latency_ns,
            left: if options.iodepth == 0 { 0 } else { options.number_ios.unwrap_or(u64::MAX) },
            in_flight: 0,
            fixed_rate: options.rate_iops.is_some(),
            end: begun + options.runtime,
            now: begun,
            last_completion: begun,
        })
    }

    fn may_submit(&self) -> bool {
        self.left > 0 && (self.fixed_rate || self.now < self.end)
    }

    /// Records a session's completions, then submits new commands until its queue depth or command window is full.
    fn complete_and_submit(&mut self, job: &Job, conn: &mut Connection) -> anyhow::Result<()> {
        self.now = Instant::now();
        for answer in conn.session.completions().drain(..) {
            job.check(&answer)?;
            let latency_ns = if answer.command.read_len > 0 { &mut self.read_ns } else { &mut self.write_ns };
            latency_ns.saturating_record((self.now - answer.submitted).as_nanos() as u64);
            self.in_flight -= 1;
            (self.last_completion, conn.last_response) = (self.now, self.now);
        }
        while self.may_submit() && conn.session.can_submit() {
            let due = conn.schedule.as_mut().map_or(Some(self.now), |schedule| schedule.take(self.now));
            let Some(due) = due else { break };
            let command = job.next(conn);
            conn.session.submit(command, due);
            self.left -= 1;
            self.in_flight += 1;
        }
        Ok(())
    }
}

fn load(options: &Options, job: &Job, conns: &mut Connections) -> anyhow::Result<Report> {
    let before = cpu_time()?;
    let begun = Instant::now();
    let mut progress = Progress::new(options, begun)?;
    let schedule = options.rate_iops.map(|rate| Schedule::new(begun, rate, options.runtime));
    if let Some(schedule) = &schedule {
        progress.left = progress.left.min(schedule.left().saturating_mul(options.sessions.into()));
    }
    for conn in &mut conns.connections {
        conn.last_response = begun;
        conn.schedule.clone_from(&schedule);
    }
    conns.submit(job, &mut progress)?;
    let mut last_check = begun;
    let is_idle = options.iodepth == 0;
    while progress.in_flight > 0 || progress.may_submit() || (is_idle && progress.now < progress.end) {
        if progress.fixed_rate {
            conns.wait_until_due(progress.may_submit())?;
            conns.poll(Duration::ZERO, |_| Ok(()))?;
            conns.submit(job, &mut progress)?;
        } else {
            conns.poll(TICK, |conn| progress.complete_and_submit(job, conn))?;
        }
        progress.now = Instant::now();
        conns.keep_alive(progress.now)?;
        if progress.now - last_check >= TICK && !is_idle {
            last_check = progress.now;
            conns.connections.iter().try_for_each(|conn| check_timeout(options, &progress, conn))?;
        }
    }
    let after = cpu_time()?;
    ensure!(is_idle || progress.last_completion > begun, "no I/O completed within the runtime");
    Ok(Report {
        bs: job.bs,
        elapsed: if is_idle { progress.now } else { progress.last_completion } - begun,
        read_ns: progress.read_ns,
        write_ns: progress.write_ns,
        user: after.0 - before.0,
        system: after.1 - before.1,
        sessions: options.sessions,
        iodepth: options.iodepth,
    })
}

/// Fails if a session with outstanding work has had no response within the `--patience` timeout.
fn check_timeout(options: &Options, progress: &Progress, conn: &Connection) -> anyhow::Result<()> {
    let (in_flight, silence) = (conn.session.in_flight(), progress.now - conn.last_response);
    ensure!(
        (in_flight == 0 && !progress.may_submit()) || silence < options.patience,
        "{in_flight} commands in flight, and no response for {:.0} s",
        silence.as_secs_f64()
    );
    Ok(())
}

/// Sends queued output until none is left or the socket would block.
fn send(epoll: &OwnedFd, index: EventData, conn: &mut Connection) -> anyhow::Result<()> {
    let mut interest = EventFlags::IN;
    while !conn.session.output().is_empty() {
        match conn.session.output().write_with(|slices| conn.stream.write_vectored(slices)) {
            Ok(()) => {}
            Err(err) if matches!(err.kind(), ErrorKind::WouldBlock) => {
                interest |= EventFlags::OUT;
                break;
            }
            Err(err) if matches!(err.kind(), ErrorKind::Interrupted) => {}
            Err(err) => return Err(err).context("cannot send"),
        }
    }
    if interest != conn.interest {
        epoll::modify(epoll, &conn.stream.socket, index, interest)?;
        conn.interest = interest;
    }
    Ok(())
}

/// Performs one read from a session's socket and processes the received PDUs.
fn receive_ready(conn: &mut Connection) -> anyhow::Result<()> {
    match conn.stream.read(conn.input.spare_capacity()) {
        Ok(0) => bail!("the target closed the connection"),
        Ok(n) => conn.input.received(n),
        Err(err) if matches!(err.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return Ok(()),
        Err(err) => return Err(err).context("cannot receive"),
    }
    conn.session.handle_input(&mut conn.input)
}

/// Returns the user and system CPU time that this process has used so far.
fn cpu_time() -> anyhow::Result<(Duration, Duration)> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).context("getrusage")?;
    let duration =
        |time: nix::sys::time::TimeVal| Duration::from_micros(time.num_microseconds().unsigned_abs());
    Ok((duration(usage.user_time()), duration(usage.system_time())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn job(words: &[&str], capacity: Capacity) -> anyhow::Result<Job> {
        let words = [&["lus-load", "iscsi://127.0.0.1:1/iqn.a:b/0"], words].concat();
        Job::new(&Options::try_parse_from(words)?, capacity)
    }

    #[test]
    fn read_capacity_data_parses_unless_it_is_short_overflows_or_has_a_bad_block_size() {
        let data = |last: u64, block: u32| [&last.to_be_bytes()[..], &block.to_be_bytes(), &[0; 20]].concat();
        assert_eq!(Capacity::parse(&data(2047, 512)).unwrap(), Capacity { block: 512, blocks: 2048 });
        for bad in [data(u64::MAX, 512), data(1, 0), data(1, 513), data(1 << 60, 4096), vec![0; 11], vec![]] {
            assert!(Capacity::parse(&bad).is_err());
        }
    }

    #[test]
    fn workload_that_does_not_fit_the_disks_capacity_or_block_size_is_refused() {
        let capacity = Capacity { block: 4096, blocks: 256 };
        assert_eq!(job(&["--bs=64k"], capacity).unwrap().slots, 16);
        assert_eq!(job(&["--size=100k"], capacity).unwrap().slots, 25);
        for bad in [["--bs=512"], ["--bs=2m"], ["--size=2m"], ["--size=2k"], ["--bs=32m"]] {
            assert!(job(&bad, capacity).is_err(), "{bad:?}");
        }
    }
}
