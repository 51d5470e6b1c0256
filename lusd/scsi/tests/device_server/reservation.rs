//! Reservation commands from several nexuses, sent as CDBs and parameter lists and executed as in the daemon.

mod spc2;

use lusd_scsi::*;

use crate::fixture::*;

const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const RELEASE: u8 = 2;
const CLEAR: u8 = 3;
const PREEMPT: u8 = 4;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_AND_IGNORE: u8 = 6;
const REGISTER_AND_MOVE: u8 = 7;

const CONFLICT: Result<(), Refusal> = Err(Refusal::Conflict);

/// An LU shared by nexuses 0, 1 and 2, each from a different initiator port.
struct SharedLu {
    fixture: Fixture,
    nexuses: Vec<NexusLu>,
}

fn cdb_in(service: u8, allocation_length: u16) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1]) = (0x5e, service);
    cdb[7..9].copy_from_slice(&allocation_length.to_be_bytes());
    cdb
}

fn cdb_out(service: u8, kind: u8, length: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    (cdb[0], cdb[1], cdb[2]) = (0x5f, service, kind);
    cdb[5..9].copy_from_slice(&length.to_be_bytes());
    cdb
}

fn list(key: u64, new_key: u64, flags: u8) -> Vec<u8> {
    let mut list = [&key.to_be_bytes()[..], &new_key.to_be_bytes()].concat();
    list.resize(24, 0);
    list[20] = flags;
    list
}

/// Encodes the iSCSI TransportID of the port that [`initiator`] returns for `isid`.
fn transport_id(isid: u8) -> Vec<u8> {
    let mut id = vec![0x45, 0, 0, 0];
    id.extend_from_slice(format!("iqn.2026-11.example:host,i,0x00023d0000{isid:02x}\0").as_bytes());
    id.resize(id.len().next_multiple_of(4), 0);
    id[3] = (id.len() - 4) as u8;
    id
}

impl SharedLu {
    fn new() -> SharedLu {
        SharedLu::with(Fixture::new())
    }

    fn with(fixture: Fixture) -> SharedLu {
        let nexuses = (100..103)
            .map(|isid| {
                NexusLu::new(&fixture.lu, Nexus { initiator: initiator(isid), target_port: TAGS[0] }, None)
            })
            .collect();
        SharedLu { fixture, nexuses }
    }

    fn unit(&self, sender: usize) -> Unit<'_> {
        Unit { lu: &self.fixture.lu, nexus: &self.nexuses[sender] }
    }

    fn plan(&self, sender: usize, cdb: &[u8]) -> Result<Plan, CheckCondition> {
        plan(cdb, &self.fixture.context(Some(Lun::ZERO)), Some(self.unit(sender)))
    }

    /// Executes a reservation request as the daemon does.
    fn request(&self, sender: usize, request: &ReserveRequest) -> Result<(), Refusal> {
        let (lu, nexus) = (&self.fixture.lu, self.nexuses[sender].handle());
        match lu.decide(&nexus, request, &Default::default()) {
            Decision::Answer(answer) => return answer,
            Decision::Report(_) => {}
            Decision::Persist(change) => {
                assert!(change.next.is_valid(), "{:?}", change.next);
                lu.publish(change);
            }
            Decision::ReserveSpc2 => assert!(lu.reserve_spc2(&nexus, nexus.aborts())),
            Decision::ReleaseSpc2 => lu.release_spc2(&nexus),
        }
        Ok(())
    }

    fn run(&self, sender: usize, cdb: &[u8], data_out: &[u8]) -> Result<(), Refusal> {
        let plan = self.plan(sender, cdb)?;
        let request = match plan.step {
            Step::Reserve(request) => request,
            Step::Reply(_) | Step::Block(_) => return Ok(()),
            Step::Parameters(parameters) => match parameters.finish(self.unit(sender), data_out)? {
                NextStep::Reserve(request) => request,
                NextStep::Conflict => return CONFLICT,
                other => panic!("{other:?}"),
            },
        };
        self.request(sender, &request)
    }

    /// Sends PERSISTENT RESERVE OUT from the nexus `sender`, with a parameter list that has no TransportIDs.
    fn out(&self, sender: usize, service: u8, kind: u8, key: u64, new_key: u64) -> Result<(), Refusal> {
        self.run(sender, &cdb_out(service, kind, 24), &list(key, new_key, 0))
    }

    /// Sends REGISTER from each of the given nexuses. The nexus with index n gets the reservation key n + 1.
    fn registered(&self, nexuses: impl IntoIterator<Item = usize>) {
        for sender in nexuses {
            self.out(sender, REGISTER, 0, 0, sender as u64 + 1).unwrap();
        }
    }

    fn read(&self, sender: usize, service: u8) -> Vec<u8> {
        self.report(self.unit(sender), &cdb_in(service, 0xffff))
    }

    fn report(&self, unit: Unit<'_>, cdb: &[u8]) -> Vec<u8> {
        let step = plan(cdb, &self.fixture.context(Some(Lun::ZERO)), Some(unit)).unwrap().step;
        let Step::Reserve(request) = step else { panic!("{step:?}") };
        match self.fixture.lu.decide(&unit.nexus.handle(), &request, &Default::default()) {
            Decision::Report(data) => data.into(),
            other => panic!("{other:?}"),
        }
    }

    fn generation(&self) -> u32 {
        self.fixture.lu.reservations().generation
    }

    fn keys(&self) -> Vec<u64> {
        self.fixture.lu.reservations().registrations.iter().map(|own| own.key).collect()
    }

    /// Returns the type and key that READ RESERVATION reports.
    fn reservation(&self) -> Option<(u8, u64)> {
        let data = self.report(self.fixture.unit(), &cdb_in(1, 0xffff));
        assert_eq!(data[4..8], ((data.len() - 8) as u32).to_be_bytes());
        (data.len() > 8).then(|| (data[21], u64::from_be_bytes(data[8..16].try_into().unwrap())))
    }

    /// Drains the unit attentions of a nexus, and returns the ASC and ASCQ of each.
    fn attentions(&self, sender: usize) -> Vec<(u8, u8)> {
        let mut found = Vec::new();
        while let Err(check) = self.plan(sender, &[0, 0, 0, 0, 0, 0]) {
            assert_eq!(check.code.key, SenseKey::UnitAttention);
            found.push((check.code.asc, check.code.ascq));
        }
        found
    }

    fn is_allowed(&self, sender: usize, cdb: &[u8]) -> bool {
        match self.plan(sender, cdb).unwrap().step {
            Step::Reserve(request @ (ReserveRequest::Refused | ReserveRequest::Report(_))) => {
                self.request(sender, &request) != CONFLICT
            }
            _ => true,
        }
    }

    fn may_read(&self, sender: usize) -> bool {
        self.is_allowed(sender, &cdb10(0x28, 0, 0, 1))
    }

    fn may_write(&self, sender: usize) -> bool {
        self.is_allowed(sender, &cdb10(0x2a, 0, 0, 1))
    }
}

const PREEMPTED: (u8, u8) = (0x2a, 0x03);
const RELEASED: (u8, u8) = (0x2a, 0x04);
const UNREGISTERED: (u8, u8) = (0x2a, 0x05);

#[test]
fn register_adds_replaces_and_removes_keys_as_in_spc_tables_67_and_68() {
    let lu = SharedLu::new();
    assert_eq!(lu.out(0, REGISTER, 0, 0, 0), Ok(()), "does nothing");
    assert_eq!(lu.out(0, REGISTER, 0, 5, 1), CONFLICT, "nonzero key from an unregistered nexus");
    assert_eq!((lu.generation(), lu.keys()), (0, vec![]));
    assert_eq!(lu.out(0, REGISTER, 0xff, 0, 0xabc), Ok(()), "SCOPE and TYPE are ignored");
    assert_eq!((lu.generation(), lu.keys()), (1, vec![0xabc]));
    for (key, new_key) in [(0, 1), (0xdef, 1), (0, 0)] {
        assert_eq!(lu.out(0, REGISTER, 0, key, new_key), CONFLICT);
    }
    assert_eq!(lu.out(0, REGISTER, 0, 0xabc, 0xdef), Ok(()));
    assert_eq!(lu.out(1, REGISTER_AND_IGNORE, 0, 77, 0xdef), Ok(()), "RESERVATION KEY is ignored");
    assert_eq!(lu.out(1, REGISTER_AND_IGNORE, 0, 77, 0x123), Ok(()));
    assert_eq!((lu.generation(), lu.keys()), (4, vec![0xdef, 0x123]));
    assert_eq!(lu.out(1, REGISTER_AND_IGNORE, 0, 77, 0), Ok(()));
    assert_eq!(lu.out(1, REGISTER_AND_IGNORE, 0, 77, 0), Ok(()), "does nothing");
    assert_eq!((lu.generation(), lu.keys()), (5, vec![0xdef]));
    assert_eq!(lu.out(0, REGISTER, 0, 0xdef, 0), Ok(()));
    assert_eq!((lu.generation(), lu.keys()), (6, vec![]));
}

#[test]
fn unregistered_nexus_or_wrong_key_gets_a_conflict() {
    let lu = SharedLu::new();
    lu.registered([0]);
    for service in [RESERVE, RELEASE, CLEAR, PREEMPT, PREEMPT_AND_ABORT] {
        assert_eq!(lu.out(1, service, 1, 0, 0), CONFLICT);
        assert_eq!(lu.out(0, service, 1, 9, 1), CONFLICT);
    }
    assert_eq!((lu.generation(), lu.reservation()), (1, None));
}

#[test]
fn reservation_is_released_only_by_its_holder() {
    for kind in ReservationType::ALL {
        let lu = SharedLu::new();
        lu.registered([0, 1]);
        let code = kind.code();
        assert_eq!(lu.out(0, RESERVE, code, 1, 0), Ok(()));
        assert_eq!(lu.out(0, RESERVE, code, 1, 0), Ok(()), "RESERVE is idempotent");
        let key = if kind.is_all_registrants() { 0 } else { 1 };
        assert_eq!(lu.reservation(), Some((code, key)));
        let other = if code == 1 { 3 } else { 1 };
        assert_eq!(lu.out(0, RESERVE, other, 1, 0), CONFLICT, "the holder cannot change the type");
        let again = if kind.is_all_registrants() { Ok(()) } else { CONFLICT };
        assert_eq!(lu.out(1, RESERVE, code, 2, 0), again, "all registrants hold it");
        let invalid = CheckCondition::from(Fault::InvalidReleaseOfPersistentReservation);
        for wrong in [other, 0, 0x10 | code] {
            assert_eq!(lu.out(0, RELEASE, wrong, 1, 0), Err(Refusal::Check(invalid)));
        }
        if !kind.is_all_registrants() {
            assert_eq!(lu.out(1, RELEASE, code, 2, 0), Ok(()), "not the holder: GOOD, and nothing happens");
        }
        assert_eq!(lu.reservation(), Some((code, key)));
        assert_eq!(lu.out(0, RELEASE, code, 1, 0), Ok(()));
        assert_eq!((lu.reservation(), lu.keys()), (None, vec![1, 2]));
        let expected_attentions = if kind.admits_registrants() { vec![RELEASED] } else { vec![] };
        assert_eq!(
            (lu.attentions(0), lu.attentions(1), lu.attentions(2)),
            (vec![], expected_attentions, vec![])
        );
        assert_eq!(lu.out(0, RELEASE, code, 1, 0), Ok(()), "no reservation to release");
        assert_eq!(lu.generation(), 2, "RESERVE and RELEASE do not increment the generation");
    }
}

#[test]
fn persistent_reserve_or_preempt_with_an_invalid_scope_or_type_is_refused() {
    let lu = SharedLu::new();
    lu.registered([0]);
    for kind in [0, 2, 4, 9, 15, 0x11, 0x21] {
        assert_eq!(
            lu.out(0, RESERVE, kind, 1, 0),
            Err(Refusal::Check(invalid_cdb_field(2, None))),
            "{kind:02x}"
        );
    }
    assert_eq!(lu.out(0, RESERVE, 1, 1, 0), Ok(()));
    assert_eq!(lu.out(0, PREEMPT, 0, 1, 1), Err(Refusal::Check(invalid_cdb_field(2, None))));
    assert_eq!(lu.reservation(), Some((1, 1)));
}

#[test]
fn reservation_type_determines_the_access_of_other_nexuses() {
    // Columns: type, (read, write) access of a registered nexus, and that of an unregistered one.
    for (code, registered, other) in [
        (1, (true, false), (true, false)),
        (3, (false, false), (false, false)),
        (5, (true, true), (true, false)),
        (6, (true, true), (false, false)),
        (7, (true, true), (true, false)),
        (8, (true, true), (false, false)),
    ] {
        let lu = SharedLu::new();
        lu.registered([0, 1]);
        lu.out(0, RESERVE, code, 1, 0).unwrap();
        assert!(lu.may_read(0) && lu.may_write(0), "type {code}: the holder");
        assert_eq!((lu.may_read(1), lu.may_write(1)), registered, "type {code}");
        assert_eq!((lu.may_read(2), lu.may_write(2)), other, "type {code}");
        // A nexus created after the reservation is restricted like any other unregistered nexus.
        let new = NexusLu::new(&lu.fixture.lu, nexus(), None);
        assert_eq!(new.access(), lu.nexuses[2].access());
        let always: &[&[u8]] = &[
            &[0, 0, 0, 0, 0, 0],
            &[0x25; 1],
            &[0x12, 0, 0, 0, 96, 0],
            &[0xa0],
            &[0x03, 0, 0, 0, 18, 0],
            &[0x1b, 0, 0, 0, 1, 0],
            &[0x1e],
            &[0xa3, 0x0a],
            &[0xa3, 0x0c],
            &[0x5e, 0],
        ];
        let never: &[&[u8]] = &[
            &[0x1b, 0, 0, 0, 0, 0],
            &[0x1e, 0, 0, 0, 1, 0],
            &[0x35],
            &[0x15, 0x10, 0, 0, 4],
            &[0x42, 0, 0, 0, 0, 0, 0, 0, 24],
        ];
        let reads: &[&[u8]] = &[&[0x1a, 0, 0x3f, 0, 255, 0], &[0x34], &[0x2f], &[0x88], &[0x9e, 0x12]];
        let padded = |cdb: &[u8]| {
            let mut padded = [0; 16];
            padded[..cdb.len()].copy_from_slice(cdb);
            padded
        };
        for (cdbs, allowed) in [(always, true), (never, false), (reads, other.0)] {
            for cdb in cdbs {
                assert_eq!(lu.is_allowed(2, &padded(cdb)), allowed, "type {code}: {cdb:02x?}");
            }
        }
    }
}

#[test]
fn unregistering_the_holder_ends_the_reservation_unless_other_registrants_also_hold_it() {
    for kind in ReservationType::ALL {
        let lu = SharedLu::new();
        lu.registered([0, 1]);
        lu.out(0, RESERVE, kind.code(), 1, 0).unwrap();
        lu.out(0, REGISTER, 0, 1, 0).unwrap();
        if kind.is_all_registrants() {
            assert_eq!(lu.reservation(), Some((kind.code(), 0)), "another registrant holds it");
            assert!(!lu.may_write(0));
            lu.out(1, REGISTER, 0, 2, 0).unwrap();
            assert_eq!((lu.reservation(), lu.attentions(1)), (None, vec![]));
        } else {
            assert_eq!(lu.reservation(), None);
            let expected_attentions = if kind.admits_registrants() { vec![RELEASED] } else { vec![] };
            assert_eq!(lu.attentions(1), expected_attentions, "{kind:?}");
        }
        assert_eq!(lu.attentions(2), vec![]);
        assert!(lu.may_write(2));
    }
}

#[test]
fn read_reservation_reports_the_new_key_after_the_holder_changes_its_key() {
    let lu = SharedLu::new();
    lu.registered([0]);
    lu.out(0, RESERVE, 1, 1, 0).unwrap();
    lu.out(0, REGISTER, 0, 1, 0xb0b).unwrap();
    assert_eq!(lu.reservation(), Some((1, 0xb0b)));
    lu.out(0, REGISTER_AND_IGNORE, 0, 0, 0xdad).unwrap();
    assert_eq!(lu.reservation(), Some((1, 0xdad)));
    assert_eq!(lu.out(0, RELEASE, 1, 0xb0b, 0), CONFLICT);
    assert_eq!(lu.out(0, RELEASE, 1, 0xdad, 0), Ok(()));
}

#[test]
fn clear_removes_the_reservation_and_all_keys_and_gives_other_registrants_a_unit_attention() {
    let lu = SharedLu::new();
    lu.registered([0, 1]);
    lu.out(0, RESERVE, 3, 1, 0).unwrap();
    assert_eq!(lu.out(1, CLEAR, 0xff, 2, 0), Ok(()), "by any registrant; SCOPE and TYPE are ignored");
    assert_eq!((lu.attentions(0), lu.attentions(1), lu.attentions(2)), (vec![PREEMPTED], vec![], vec![]));
    assert_eq!((lu.generation(), lu.keys(), lu.reservation()), (3, vec![], None));
    assert!(lu.may_write(2));
}

#[test]
fn preempting_the_holder_takes_its_reservation() {
    for (old, new) in [(1, 1), (1, 3), (5, 5), (5, 6), (6, 7)] {
        let lu = SharedLu::new();
        lu.registered([0, 1, 2]);
        lu.out(0, RESERVE, old, 1, 0).unwrap();
        assert_eq!(lu.out(1, PREEMPT, new, 2, 1), Ok(()));
        assert_eq!((lu.generation(), lu.keys()), (4, vec![2, 3]));
        assert_eq!(lu.attentions(0), vec![UNREGISTERED]);
        assert_eq!(lu.attentions(1), vec![]);
        assert_eq!(lu.attentions(2), if old == new { vec![] } else { vec![RELEASED] });
        assert_eq!(lu.reservation(), Some((new, if new < 7 { 2 } else { 0 })));
        assert!(!lu.may_write(0) && lu.may_write(1));
        assert_eq!(lu.out(0, RELEASE, new, 1, 0), CONFLICT);
    }
}

#[test]
fn holder_that_preempts_its_own_key_changes_the_type_and_unregisters_others_with_that_key() {
    let lu = SharedLu::new();
    lu.registered([0]);
    lu.out(1, REGISTER, 0, 0, 1).unwrap();
    lu.out(0, RESERVE, 1, 1, 0).unwrap();
    assert_eq!(lu.out(0, PREEMPT, 3, 1, 1), Ok(()));
    assert_eq!((lu.reservation(), lu.keys()), (Some((3, 1)), vec![1]), "only the sender keeps the key");
    assert_eq!((lu.attentions(0), lu.attentions(1)), (vec![], vec![UNREGISTERED]));
}

#[test]
fn preempting_a_non_holder_removes_its_registration_and_keeps_the_reservation() {
    let lu = SharedLu::new();
    lu.registered([0, 1, 2]);
    lu.out(0, RESERVE, 5, 1, 0).unwrap();
    assert_eq!(lu.out(0, PREEMPT, 0, 1, 2), Ok(()), "TYPE is ignored");
    assert_eq!((lu.reservation(), lu.keys()), (Some((5, 1)), vec![1, 3]));
    assert_eq!((lu.attentions(1), lu.attentions(2)), (vec![UNREGISTERED], vec![]));
    assert_eq!(lu.out(0, PREEMPT, 5, 1, 99), CONFLICT, "unregistered key");
    let zero = Err(Refusal::Check(invalid_list_field(8, None)));
    assert_eq!(lu.out(0, PREEMPT, 5, 1, 0), zero);
    assert_eq!(lu.out(2, PREEMPT, 5, 3, 3), Ok(()), "its own key, and it does not hold the reservation");
    assert_eq!((lu.keys(), lu.attentions(2)), (vec![1], vec![]));
    // Without a reservation, PREEMPT also removes only registrations.
    lu.out(0, RELEASE, 5, 1, 0).unwrap();
    lu.registered([1]);
    assert_eq!(lu.out(1, PREEMPT, 1, 2, 1), Ok(()));
    assert_eq!((lu.reservation(), lu.keys()), (None, vec![2]));
    assert_eq!(lu.out(1, PREEMPT, 1, 2, 0), zero);
}

#[test]
fn all_registrants_reservation_is_preempted_with_key_zero() {
    for old in [7, 8] {
        let lu = SharedLu::new();
        lu.registered([0, 1, 2]);
        lu.out(0, RESERVE, old, 1, 0).unwrap();
        assert_eq!(lu.out(1, PREEMPT, 1, 2, 3), Ok(()), "a key removes registrations");
        assert_eq!((lu.reservation(), lu.keys()), (Some((old, 0)), vec![1, 2]));
        assert_eq!(lu.attentions(2), vec![UNREGISTERED]);
        assert_eq!(lu.out(1, PREEMPT, 1, 2, 0), Ok(()), "zero takes the reservation from all");
        assert_eq!((lu.reservation(), lu.keys()), (Some((1, 2)), vec![2]));
        assert_eq!((lu.attentions(0), lu.attentions(1)), (vec![UNREGISTERED], vec![]));
    }
    // The reservation ends when the last registrant preempts itself.
    let lu = SharedLu::new();
    lu.registered([0]);
    lu.out(0, RESERVE, 8, 1, 0).unwrap();
    assert_eq!(lu.out(0, PREEMPT, 8, 1, 1), Ok(()));
    assert_eq!((lu.reservation(), lu.keys()), (None, vec![]));
}

#[test]
fn preempt_and_abort_aborts_the_tasks_of_preempted_nexuses() {
    let lu = SharedLu::new();
    lu.registered([0, 1, 2]);
    let aborts = || lu.nexuses.iter().map(NexusLu::aborts).collect::<Vec<_>>();
    lu.out(0, PREEMPT, 1, 1, 2).unwrap();
    assert_eq!(aborts(), [0, 0, 0], "PREEMPT aborts nothing");
    lu.out(0, RESERVE, 1, 1, 0).unwrap();
    lu.out(2, PREEMPT_AND_ABORT, 1, 3, 1).unwrap();
    assert_eq!(aborts(), [1, 0, 0]);
    assert_eq!((lu.reservation(), lu.attentions(0)), (Some((1, 3)), vec![UNREGISTERED]));
    lu.out(2, PREEMPT_AND_ABORT, 1, 3, 3).unwrap();
    assert_eq!(aborts(), [1, 0, 0], "the sender's tasks are not aborted");
}

#[test]
fn spec_i_pt_registers_the_listed_initiator_ports() {
    let lu = SharedLu::new();
    let with = |key, new_key, ids: &[u8]| {
        let list = [&list(key, new_key, 0x08)[..], &(ids.len() as u32).to_be_bytes(), ids].concat();
        (cdb_out(REGISTER, 0, list.len() as u32), list)
    };
    let others = [transport_id(101), transport_id(200)].concat();
    let (cdb, ids) = with(0, 7, &others);
    assert_eq!(lu.run(0, &cdb, &ids), Ok(()));
    let ports: Vec<_> = lu
        .fixture
        .lu
        .reservations()
        .registrations
        .iter()
        .map(|own| (own.initiator.isid[5], own.key))
        .collect();
    assert_eq!((ports, lu.generation()), (vec![(100, 7), (101, 7), (200, 7)], 1));
    assert_eq!(lu.run(0, &cdb, &ids), CONFLICT);
    let (cdb, ids) = with(7, 8, &others);
    assert_eq!(lu.run(0, &cdb, &ids), Err(Refusal::Check(invalid_list_field(20, 3))), "registered already");
    let (cdb, ids) = with(0, 8, &others);
    assert_eq!(
        lu.run(2, &cdb, &ids),
        Err(Refusal::Check(invalid_list_field(28, None))),
        "one of them is registered"
    );
    assert_eq!(lu.keys(), vec![7, 7, 7], "no registration was added");
    // A name without an ISID selects all logged-in or registered ports of that initiator.
    let mut name = [&[0x05, 0, 0, 28][..], b"iqn.2026-11.example:host"].concat();
    name.resize(32, 0);
    let lu = SharedLu::new();
    let (cdb, ids) = with(0, 9, &name);
    assert_eq!(lu.run(0, &cdb, &ids), Ok(()));
    // The name matches four initiator ports: those of the three `lu.nexuses` and that of `lu.fixture.nexus`.
    assert_eq!(lu.keys(), vec![9; 4]);
    let unknown_initiator = [&[0x05, 0, 0, 20][..], b"iqn.a:nobody\0\0\0\0\0\0\0\0"].concat();
    let lu = SharedLu::new();
    let (cdb, ids) = with(0, 9, &unknown_initiator);
    assert_eq!(lu.run(0, &cdb, &ids), Err(Refusal::Check(invalid_list_field(28, None))));
    // TransportIDs that are missing, exceed the list, are truncated or use another protocol are refused.
    let error = Fault::ParameterListLength.into();
    assert_eq!(lu.run(0, &cdb_out(REGISTER, 0, 24), &list(0, 1, 0x08)), Err(Refusal::Check(error)));
    let (mut cdb, mut ids) = with(0, 9, &others);
    ids[27] += 1;
    assert_eq!(lu.run(0, &cdb, &ids), Err(Refusal::Check(error)));
    ids[27] -= 5;
    assert_eq!(lu.run(0, &cdb, &ids), Err(Refusal::Check(invalid_list_field(28 + 48, None))));
    ids[27] += 4;
    ids[28] = 0x46;
    assert_eq!(lu.run(0, &cdb, &ids), Err(Refusal::Check(invalid_list_field(28, None))));
    for service in [RESERVE, CLEAR, PREEMPT, REGISTER_AND_IGNORE] {
        cdb = cdb_out(service, 1, 24);
        assert_eq!(lu.run(0, &cdb, &list(0, 1, 0x08)), Err(Refusal::Check(invalid_list_field(20, 3))));
    }
    assert_eq!(lu.keys(), vec![]);
}

#[test]
fn all_tg_pt_registers_on_every_target_port() {
    let lu = SharedLu::new();
    assert_eq!(lu.run(0, &cdb_out(REGISTER, 0, 24), &list(0, 7, 0x04)), Ok(()));
    let elsewhere = Nexus { initiator: initiator(100), target_port: TAGS[1] };
    let there = NexusLu::new(&lu.fixture.lu, elsewhere.clone(), None);
    lu.out(0, RESERVE, 1, 7, 0).unwrap();
    assert_eq!((there.access(), lu.nexuses[1].access()), (Access::Free, Access::WriteExclusive));
    let data = lu.read(0, 3);
    assert_eq!((data[20], data[21], &data[26..28]), (0x03, 1, &[0, 0][..]), "ALL_TG_PT, R_HOLDER");
    // An initiator that registered on one target port can extend its registration to all of them with ALL_TG_PT.
    lu.registered([1]);
    assert_eq!(lu.run(1, &cdb_out(REGISTER, 0, 24), &list(2, 3, 0x04)), Ok(()));
    let of_1 = Nexus { initiator: initiator(101), target_port: TAGS[2] };
    assert_eq!(lu.fixture.lu.reservations().registration(&of_1).map(|own| own.key), Some(3));
    assert_eq!(lu.keys(), vec![7, 3]);
    lu.out(0, REGISTER, 0, 7, 0).unwrap();
    assert_eq!(lu.fixture.lu.reservations().registration(&elsewhere), None, "unregistered on all ports");
}

fn move_list(key: u64, new_key: u64, flags: u8, port: u16, id: &[u8]) -> Vec<u8> {
    let mut list = list(key, new_key, 0);
    list[17] = flags;
    list[18..20].copy_from_slice(&port.to_be_bytes());
    list[20..24].copy_from_slice(&(id.len() as u32).to_be_bytes());
    list.extend_from_slice(id);
    list
}

#[test]
fn register_and_move_transfers_the_reservation() {
    let lu = SharedLu::new();
    let run = |sender, list: &[u8]| lu.run(sender, &cdb_out(REGISTER_AND_MOVE, 0, list.len() as u32), list);
    let to_1 = |flags| move_list(1, 9, flags, TAGS[0], &transport_id(101));
    assert_eq!(run(0, &to_1(0)), CONFLICT, "not registered");
    lu.registered([0, 2]);
    assert_eq!(run(0, &to_1(0)), Err(Refusal::Check(invalid_cdb_field(1, 4))), "no reservation");
    lu.out(2, RESERVE, 8, 3, 0).unwrap();
    assert_eq!(run(0, &to_1(0)), CONFLICT, "all registrants");
    lu.out(2, RELEASE, 8, 3, 0).unwrap();
    lu.attentions(0);
    lu.out(2, RESERVE, 5, 3, 0).unwrap();
    assert_eq!(run(0, &to_1(0)), CONFLICT, "not the holder");
    lu.out(2, RELEASE, 5, 3, 0).unwrap();
    lu.attentions(0);
    lu.out(0, RESERVE, 3, 1, 0).unwrap();
    for (list, check) in [
        (move_list(1, 0, 0, TAGS[0], &transport_id(101)), invalid_list_field(8, None)),
        (move_list(1, 9, 0, 4711, &transport_id(101)), invalid_list_field(18, None)),
        (move_list(1, 9, 0, TAGS[0], &transport_id(100)), invalid_list_field(24, None)),
        (
            move_list(1, 9, 0, TAGS[0], &[&[0x05, 0, 0, 20][..], b"iqn.a:somebody\0\0\0\0\0\0"].concat()),
            invalid_list_field(24, None),
        ),
        (move_list(1, 9, 0, TAGS[0], &transport_id(101)[..12]), invalid_list_field(24, None)),
        (
            move_list(1, 9, 0, TAGS[0], &[transport_id(101), vec![0; 4]].concat()),
            invalid_list_field(24, None),
        ),
    ] {
        assert_eq!(run(0, &list), Err(Refusal::Check(check)));
    }
    assert_eq!(run(0, &move_list(2, 9, 0, TAGS[0], &transport_id(101))), CONFLICT, "another key");
    let generation = lu.generation();
    assert_eq!(run(0, &to_1(0x01)), Ok(()));
    assert_eq!((lu.reservation(), lu.keys()), (Some((3, 9)), vec![1, 3, 9]));
    assert_eq!((lu.generation(), lu.fixture.lu.reservations().aptpl), (generation + 1, true));
    assert!(lu.may_write(1) && !lu.may_read(0) && !lu.may_read(2));
    // Move the reservation back with UNREG: the destination's key is replaced, and the sender is unregistered.
    let back = move_list(9, 5, 0x02, TAGS[0], &transport_id(100));
    assert_eq!(run(1, &back), Ok(()));
    assert_eq!((lu.reservation(), lu.keys()), (Some((3, 5)), vec![5, 3]));
    assert!((0..3).all(|sender| lu.attentions(sender).is_empty()));
}

#[test]
fn persistent_reserve_out_with_a_wrong_parameter_list_length_is_refused() {
    let lu = SharedLu::new();
    let error = Refusal::Check(Fault::ParameterListLength.into());
    for service in 0..8 {
        for length in [0, 23, 25, 1 << 20] {
            if length == 25 && [REGISTER, REGISTER_AND_MOVE].contains(&service) {
                continue;
            }
            assert_eq!(lu.run(0, &cdb_out(service, 1, length), &[]), Err(error), "{service} {length}");
        }
        assert_eq!(lu.run(0, &cdb_out(service, 1, 24), &[0; 23]), Err(error), "less than the CDB says");
    }
    assert_eq!(lu.run(0, &cdb_out(REGISTER, 0, 28), &[&list(0, 1, 0)[..], &[0; 4]].concat()), Err(error));
}

#[test]
fn persistent_reserve_in_reports_the_state_and_its_untruncated_length() {
    let lu = SharedLu::new();
    lu.registered([0, 1]);
    lu.run(0, &cdb_out(REGISTER, 0, 24), &list(1, 1, 0x01)).unwrap();
    lu.out(1, RESERVE, 6, 2, 0).unwrap();
    let keys = lu.read(0, 0);
    assert_eq!(keys, [[0, 0, 0, 3], [0, 0, 0, 16], [0; 4], [0, 0, 0, 1], [0; 4], [0, 0, 0, 2]].concat());
    for length in [0, 4, 8, 12, 16] {
        assert_eq!(
            lu.report(lu.unit(2), &cdb_in(0, length)),
            keys[..usize::from(length)],
            "truncation keeps the length field"
        );
    }
    let mut reservation = vec![0, 0, 0, 3, 0, 0, 0, 16, 0, 0, 0, 0, 0, 0, 0, 2];
    reservation.extend([0, 0, 0, 0, 0, 6, 0, 0]);
    assert_eq!(lu.read(2, 1), reservation);
    assert_eq!(lu.read(2, 2), [0, 8, 0x1d, 0xc1, 0xea, 0x01, 0, 0]);
    let full = lu.read(2, 3);
    let id = transport_id(100);
    let size = 24 + id.len();
    assert_eq!((full.len(), &full[4..8]), (8 + 2 * size, &((2 * size) as u32).to_be_bytes()[..]));
    let second = &full[8 + size..];
    assert_eq!((&second[..8], second[12], second[13]), (&2u64.to_be_bytes()[..], 0x01, 6));
    assert_eq!(
        (&second[18..20], &second[20..24]),
        (&TAGS[0].to_be_bytes()[..], &(id.len() as u32).to_be_bytes()[..])
    );
    assert_eq!(second[24..], transport_id(101));
    assert_eq!((full[20], full[21]), (0, 0), "the first holds nothing");
    assert_eq!(lu.fixture.error(&cdb_in(4, 8)), invalid_cdb_field(1, 4));
}

#[test]
fn unmap_gets_a_conflict_if_another_nexus_reserves_the_lu_before_its_parameters_arrive() {
    let lu = SharedLu::new();
    lu.registered([0]);
    let mut unmap = cdb10(0x42, 0, 0, 24);
    unmap[8] = 24;
    let Step::Parameters(parameters) = lu.plan(1, &unmap).unwrap().step else { panic!("UNMAP has a list") };
    lu.out(0, RESERVE, 1, 1, 0).unwrap();
    let conflict = NextStep::Conflict;
    assert_eq!(parameters.finish(lu.unit(1), &[0; 24]), Ok(conflict));
    let (read, write) = (BlockOp::Read(Range { offset: 0, len: 512 }), BlockOp::Flush);
    assert!(
        lu.nexuses[1].is_allowed(&read)
            && !lu.nexuses[1].is_allowed(&write)
            && lu.nexuses[0].is_allowed(&write)
    );
}

#[test]
fn registration_beyond_the_maximum_count_is_refused() {
    let fixture = Fixture::new();
    let name = |at: usize| InitiatorPort { name: format!("iqn.a:{at}"), isid: [0; 6] };
    let registrations = (0..REGISTRATIONS_MAX)
        .map(|at| Registration { initiator: name(at), target_port: None, key: 1, holder: false })
        .collect();
    fixture.lu.adopt(Reservations { registrations, ..Reservations::default() });
    let lu = SharedLu::with(fixture);
    let full = Fault::InsufficientRegistrationResources.into();
    assert_eq!(lu.out(0, REGISTER, 0, 0, 1), Err(Refusal::Check(full)));
    assert_eq!(lu.keys().len(), REGISTRATIONS_MAX);
    assert_eq!(lu.report(lu.unit(0), &cdb_in(0, 8))[4..], (8 * REGISTRATIONS_MAX as u32).to_be_bytes());
}

#[test]
fn loading_reservations_written_by_another_daemon_gives_affected_nexuses_a_unit_attention() {
    let lu = SharedLu::new();
    lu.registered([0, 1]);
    lu.out(0, RESERVE, 5, 1, 0).unwrap();
    let mut elsewhere = (*lu.fixture.lu.reservations()).clone();
    elsewhere.registrations.remove(0);
    elsewhere.kind = None;
    lu.fixture.lu.adopt(elsewhere);
    assert_eq!(
        (lu.attentions(0), lu.attentions(1), lu.attentions(2)),
        (vec![UNREGISTERED], vec![RELEASED], vec![])
    );
    assert!(lu.may_write(2));
}
