//! Tests of the initiator against the target, connected by an in-memory pipe.

use lusd_sam::{Cdb, TaskAttribute};
use std::sync::Arc;
use std::time::Instant;

use bytes::BufMut;
use proptest::prelude::*;

use super::*;
use crate::{AsyncEvent, Config, Connection, Event, LoginGrant, Response, TaskTag};

struct Pipe {
    initiator_end: Initiator,
    target_end: Connection,
    events: VecDeque<Event>,
    initiator_events: Vec<InitiatorEvent>,
    /// The most bytes that one simulated socket read delivers from one end to the other.
    chunk: usize,
}

impl Pipe {
    fn new(config: Config, digests: bool, chunk: usize) -> Self {
        let initiator_config = InitiatorConfig {
            initiator: "iqn.2026-12.io.lus:host".to_owned(),
            isid: Isid([0, 2, 0x3d, 0, 0, 1]),
            target: "iqn.2026-12.io.lus:disk".to_owned(),
            alias: "which one".to_owned(),
            max_recv_data_segment_length: 10_000,
            digests,
            protocol_level: 1,
        };
        let target_end = Connection::new(Arc::new(config), Instant::now(), 77);
        let mut pipe = Self {
            initiator_end: Initiator::new(initiator_config, crate::config::STAGING_BYTES_MIN),
            target_end,
            events: VecDeque::new(),
            initiator_events: Vec::new(),
            chunk,
        };
        pipe.run().unwrap();
        let Some(Event::Login(request)) = pipe.events.pop_front() else { panic!("no login") };
        assert_eq!(request.initiator_name, "iqn.2026-12.io.lus:host");
        assert_eq!(request.initiator_alias.as_deref(), Some("which one"));
        pipe.target_end.login_grant(LoginGrant { portal_group_tag: 1, tsih: 1, ..LoginGrant::default() });
        pipe.run().unwrap();
        assert!(matches!(pipe.events.pop_front(), Some(Event::LoggedIn(_))));
        pipe.run().unwrap();
        assert_eq!(pipe.initiator_events.drain(..).collect::<Vec<_>>(), [InitiatorEvent::LoggedIn]);
        pipe
    }

    /// Transfers bytes in both directions until both ends are idle.
    fn run(&mut self) -> Result<(), InitiatorError> {
        loop {
            while let Some(event) = self.target_end.poll(Instant::now()) {
                self.events.push_back(event);
            }
            while let Some(initiator_events) = self.initiator_end.poll()? {
                self.initiator_events.push(initiator_events);
            }
            let to = self.target_end.read_target();
            let to_target = transfer(|slices| self.initiator_end.out.fill(slices), to, self.chunk);
            self.initiator_end.sent(to_target);
            self.target_end.received(to_target);
            let to = self.initiator_end.read_target();
            let to_initiator = transfer(|slices| self.target_end.fill_io_slices(slices), to, self.chunk);
            self.target_end.sent(to_initiator);
            self.initiator_end.received(to_initiator);
            if to_target + to_initiator == 0 {
                return Ok(());
            }
        }
    }

    fn command(&mut self) -> crate::ScsiCommand {
        self.run().unwrap();
        match self.events.pop_front() {
            Some(Event::Command(command)) => command,
            other => panic!("expected a command, got {other:?}"),
        }
    }

    fn respond_good(&mut self, tag: TaskTag, data_in: Bytes, transfer_length: u64) {
        self.target_end.respond(tag, Response { data_in, transfer_length, ..Response::default() });
        self.run().unwrap();
    }
}

/// Copies one end's pending output into the other's receive buffer, and returns the byte count.
fn transfer<'a>(fill: impl FnOnce(&mut [IoSlice<'a>]) -> usize, to: ReadTarget<'_>, chunk: usize) -> usize {
    let mut slices = [IoSlice::new(&[]); 8];
    let n = fill(&mut slices);
    let bytes: Vec<u8> =
        slices[..n].iter().flat_map(|slice| slice.iter().copied()).take(chunk.min(to.limit)).collect();
    to.buf.put_slice(&bytes);
    bytes.len()
}

fn command(reads: u32, write_data: Bytes) -> Command {
    let cdb = Cdb::new(&[7; 32]).unwrap();
    Command {
        lun: 5 << 48,
        cdb,
        attribute: TaskAttribute::Simple,
        reads,
        write_data,
        note: Some(Box::new([9; lusd_sam::NOTE_LEN])),
    }
}

fn pattern(len: u32) -> Bytes {
    (0..len).map(|n| (n.wrapping_mul(n) >> 5) as u8).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Varies the data length, the read size, digests, `InitialR2T` and `ImmediateData`.
    #[test]
    fn read_and_write_data_arrive_intact(
        len in 1u32..60_000,
        chunk in prop_oneof![Just(usize::MAX), 1usize..5000],
        digests: bool,
        initial_r2t: bool,
        immediate_data: bool,
    ) {
        let bursts = Config { first_burst_length: 4096, max_burst_length: 16_384, ..Config::default() };
        let mut pipe = Pipe::new(Config { initial_r2t, immediate_data, ..bursts }, digests, chunk);
        let written = pipe.initiator_end.submit(command(0, pattern(len)));
        let read = pipe.initiator_end.submit(command(len, Bytes::new()));
        let seen = pipe.command();
        prop_assert_eq!((seen.lun, &seen.cdb[..], seen.note.as_deref()), (5 << 48, &[7u8; 32][..], Some(&[9; lusd_sam::NOTE_LEN])));
        let buf = BytesMut::with_capacity(len as usize);
        pipe.target_end.accept(seen.tag, crate::DataOut::Receive { len, buf });
        pipe.run().unwrap();
        let (mut data, mut reads) = (None, None);
        while let Some(event) = pipe.events.pop_front() {
            match event {
                Event::DataOut { tag, data: received_data } => data = Some((tag, received_data)),
                Event::Command(command) => {
                    pipe.target_end.accept(command.tag, crate::DataOut::None);
                    reads = Some(command);
                }
                other => panic!("{other:?}"),
            }
            pipe.run().unwrap();
        }
        let (tag, data) = data.unwrap();
        prop_assert_eq!(data.freeze(), pattern(len));
        pipe.respond_good(tag, Bytes::new(), len.into());
        pipe.respond_good(reads.unwrap().tag, pattern(len), len.into());
        let answer = |data| CommandResult { status: GOOD, sense: Bytes::new(), data, residual: Residual::None };
        prop_assert_eq!(
            &pipe.initiator_events,
            &[InitiatorEvent::Completed(written, answer(Bytes::new())), InitiatorEvent::Completed(read, answer(pattern(len)))]
        );
    }

    /// The initiator either accepts arbitrary bytes from the target or returns an error.
    #[test]
    fn random_bytes_from_the_target_do_not_panic_the_initiator(
        garbage in proptest::collection::vec(any::<u8>(), 0..400),
        opcode in prop_oneof![Just(0x20u8), Just(0x21), Just(0x22), Just(0x25), Just(0x31), Just(0x32), any::<u8>()],
        logged_in: bool,
    ) {
        let mut pipe = Pipe::new(Config::default(), false, usize::MAX);
        if !logged_in {
            pipe.initiator_end = Initiator::new(pipe.initiator_end.config.clone(), crate::config::STAGING_BYTES_MIN);
        } else {
            pipe.initiator_end.submit(command(100, Bytes::new()));
        }
        let mut garbage = garbage;
        if let [first, _, _, _, ahs, high, ..] = &mut garbage[..] {
            (*first, *ahs, *high) = (opcode, 0, 0);
        }
        pipe.initiator_end.read_target().buf.extend_from_slice(&garbage);
        pipe.initiator_end.received(garbage.len());
        while let Ok(Some(_)) = pipe.initiator_end.poll() {}
    }
}

#[test]
fn refused_login_reports_its_status() {
    let mut pipe = Pipe::new(Config::default(), false, usize::MAX);
    pipe.initiator_end = Initiator::new(pipe.initiator_end.config.clone(), crate::config::STAGING_BYTES_MIN);
    pipe.target_end = Connection::new(Arc::default(), Instant::now(), 0);
    pipe.run().unwrap();
    pipe.target_end.login_refuse(LoginStatus::AuthorizationFailure);
    assert_eq!(pipe.run(), Err(InitiatorError::Refused(LoginStatus::AuthorizationFailure)));
}

#[test]
fn initiator_answers_pings_and_reports_abort_task_responses_and_async_messages() {
    let mut pipe = Pipe::new(Config::default(), true, usize::MAX);
    let task = pipe.initiator_end.submit(command(100, Bytes::new()));
    let seen = pipe.command();
    pipe.target_end.accept(seen.tag, crate::DataOut::None);
    let function = pipe.initiator_end.submit_tmf(TmfFunction::AbortTask, seen.lun, Some(task));
    pipe.run().unwrap();
    let Some(Event::TaskManagement(request)) = pipe.events.pop_front() else {
        panic!("expected a TMF event")
    };
    assert_eq!(request.referenced, crate::Referenced::Task(seen.tag));
    pipe.target_end.abandon(seen.tag);
    pipe.target_end.tmf_response(request.command_id, TmfResponse::FunctionComplete);
    pipe.target_end.ping();
    pipe.target_end.send_async(AsyncEvent::Scsi { lun: 3, sense: &[0x70, 0, 6] });
    pipe.target_end.send_async(AsyncEvent::SessionDrop);
    pipe.run().unwrap();
    pipe.initiator_end.forget(task);
    let expected_events = [
        InitiatorEvent::TmfCompleted(function, TmfResponse::FunctionComplete),
        InitiatorEvent::Scsi(3, Bytes::from_static(&[0x70, 0, 6])),
        InitiatorEvent::Closing,
    ];
    assert_eq!(pipe.initiator_events, expected_events);
    assert!(pipe.target_end.answers_pings() && pipe.initiator_end.slots.is_empty());
}

#[test]
fn response_delivers_sense_data_and_reopens_the_command_window() {
    let mut pipe = Pipe::new(Config { command_window: 2, ..Config::default() }, false, usize::MAX);
    assert_eq!(pipe.initiator_end.window_available(), 2);
    let first = pipe.initiator_end.submit(command(4, Bytes::new()));
    pipe.initiator_end.submit(command(4, Bytes::new()));
    assert_eq!(pipe.initiator_end.window_available(), 0);
    let seen = pipe.command();
    pipe.target_end.accept(seen.tag, crate::DataOut::None);
    pipe.target_end.respond(seen.tag, Response { status: 2, sense: &[1, 2, 3], ..Response::default() });
    pipe.run().unwrap();
    let [InitiatorEvent::Completed(tag, answer)] = &pipe.initiator_events[..] else {
        panic!("{:?}", pipe.initiator_events)
    };
    assert_eq!((*tag, answer.status, &answer.sense[..]), (first, 2, &[1, 2, 3][..]));
    assert_eq!((answer.residual, pipe.initiator_end.window_available()), (Residual::Underflow(4), 1));
}

#[test]
fn initiator_emits_a_logged_out_event_when_the_target_confirms_the_logout() {
    let mut pipe = Pipe::new(Config::default(), false, usize::MAX);
    pipe.initiator_end.log_out();
    pipe.run().unwrap();
    assert!(matches!(pipe.events.pop_front(), Some(Event::LogoutRequested { .. })));
    pipe.target_end.logout_complete();
    pipe.run().unwrap();
    assert_eq!(pipe.initiator_events, [InitiatorEvent::LoggedOut]);
}
