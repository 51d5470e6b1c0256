//! Properties, features, and the limits in admin data structures.

use lusd_nvme::identify::{self, Namespace};
use lusd_nvme::{Config, Features, Properties, Status, Transition, feature, log};

#[test]
fn controller_status_follows_enable_shutdown_and_reset() {
    let mut properties = Properties::new(&Config::default());
    for (configuration, transition, status) in [
        (0x46_0000, None, 0),
        (0x46_0001, Some(Transition::Enabled), 1),
        (0x46_4001, Some(Transition::Shutdown), 9),
        (0x46_0000, Some(Transition::Reset), 0),
    ] {
        assert_eq!(properties.set(0x14, configuration), Ok(transition));
        assert_eq!((properties.get(0x1c, false), properties.is_ready()), (Ok(status), status == 1));
    }
}

#[test]
fn host_gets_no_more_queues_than_the_limit() {
    let mut features = Features::new(5000, 4);
    for (wanted, granted) in [(0, Ok(0)), (0x3f_003f, Ok(0x3_0003)), (0xffff, Err(Status::INVALID_FIELD))] {
        assert_eq!(features.set(feature::NUMBER_OF_QUEUES, false, wanted), granted);
    }
    assert_eq!(features.io_queues, 4);
}

fn namespace() -> Namespace {
    Namespace {
        blocks: 1,
        block_bytes: 512,
        physical_block_bytes: 4096,
        unsplit_bytes_max: 4 << 20,
        granularity_bytes: 64 << 10,
        optimal_bytes: 4 << 20,
        object_bytes: 4 << 20,
        write_zeroes_bytes_max: 16 << 20,
        deallocate_bytes_max: 512 << 20,
        read_only: false,
        has_copy: false,
        ana_group: 1,
        uuid: [1; 16],
    }
}

#[test]
fn atomic_write_unit_is_the_physical_block_unless_that_is_split() {
    for (physical_block_bytes, unsplit_bytes_max, blocks) in
        [(4096, 4 << 20, 8), (16384, 64 << 10, 32), (16384, 16_340, 16), (4096, 0, 1)]
    {
        let page = Namespace { physical_block_bytes, unsplit_bytes_max, ..namespace() }.encode();
        assert_eq!(page[34..38], [blocks - 1, 0, blocks - 1, 0], "NAWUN and NAWUPF");
    }
}

#[test]
fn controller_reports_the_lowest_limits_of_its_namespaces() {
    let usual = namespace();
    let rate_limited =
        Namespace { write_zeroes_bytes_max: 192 << 10, deallocate_bytes_max: 4 << 20, ..usual };
    assert_eq!(identify::command_set_controller([usual])[..8], [0, 12, 0, 255, 0, 0, 16, 0]);
    assert_eq!(identify::command_set_controller([rate_limited, usual])[..8], [0, 5, 0, 255, 0, 32, 0, 0]);
}

#[test]
fn namespace_lists_are_sorted_and_hold_1024_ids() {
    let page = identify::active_namespaces(5, (1..2000).rev());
    assert_eq!((page[0], &page[4092..]), (6, &1029u32.to_le_bytes()[..]));
    assert_eq!(log::changed_namespaces(1..=1024)[..5], [1, 0, 0, 0, 2]);
    assert_eq!(log::changed_namespaces(1..=1025)[..5], [255, 255, 255, 255, 0]);
}

#[test]
fn features_that_are_only_hints_can_be_set() {
    let mut features = Features::new(5000, 4);
    for (id, value, read) in [(0x01, 3, 3), (0x04, 343, 0), (0x05, 70, 70), (0x06, 1, 0), (0x0a, 1, 1)] {
        assert_eq!((features.set(id, false, value), features.get(id, 0)), (Ok(0), Ok(read)));
    }
    assert_eq!(features.set(0x05, false, 1 << 16), Err(Status::INVALID_FIELD));
}
