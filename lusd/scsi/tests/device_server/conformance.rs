//! Generates the lists in lusd/scsi/README.md from the device server's tables. This file adds a note and
//! the covering tests to each command and page.

#[path = "../../../tests/conformance/mod.rs"]
mod document;

use std::fmt::Write as _;

use lusd_scsi::*;

use self::document::{check_part, format_test_references, missing_names};
use crate::fixture::*;

/// A command name or name prefix, a note, and the covering tests.
type CommandNotes = (&'static str, &'static str, &'static [&'static str]);

const READ_WRITE_TESTS: &[&str] = &[
    "block::read_write_and_verify_past_the_last_block_get_lba_out_of_range",
    "block::zero_length_transfer_fails_only_beyond_the_capacity",
    "block::largest_lba_of_each_cdb_size_is_decoded",
    "block::transfers_beyond_the_announced_maximum_are_refused",
    "block::fua_and_dpo_are_accepted_and_protection_bits_are_refused",
    "block::lu_with_4096_byte_blocks_converts_lbas_and_lengths_to_bytes_with_that_block_size",
    "lusd: data::lu_with_4096_byte_blocks_reads_back_writes_and_drops_a_trailing_partial_block",
    "suite clients",
];
const MODE_SELECT_TESTS: &[&str] = &[
    "mode::mode_select_of_an_unchangeable_bit_is_refused_with_a_field_pointer",
    "mode::mode_select_applies_all_pages_or_none",
    "mode::malformed_mode_select_parameter_lists_are_refused",
    "mode::mode_select_requires_the_page_format_bit_and_refuses_save_pages",
    "mode::mode_change_raises_a_unit_attention_only_for_other_nexuses",
];
const MODE_SENSE_TESTS: &[&str] = &[
    "mode::mode_sense_returns_single_pages_and_all_pages",
    "mode::page_control_selects_current_changeable_or_default_values",
    "mode::mode_headers_and_block_descriptors_match_the_expected_bytes",
];
const FLUSH_TESTS: &[&str] = &["block::synchronize_cache_and_stop_flush_but_prefetch_and_start_do_not"];
const VERIFY_TESTS: &[&str] = &[
    "block::bytchk_field_selects_whether_verify_compares_nothing_all_blocks_or_one_repeated_block",
    "block::largest_lba_of_each_cdb_size_is_decoded",
];
const WRITE_SAME_TESTS: &[&str] = &[
    "block::write_same_of_a_zero_block_becomes_write_zeroes",
    "block::write_same_refuses_a_zero_or_excessive_length_an_out_of_range_lba_and_a_partial_block",
];
const SPC2_RESERVE_TESTS: &[&str] = &[
    "spc2::spc2_reservation_excludes_other_nexuses_until_released",
    "spc2::spc2_reservation_ends_on_reset_or_nexus_loss",
    "spc2::spc2_reserve_and_release_do_not_affect_a_persistent_reservation",
    "lusd: reservations::reserve_6_is_released_by_logout_disconnect_and_resets_but_persistent_keys_remain",
];
const PERSISTENT_RESERVE_TESTS: &[&str] = &[
    "reservation::reservation_is_released_only_by_its_holder",
    "reservation::reservation_type_determines_the_access_of_other_nexuses",
    "reservation::unregistered_nexus_or_wrong_key_gets_a_conflict",
    "reservation::persistent_reserve_out_with_a_wrong_parameter_list_length_is_refused",
];

#[rustfmt::skip]
const COMMANDS: &[CommandNotes] = &[
    ("TEST UNIT READY", "", &["primary::lu_smaller_than_one_block_reports_medium_not_present", "primary::non_serving_lu_returns_not_ready_except_for_the_commands_that_its_access_state_allows"]),
    ("REQUEST SENSE", "fixed and descriptor format; a pending unit attention first", &["attention::request_sense_returns_and_clears_the_unit_attention"]),
    ("READ (", "at most 8 MiB; no protection information", READ_WRITE_TESTS),
    ("WRITE (", "at most 8 MiB; no protection information; FUA costs nothing", READ_WRITE_TESTS),
    ("INQUIRY", "SPC-4, SBC-3, SAM-5, iSCSI; TPGS=01b, 3PC", &["identity::standard_inquiry_data_matches_the_expected_bytes", "primary::unmapped_lun_refuses_all_commands_but_inquiry_request_sense_and_report_luns"]),
    ("MODE SELECT", "PF only; nothing is saved (SP refused)", MODE_SELECT_TESTS),
    ("MODE SENSE", "LLBAA; saved values: SAVING PARAMETERS NOT SUPPORTED", MODE_SENSE_TESTS),
    ("START STOP UNIT", "START=0 flushes; no power conditions, no LOEJ", FLUSH_TESTS),
    ("RECEIVE DIAGNOSTIC RESULTS", "page 00", &["logs::only_diagnostic_page_zero_is_supported"]),
    ("SEND DIAGNOSTIC", "default self-test; page 00", &["logs::only_the_default_self_test_is_supported", "logs::only_diagnostic_page_zero_is_supported"]),
    ("PREVENT ALLOW MEDIUM REMOVAL", "GOOD: the medium is fixed", &["primary::prevent_allow_medium_removal_is_a_no_op"]),
    ("READ CAPACITY", "", &["primary::read_capacity_reports_the_last_lba_and_block_size", "primary::read_capacity_10_saturates_for_a_large_lu_and_read_capacity_16_is_exact", "lusd: capacity::read_capacity_on_a_daemon_that_does_not_own_the_lu_waits_for_the_image_size_to_be_reread"]),
    ("WRITE AND VERIFY", "BYTCHK 0, 1", VERIFY_TESTS),
    ("VERIFY", "BYTCHK 0, 1, 3", VERIFY_TESTS),
    ("PRE-FETCH", "GOOD: nothing is fetched", FLUSH_TESTS),
    ("SYNCHRONIZE CACHE", "completes after the flush, even with IMMED", FLUSH_TESTS),
    ("WRITE SAME", "at most 16 MiB; UNMAP, NDOB on thin LUs; ANCHOR refused", WRITE_SAME_TESTS),
    ("UNMAP", "256 descriptors; ANCHOR refused", &["block::one_invalid_descriptor_fails_the_whole_unmap", "block::unmap_is_refused_if_its_descriptors_together_exceed_the_maximum_block_count", "block::unmap_lists_with_inconsistent_lengths_are_refused", "block::thick_lu_refuses_unmap"]),
    ("RESERVE (", "the whole unit; GOOD without effect for registrants (CRH)", SPC2_RESERVE_TESTS),
    ("RELEASE (", "", SPC2_RESERVE_TESTS),
    ("PERSISTENT RESERVE IN", "", &["reservation::persistent_reserve_in_reports_the_state_and_its_untruncated_length", "reservation::all_tg_pt_registers_on_every_target_port"]),
    ("PERSISTENT RESERVE OUT", "all six types; APTPL; 512 registrations", PERSISTENT_RESERVE_TESTS),
    ("PERSISTENT RESERVE OUT, REGISTER", "SPEC_I_PT, ALL_TG_PT, APTPL; 512 registrations", &["suite reservations", "reservation::register_adds_replaces_and_removes_keys_as_in_spc_tables_67_and_68", "reservation::spec_i_pt_registers_the_listed_initiator_ports", "reservation::all_tg_pt_registers_on_every_target_port", "reservation::unregistering_the_holder_ends_the_reservation_unless_other_registrants_also_hold_it", "reservation::read_reservation_reports_the_new_key_after_the_holder_changes_its_key", "reservation::registration_beyond_the_maximum_count_is_refused"]),
    ("PERSISTENT RESERVE OUT, REGISTER AND MOVE", "", &["reservation::register_and_move_transfers_the_reservation"]),
    ("PERSISTENT RESERVE OUT, CLEAR", "", &["reservation::clear_removes_the_reservation_and_all_keys_and_gives_other_registrants_a_unit_attention"]),
    ("PERSISTENT RESERVE OUT, PREEMPT", "", &["reservation::preempting_the_holder_takes_its_reservation", "reservation::holder_that_preempts_its_own_key_changes_the_type_and_unregisters_others_with_that_key", "reservation::preempting_a_non_holder_removes_its_registration_and_keeps_the_reservation", "reservation::all_registrants_reservation_is_preempted_with_key_zero", "reservation::preempt_and_abort_aborts_the_tasks_of_preempted_nexuses", "lusd: reservations::preempt_and_abort_aborts_the_preempted_hosts_commands"]),
    ("GET LBA STATUS", "object granularity, 256 objects per command; a thick LU is fully mapped", &["block::get_lba_status_of_a_thin_lu_queries_the_backend", "block::lba_status_descriptors_are_ordered_and_contiguous", "block::get_lba_status_reports_a_thick_lu_as_fully_mapped", "lusd: data::get_lba_status_reports_written_blocks_as_mapped_and_zeroed_blocks_as_deallocated"]),
    ("FORMAT UNIT", "no defect lists, no protection information, no pattern; IMMED", &["erase::block_erase_and_format_unit_plan_an_erase_without_a_pattern", "erase::during_sanitize_or_format_all_but_informational_commands_get_not_ready_with_progress", "erase::after_a_failed_sanitize_or_format_reads_fail_but_a_new_sanitize_is_accepted", "lusd: erase::sanitize_and_format_unit_overwrite_or_zero_the_whole_lu"]),
    ("READ DEFECT DATA", "both lists are empty", &["erase::read_defect_data_returns_an_empty_list"]),
    ("SANITIZE, OVERWRITE", "INVERT, IMMED, AUSE", &["erase::sanitize_overwrite_pattern_is_repeated_to_fill_a_block", "erase::invalid_sanitize_parameters_are_refused", "erase::during_sanitize_or_format_all_but_informational_commands_get_not_ready_with_progress", "lusd: erase::sanitize_continues_after_abort_and_disconnect", "lusd: erase::sanitize_continues_after_lu_reset"]),
    ("SANITIZE, BLOCK ERASE", "IMMED, AUSE", &["erase::block_erase_and_format_unit_plan_an_erase_without_a_pattern", "lusd: erase::sanitize_and_format_unit_overwrite_or_zero_the_whole_lu"]),
    ("SANITIZE, EXIT FAILURE MODE", "", &["erase::after_a_failed_sanitize_or_format_reads_fail_but_a_new_sanitize_is_accepted", "lusd: erase::after_a_failed_sanitize_reads_fail_until_the_host_exits_failure_mode_or_sanitizes_again"]),
    ("LOG SENSE", "nothing is saved (SP refused)", &["logs::exactly_the_listed_log_pages_are_supported", "logs::log_sense_refuses_invalid_parameter_pointers_and_the_save_bit"]),
    ("COMPARE AND WRITE", "at most 64 KiB, within one object", &["atomic::compare_and_write_of_n_blocks_takes_2n_blocks_of_data_out", "atomic::compare_and_write_refuses_more_blocks_than_the_block_limits_page_advertises", "atomic::compare_and_write_orwrite_and_write_atomic_refuse_data_out_of_the_wrong_length"]),
    ("EXTENDED COPY (LID1)", "between block devices; 8 targets, 16 segments", &["copy::extended_copy_segment_is_converted_to_source_and_destination_byte_ranges", "copy::copy_target_can_name_an_lu_by_uuid_but_not_by_a_port_designator_or_with_a_wrong_code_set", "copy::copy_segment_with_an_unusable_source_destination_or_block_range_aborts_the_copy", "copy::malformed_copy_parameter_lists_are_refused"]),
    ("RECEIVE COPY", "", &["copy::receive_copy_results_reports_progress_and_failure_of_the_copy_with_the_given_list_id", "copy::advertised_copy_limits_match_the_enforced_ones"]),
    ("ORWRITE", "", &["atomic::orwrite_has_the_same_length_limits_as_write"]),
    ("WRITE ATOMIC", "within one RADOS object, in aligned units of 16 KiB", &["atomic::write_atomic_that_crosses_a_rados_object_boundary_is_refused", "atomic::atomic_write_enforces_the_advertised_alignment_and_granularity", "atomic::atomic_writes_that_linux_may_merge_within_the_advertised_limits_are_all_accepted"]),
    ("REPORT LUNS", "select reports 00, 01, 02, 10, 11, 12", &["primary::report_luns_lists_the_luns_of_the_session", "attention::report_luns_clears_only_the_lun_change_unit_attention", "well_known::well_known_lu_is_ready_and_reports_luns"]),
    ("REPORT TARGET PORT GROUPS", "both formats; implicit access only", &["alua::report_target_port_groups_returns_the_expected_bytes_in_plain_and_extended_format", "alua::reported_alua_states_follow_the_lu_owner_and_local_access_state_during_a_handover", "alua::owner_and_standby_daemons_report_the_same_alua_states"]),
    ("REPORT SUPPORTED OPERATION CODES", "all, one, one with service action; timeouts", &["table::exactly_the_reported_operation_codes_are_supported", "table::report_supported_operation_codes_for_one_command_returns_its_cdb_usage_mask", "table::supported_operation_codes_report_includes_each_timeout_on_request"]),
    ("REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS", "4 and 16 bytes", &["primary::report_supported_tmfs_lists_the_functions_configured_for_the_target_port"]),
];

/// Other commands of SPC-4, SBC-3 and SPC-5 that hosts may send: name, operation code, service action. The document
/// lists those that the command table lacks.
const OTHERS: &[(&str, u8, Option<u8>)] = &[
    ("REASSIGN BLOCKS", 0x07, None),
    ("WRITE BUFFER", 0x3b, None),
    ("READ BUFFER", 0x3c, None),
    ("READ LONG (10)", 0x3e, None),
    ("WRITE LONG (10)", 0x3f, None),
    ("SANITIZE, CRYPTOGRAPHIC ERASE", 0x48, Some(0x03)),
    ("LOG SELECT", 0x4c, None),
    ("XDWRITEREAD (10)", 0x53, None),
    ("variable length CDBs: READ (32) ...", 0x7f, None),
    ("EXTENDED COPY (LID1)", 0x83, Some(0x00)),
    ("EXTENDED COPY (LID4)", 0x83, Some(0x01)),
    ("POPULATE TOKEN", 0x83, Some(0x10)),
    ("WRITE USING TOKEN", 0x83, Some(0x11)),
    ("ACCESS CONTROL IN", 0x86, None),
    ("READ LONG (16)", 0x9e, Some(0x11)),
    ("REPORT REFERRALS", 0x9e, Some(0x13)),
    ("WRITE LONG (16)", 0x9f, Some(0x11)),
    ("SECURITY PROTOCOL IN", 0xa2, None),
    ("REPORT IDENTIFYING INFORMATION", 0xa3, Some(0x05)),
    ("REPORT ALIASES", 0xa3, Some(0x0b)),
    ("REPORT PRIORITY", 0xa3, Some(0x0e)),
    ("REPORT TIMESTAMP", 0xa3, Some(0x0f)),
    ("SET IDENTIFYING INFORMATION", 0xa4, Some(0x06)),
    ("SET TARGET PORT GROUPS", 0xa4, Some(0x0a)),
    ("SET TIMESTAMP", 0xa4, Some(0x0f)),
    ("SECURITY PROTOCOL OUT", 0xb5, None),
];

/// A page's code, subpage code, name, note and covering tests.
type Page = (u8, u8, &'static str, &'static str, &'static [&'static str]);

#[rustfmt::skip]
const VPD: &[Page] = &[
    (0x00, 0, "Supported VPD Pages", "", &["identity::exactly_the_listed_vpd_pages_are_supported"]),
    (0x80, 0, "Unit Serial Number", "", &["identity::default_serial_number_is_the_lu_id_in_hex", "suite clients", "qa two-daemons"]),
    (0x83, 0, "Device Identification", "NAA (the WWN), T10 vendor, UUID; relative port, port group, port and device name", &["identity::vpd_page_83_has_designators_for_the_lu_the_target_port_its_group_and_the_target", "identity::vpd_page_83_is_well_formed_with_a_custom_wwn_the_longest_serial_and_an_overlong_target_name", "alua::port_and_group_in_vpd_page_83_match_report_target_port_groups", "qa two-daemons"]),
    (0x86, 0, "Extended INQUIRY Data", "", &["identity::provisioning_and_capability_pages_match_the_configuration"]),
    (0x87, 0, "Mode Page Policy", "all pages are shared", &["identity::provisioning_and_capability_pages_match_the_configuration"]),
    (0x88, 0, "SCSI Ports", "the ports of all daemons", &["identity::scsi_ports_vpd_page_lists_the_target_port_of_every_daemon"]),
    (0x8f, 0, "Third-party Copy", "EXTENDED COPY (LID1) and its limits", &["copy::advertised_copy_limits_match_the_enforced_ones"]),
    (0xb0, 0, "Block Limits", "unmap granularity is the image's object size", &["identity::block_limits_page_reports_the_configured_limits", "suite clients"]),
    (0xb1, 0, "Block Device Characteristics", "non-rotating medium", &["identity::provisioning_and_capability_pages_match_the_configuration", "suite clients"]),
    (0xb2, 0, "Logical Block Provisioning", "a soft threshold for RBD images", &["identity::provisioning_and_capability_pages_match_the_configuration", "thresholds::thick_lu_or_lu_without_a_threshold_has_no_provisioning_log_page_mode_page_or_space_warning", "suite clients"]),
    (0xb7, 0, "Block Limits Extension", "", &[]),
];

#[rustfmt::skip]
const MODE: &[Page] = &[
    (0x01, 0, "Read-Write Error Recovery", "AWRE, ARRE", MODE_SENSE_TESTS),
    (0x08, 0, "Caching", "WCE=0", MODE_SENSE_TESTS),
    (0x0a, 0, "Control", "D_SENSE, SWP and TAS (set by default) can be changed; a task set for each nexus (TST=001b), GLTSD, unrestricted reordering", &["mode::setting_d_sense_switches_from_fixed_to_descriptor_sense_format", "mode::swp_bit_write_protects_the_lu", "mode::tas_bit_is_set_by_default_and_after_a_reset", "lusd: management::reset_completes_other_hosts_commands_with_task_aborted"]),
    (0x0a, 1, "Control Extension", "IALUAE where there are target port groups", MODE_SENSE_TESTS),
    (0x1c, 0, "Informational Exceptions Control", "DEXCPT", MODE_SENSE_TESTS),
    (0x1c, 2, "Logical Block Provisioning", "images only; one soft threshold, a percentage, set by `lus_thin_threshold`", &["thresholds::mode_page_reports_the_configured_low_space_threshold_as_not_changeable", "thresholds::low_space_unit_attention_is_raised_once_and_not_again_until_free_space_has_recovered"]),
];

#[rustfmt::skip]
const LOG: &[Page] = &[
    (0x00, 0x00, "Supported Log Pages", "", &["logs::exactly_the_listed_log_pages_are_supported"]),
    (0x00, 0xff, "Supported Log Pages and Subpages", "", &["logs::exactly_the_listed_log_pages_are_supported"]),
    (0x0c, 0, "Logical Block Provisioning", "images only; the pool's available and used space in MiB, and the available percentage", &["thresholds::log_page_reports_available_and_used_space"]),
    (0x2f, 0, "Informational Exceptions", "none, and no temperature", &["logs::informational_exceptions_log_page_reports_no_failure"]),
];

fn code_of(opcode: u8, service_action: Option<u8>) -> String {
    match service_action {
        Some(action) => format!("{opcode:02x}/{action:02x}"),
        None => format!("{opcode:02x}"),
    }
}

fn commands_supported(text: &mut String) {
    text.push_str("| command | code | | test |\n|---|---|---|---|\n");
    for row in commands() {
        let about = COMMANDS.iter().filter(|about| row.name.starts_with(about.0));
        let about = about.max_by_key(|about| about.0.len());
        let (note, tests) = about.map_or(("", &[][..]), |about| (about.1, about.2));
        let tests =
            if tests.is_empty() { "as for every command".to_owned() } else { format_test_references(tests) };
        let code = code_of(row.opcode(), row.has_service_action.then(|| row.service_action_code()));
        let note = if note.is_empty() { "yes".to_owned() } else { format!("yes; {note}") };
        writeln!(text, "| {} | {code} | {note} | {tests} |", row.name).unwrap();
    }
}

/// Sends each unsupported command and documents the error that it returns.
fn commands_refused(text: &mut String) {
    let fixture = Fixture::new();
    text.push_str("| command | code | refused with |\n|---|---|---|\n");
    for (name, opcode, action) in OTHERS {
        let known = |row: &Row| {
            row.opcode() == *opcode && action.is_none_or(|action| row.service_action_code() == action)
        };
        if commands().iter().any(known) {
            continue;
        }
        let mut cdb = [0; 16];
        (cdb[0], cdb[1]) = (*opcode, action.unwrap_or(0));
        let code = fixture.error(&cdb).code;
        let answer = match (code.asc, code.ascq) {
            (0x20, 0x00) => "INVALID COMMAND OPERATION CODE",
            (0x24, 0x00) => "INVALID FIELD IN CDB",
            _ => panic!("{name}: {code}"),
        };
        writeln!(text, "| {name} | {} | {answer} |", code_of(*opcode, *action)).unwrap();
    }
}

/// Writes one table row for each supported page.
fn pages(text: &mut String, served: &[(u8, u8)], about: &[Page]) {
    text.push_str("| page | | | test |\n|---|---|---|---|\n");
    for (code, subcode) in served {
        let page = about.iter().find(|page| (page.0, page.1) == (*code, *subcode));
        let (name, note, tests) = page.map_or(("?", "", &[][..]), |page| (page.2, page.3, page.4));
        let code = code_of(*code, (*subcode != 0).then_some(*subcode));
        let tests =
            if tests.is_empty() { "as for every page".to_owned() } else { format_test_references(tests) };
        writeln!(text, "| {code} | {name} | {note} | {tests} |").unwrap();
    }
}

fn attentions(text: &mut String) {
    text.push_str("| condition | code |\n|---|---|\n");
    for attention in UnitAttention::ORDER {
        let code = attention.code();
        let mut name = String::new();
        for letter in format!("{attention:?}").chars() {
            if letter.is_uppercase() && !name.is_empty() {
                name.push(' ');
            }
            name.extend(letter.to_lowercase());
        }
        writeln!(text, "| {name} | {:02x}/{:02x} |", code.asc, code.ascq).unwrap();
    }
}

#[test]
fn conformance_notes_name_only_existing_commands_and_cover_every_vpd_mode_and_log_page() {
    for (name, _, tests) in COMMANDS {
        assert!(commands().iter().any(|row| row.name.starts_with(name)), "no command {name}");
        assert!(!tests.is_empty(), "{name}");
    }
    let vpd: Vec<_> = vpd_pages().map(|code| (code, 0)).collect();
    for (served, about) in [(vpd, VPD), (mode_pages().collect(), MODE), (log_pages().collect(), LOG)] {
        for page in &served {
            assert!(about.iter().any(|about| (about.0, about.1) == *page), "page {page:02x?} has no line");
        }
    }
}

#[test]
fn conformance_md_matches_the_tables_of_scsi_commands_pages_and_unit_attentions() {
    let mut text = String::from(
        "## SCSI commands\n\n\
         [COMMANDS.md](COMMANDS.md) has their CDB usage, timeouts and flags. These tests also cover every command:\n\
         `table::minimal_cdb_of_every_supported_command_is_accepted`, `table::each_reserved_bit_is_refused_with_a_field_pointer`, `table::ignored_cdb_bits_do_not_change_the_plan`, `table::report_supported_operation_codes_for_one_command_returns_its_cdb_usage_mask`,\n\
         `attention::only_inquiry_report_luns_and_request_sense_bypass_unit_attentions`, `primary::non_serving_lu_returns_not_ready_except_for_the_commands_that_its_access_state_allows`.\n\n",
    );
    commands_supported(&mut text);
    text.push_str(
        "\nThe following commands are not implemented, and are reported as unsupported (`table::report_supported_operation_codes_marks_unknown_commands_as_unsupported`, `logs::*`). The table shows the error that each returned\n\
         when this list was generated:\n\n",
    );
    commands_refused(&mut text);
    text.push_str(
        "\nThe REPORT LUNS well-known logical unit (C101h) has INQUIRY with VPD pages 00 and 83, REPORT LUNS, REQUEST SENSE and TEST UNIT READY:\n\
         `well_known::inquiry_reports_the_well_known_lu_type_and_target_name`, `well_known::well_known_lu_accepts_only_test_unit_ready_request_sense_inquiry_and_report_luns`.\n\n\
         ## VPD pages\n\n\
         Only these pages are supported. Tests of the list and of the page lengths: `identity::exactly_the_listed_vpd_pages_are_supported`, suite clients.\n\n",
    );
    pages(&mut text, &vpd_pages().map(|code| (code, 0)).collect::<Vec<_>>(), VPD);
    text.push_str(
        "\n## Mode pages\n\nNo page can be saved; all are shared by all nexuses: `mode::mode_sense_refuses_unknown_pages_and_subpages`,\n\
         `mode::mode_select_of_an_unchangeable_bit_is_refused_with_a_field_pointer`, `mode::mode_change_raises_a_unit_attention_only_for_other_nexuses`, `mode::lu_reset_restores_the_default_mode_parameters`.\n\n",
    );
    pages(&mut text, &mode_pages().collect::<Vec<_>>(), MODE);
    text.push_str("\n## Log pages\n\n");
    pages(&mut text, &log_pages().collect::<Vec<_>>(), LOG);
    text.push_str(
        "\n## Unit attentions\n\nEach I_T nexus and logical unit reports them in this order. Only the highest-priority reset (the first four rows) is kept. INQUIRY, REPORT LUNS and\n\
         REQUEST SENSE run despite a unit attention. REPORT LUNS clears a LUN change, and REQUEST SENSE returns and clears the first one: `attention::unit_attention_queues_match_the_reference_model`,\n\
         `attention::only_inquiry_report_luns_and_request_sense_bypass_unit_attentions`, `attention::unit_attention_is_not_lost_while_another_thread_keeps_resizing_the_lu`.\n\n",
    );
    attentions(&mut text);
    check_part("scsi", &text);
}

#[test]
fn every_test_cited_in_the_conformance_pages_exists() {
    assert_eq!(missing_names(), Vec::<String>::new());
}
