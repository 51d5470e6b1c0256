use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;

const KIB: u64 = 1 << 10;
const LIMITS: MergeLimits = MergeLimits { boundary: 1024 * KIB, read_max: 511 * KIB, write_max: 1024 * KIB };
const READ: Kind = Kind { backend: 1, is_write: false };

type Members = Vec<(Option<StreamId>, Kind, Range<u64>)>;

#[derive(Default)]
struct Session {
    streams: Streams<Members>,
    in_flight: VecDeque<Members>,
}

impl Session {
    fn submit(&mut self, kind: Kind, range: Range<u64>) {
        match self.streams.enter(kind, range.clone(), LIMITS) {
            None => self.in_flight.push_back(vec![(None, kind, range)]),
            Some(Entered::Alone(id)) => self.in_flight.push_back(vec![(Some(id), kind, range)]),
            Some(Entered::Held(id)) => {
                let member = (Some(id), kind, range.clone());
                let extend = |members: Option<Members>| [members.unwrap_or_default(), vec![member]].concat();
                self.in_flight.extend(self.streams.add(id, range, LIMITS, extend).into_iter().flatten());
            }
        }
    }

    fn end_turn(&mut self, is_late: bool) {
        let mut due = Vec::new();
        self.streams.take_due(|_| is_late, &mut due);
        self.in_flight.extend(due);
    }

    fn complete(&mut self) -> Members {
        let members = self.in_flight.pop_front().unwrap_or_default();
        for (at, (id, ..)) in members.iter().enumerate() {
            id.map(|id| self.streams.leave(id, at == 0));
        }
        members
    }
}

/// Returns the members of each request of a host that keeps `depth` reads open, and whose every command is a turn.
fn request_sizes(session: &mut Session, next: &mut u64, depth: usize, len: u64) -> Vec<usize> {
    let (mut sizes, mut wanted) = (Vec::new(), depth);
    while sizes.len() < 100 {
        for _ in 0..wanted {
            session.submit(READ, *next..*next + len);
            session.end_turn(false);
            *next += len;
        }
        wanted = session.complete().len();
        assert_ne!(wanted, 0, "a batch waits although nothing is in flight");
        sizes.push(wanted);
    }
    sizes
}

#[test]
fn requests_of_a_steady_stream_have_between_a_quarter_and_half_of_its_depth() {
    for (depth, len, mean_min, largest) in
        [(1, 8, 1, 1), (3, 8, 1, 1), (8, 8, 2, 4), (32, 8, 8, 16), (32, 128, 2, 3), (8, 256, 1, 1)]
    {
        let sizes = request_sizes(&mut Session::default(), &mut 0, depth, len * KIB).split_off(80);
        assert!(sizes.iter().all(|size| *size <= largest), "{depth} of {len} KiB: {sizes:?}");
        assert!(sizes.iter().sum::<usize>() >= sizes.len() * mean_min, "{depth} of {len} KiB: {sizes:?}");
    }
}

/// Returns a session whose reads at depth 32 have completed, and its next offset.
fn after_deep_burst() -> (Session, u64) {
    let (mut session, mut next) = (Session::default(), 0);
    request_sizes(&mut session, &mut next, 32, 8 * KIB);
    session.end_turn(true);
    while !session.complete().is_empty() {}
    (session, next)
}

#[test]
fn host_that_falls_to_depth_one_never_waits_for_the_timer() {
    let (mut session, mut next) = after_deep_burst();
    assert_eq!(request_sizes(&mut session, &mut next, 1, 8 * KIB), [1; 100]);
}

#[test]
fn host_that_falls_to_depth_two_soon_has_both_commands_in_flight() {
    let (mut session, mut next) = after_deep_burst();
    request_sizes(&mut session, &mut next, 2, 8 * KIB);
    session.submit(READ, next..next + 8 * KIB);
    assert_eq!((session.in_flight.len(), session.streams.held().count()), (2, 0));
}

#[test]
fn stream_outlasts_random_commands_between_its_own() {
    let mut session = Session::default();
    for number in 0..64 {
        session.submit(READ, number * KIB..(number + 1) * KIB);
        (0..8).for_each(|other| {
            session.submit(READ, ((number * 8 + other + 1) << 30)..((number * 8 + other + 1) << 30) + KIB)
        });
    }
    assert!(session.in_flight.iter().any(|members| members.len() >= 16));
}

proptest! {
    #[test]
    fn each_command_is_sent_once_in_an_adjacent_batch_within_the_limits(
        steps in prop::collection::vec((0..8_u8, 0..40_usize, 1..300_u64), 0..600),
        writers in 1..40_usize,
    ) {
        let (mut session, mut requests, mut submitted) = (Session::default(), Vec::new(), 0);
        let mut next = vec![0; writers];
        for (action, writer, len) in steps {
            let writer = writer % writers;
            match action {
                0 => requests.push(session.complete()),
                1 => session.end_turn(len % 4 == 0),
                _ => {
                    let kind = Kind { backend: writer % 3, is_write: writer % 2 == 0 };
                    session.submit(kind, next[writer]..next[writer] + len * KIB);
                    next[writer] += len * KIB;
                    submitted += 1;
                }
            }
        }
        session.end_turn(true);
        prop_assert_eq!(session.streams.held().count(), 0);
        while !session.in_flight.is_empty() {
            requests.push(session.complete());
        }
        prop_assert_eq!(requests.iter().map(Vec::len).sum::<usize>(), submitted);
        prop_assert!(session.streams.all.iter().all(|it| it.open == 0 && it.requests == 0));
        for members in requests.iter().filter(|members| members.len() > 1) {
            let (kind, start, end) = (members[0].1, members[0].2.start, members[members.len() - 1].2.end);
            prop_assert!(members.windows(2).all(|it| it[0].2.end == it[1].2.start && it[1].1 == kind));
            prop_assert!(end - start <= LIMITS.bytes_max(kind.is_write));
            prop_assert_eq!(start / LIMITS.boundary, (end - 1) / LIMITS.boundary);
        }
    }
}
