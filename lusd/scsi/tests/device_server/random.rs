//! Property tests: random CDBs and parameter lists cause no panic and produce only valid plans.

use lusd_scsi::*;
use proptest::prelude::*;

use crate::fixture::*;

/// Generates mostly valid CDBs with random field values, and sometimes arbitrary bytes.
fn cdb() -> impl Strategy<Value = Vec<u8>> {
    let known = (0..commands().len(), proptest::collection::vec(any::<u8>(), 16), 0..=16usize).prop_map(
        |(row, noise, from)| {
            let row = &commands()[row];
            let mut cdb = crate::table::minimal_cdb(row);
            for (byte, usage) in row.usage.iter().enumerate().skip(from.max(1)) {
                cdb[byte] |= noise[byte] & usage;
            }
            cdb.to_vec()
        },
    );
    prop_oneof![4 => known, 1 => proptest::collection::vec(any::<u8>(), 0..40)]
}

/// Generates a parameter list from random bytes, or from bytes that are common in mode pages.
fn list() -> impl Strategy<Value = Vec<u8>> {
    let noise = proptest::collection::vec(any::<u8>(), 0..300);
    let pages = proptest::collection::vec(
        proptest::sample::select(vec![0x08u8, 0x0a, 0x4a, 0x1c, 18, 10, 1, 0, 4]),
        0..64,
    );
    prop_oneof![noise, pages]
}

fn check_plan(fixture: &Fixture, plan: &Plan) -> Result<(), TestCaseError> {
    prop_assert!(plan.transfer_out == 0 || plan.transfer_in == 0);
    prop_assert!(plan.transfer_out <= MAX_TRANSFER_BYTES);
    match &plan.step {
        Step::Block(op) => check_block_op(fixture, op),
        Step::Reply(data) => {
            prop_assert_eq!(data.len() as u64, plan.transfer_in);
            Ok(())
        }
        Step::Reserve(request) => {
            prop_assert_ne!(request, &ReserveRequest::Refused, "without a reservation");
            prop_assert_eq!((plan.transfer_out, plan.transfer_in), (0, 0));
            Ok(())
        }
        Step::Parameters(_) => Ok(()),
    }
}

fn check_block_op(fixture: &Fixture, op: &BlockOp) -> Result<(), TestCaseError> {
    for range in op.ranges() {
        prop_assert!(range.len > 0);
        prop_assert!(range.offset % 512 == 0 && range.len % 512 == 0);
        prop_assert!(range.end() <= fixture.lu.capacity_bytes());
    }
    prop_assert_eq!(fixture.lu.admit(op), Ok(()));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn random_cdbs_and_parameter_lists_produce_only_valid_plans(cdb in cdb(), list in list(), thin: bool, available in 0u64..20_000) {
        let fixture = if thin { Fixture::new() } else { Fixture::thick() };
        if let Ok(plan) = fixture.plan(&cdb) {
            check_plan(&fixture, &plan)?;
            if let Step::Parameters(parameters) = plan.step {
                let len = list.len().min(plan.transfer_out as usize);
                if let Ok(NextStep::Block(op)) = parameters.finish(fixture.unit(), &list[..len]) {
                    check_block_op(&fixture, &op)?;
                }
            }
        }
        if let Ok(mut plan) = fixture.plan(&cdb) {
            let (out, back) = (plan.transfer_out, plan.transfer_in);
            plan.limit_data_in(&fixture.lu, available);
            if let Ok(wanted) = plan.limit_data_out(&fixture.lu, available) {
                prop_assert!(wanted <= out.min(available));
                prop_assert_eq!((plan.transfer_out, plan.transfer_in), (out, back));
                prop_assert!(plan.exact_at.is_none() || available == out);
                if let Step::Block(op) = &plan.step {
                    check_block_op(&fixture, op)?;
                    if let BlockOp::Write { range, .. } = op {
                        prop_assert_eq!(range.len, wanted);
                        prop_assert!(out.min(available) - wanted < fixture.lu.block_size().bytes());
                    }
                }
            }
        }
        for lun in [Some(Lun::ZERO), None] {
            if let Ok(plan) = fixture.plan_absent(lun, &cdb) {
                prop_assert!(matches!(plan.step, Step::Reply(_)));
            }
        }
    }

    #[test]
    fn refused_random_cdbs_get_well_formed_sense_data(cdb in cdb()) {
        let fixture = Fixture::new();
        if let Err(check) = fixture.plan(&cdb) {
            let fixed = check.sense(SenseFormat::Fixed);
            prop_assert_eq!((fixed.len(), fixed[0] & 0x7f, fixed[7]), (18, 0x70, 10));
            let descriptor = check.sense(SenseFormat::Descriptor);
            prop_assert_eq!(usize::from(descriptor[7]) + 8, descriptor.len());
            prop_assert_eq!((fixed[2], fixed[12], fixed[13]), (descriptor[1], descriptor[2], descriptor[3]));
        }
    }

    #[test]
    fn wwns_round_trip_through_text(text in "[0-9a-fA-Fx.]{0,36}") {
        if let Ok(naa) = Naa::parse(&text) {
            prop_assert_eq!(Naa::parse(&naa.to_string()), Ok(naa));
        }
    }

    #[test]
    fn lun_decoded_from_random_bytes_round_trips_through_the_wire_format(wire: [u8; 8]) {
        if let Some(lun) = Lun::from_wire(wire) {
            prop_assert_eq!(Lun::from_wire(lun.to_wire()), Some(lun));
        }
    }
}
