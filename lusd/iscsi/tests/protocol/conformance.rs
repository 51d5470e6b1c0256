//! Generates the tables in lusd/iscsi/README.md from the negotiation's key table and the codes that the PDU
//! parsers accept. This file adds a note and the covering tests to each row.

#[path = "../../../tests/conformance/mod.rs"]
mod document;

use std::fmt::Write as _;

use lusd_iscsi::bhs::{Bhs, Opcode};
use lusd_iscsi::pdu::{AsyncCode, AsyncMessage, TaskManagementRequest, protocol_level_min};
use lusd_iscsi::{LoginStatus, TmfFunction, keys};

use self::document::{check_part, format_test_references};

/// The names of some login keys, a note on the value that LUS negotiates for them, and the tests that cover them.
type KeyNotes = (&'static [&'static str], &'static str, &'static [&'static str]);

const BOUNDARY_TEST: &str =
    "negotiation::login_caps_valid_values_rejects_invalid_ones_and_answers_unknown_keys_with_not_understood";

#[rustfmt::skip]
const KEY_NOTES: &[KeyNotes] = &[
    (&["AuthMethod"], "CHAP if the daemon has credentials for the initiator, otherwise None. Without a common method, the login fails with 0201. KRB5 and SRP are not supported", &["security.txt", "chap.txt", "lusd: data_path::authentication", "suite auth"]),
    (&["HeaderDigest", "DataDigest"], "None and CRC32C", &["operational.txt", "data_out::bad_data_digest_fails_the_task_and_bad_header_digest_the_connection", "framer::digests_detect_corruption_of_any_byte", "suite clients"]),
    (&["InitialR2T"], "No, unless the initiator requests otherwise", &["operational.txt", "data_out::immediate_unsolicited_and_solicited_data_fill_one_buffer", "data_out::immediate_or_unsolicited_data_that_the_negotiated_keys_forbid_fails_the_write"]),
    (&["ImmediateData"], "Yes, unless the initiator requests otherwise", &["operational.txt", "data_out::immediate_unsolicited_and_solicited_data_fill_one_buffer", "data_out::immediate_or_unsolicited_data_that_the_negotiated_keys_forbid_fails_the_write"]),
    (&["MaxRecvDataSegmentLength"], "256 KiB is declared", &["first_request.txt", "data_out::oversized_data_segment_closes_the_connection", "commands::long_read_is_split_into_segments_and_bursts"]),
    (&["FirstBurstLength"], "at most 256 KiB", &[BOUNDARY_TEST, "commands::long_read_is_split_into_segments_and_bursts"]),
    (&["MaxBurstLength"], "at most 1 MiB", &[BOUNDARY_TEST, "commands::long_read_is_split_into_segments_and_bursts"]),
    (&["MaxOutstandingR2T"], "at most 4", &["data_out::outstanding_r2ts_stay_within_the_negotiated_limit"]),
    (&["DefaultTime2Wait"], "the initiator's offer; LUS offers 0", &[BOUNDARY_TEST]),
    (&["DefaultTime2Retain"], "0", &[BOUNDARY_TEST]),
    (&["DataPDUInOrder", "DataSequenceInOrder"], "Yes", &[BOUNDARY_TEST, "data_out::answering_the_second_r2t_before_the_first_fails_the_write_with_a_data_offset_error"]),
    (&["MaxConnections"], "up to `lus_session_connections_max` (1 by default, at most 16); additional connections cannot renegotiate session-wide keys", &[BOUNDARY_TEST, "negotiation::additional_connection_cannot_renegotiate_session_keys", "lusd: data_path::connections"]),
    (&["ErrorRecoveryLevel"], "0: an error ends the task or the connection", &[BOUNDARY_TEST]),
    (&["InitiatorName", "TargetName", "SessionType", "InitiatorAlias"], "", &["first_request.txt", "discovery.txt"]),
    (&["TargetAddress", "TargetPortalGroupTag", "TargetAlias"], "", &["first_request.txt", "answers.txt", "control::discovery_session_allows_only_text_and_logout"]),
    (&["SendTargets"], "All, a target name or an empty value; lists the portals of all daemons in the connection's address family", &["control::discovery_session_allows_only_text_and_logout", "control::normal_session_answers_send_targets_and_renegotiation_requests", "lusd: view::discovery_lists_only_portals_of_the_ip_family_that_the_initiator_connected_with", "suite clients"]),
    (&["iSCSIProtocolLevel"], "at most 2 (RFC 7144)", &[BOUNDARY_TEST, "control::negotiated_protocol_level_decides_which_task_management_functions_are_supported"]),
    (&["TaskReporting"], "RFC3720, ResponseFence, FastAbort. With any value, unit attentions and the responses to multi-task aborts and PREEMPT AND ABORT wait for acknowledgements on the session's other connections (RFC 7143 4.2.2.3.4), but not on other sessions (4.2.3.3). Later responses for the LU, except TASK ABORTED, wait until the fenced one is acknowledged, unless its command's unsolicited data takes over 1 s", &[BOUNDARY_TEST, "lusd: management::lu_reset_with_fast_abort_needs_no_write_data_and_notifies_other_affected_sessions", "lusd: connections::tmf_response_waits_for_acknowledgements_on_other_connections", "lusd: connections::unit_attention_or_preempt_and_abort_response_waits_for_stat_sn_acks_on_other_connections", "lusd: response_fence::later_responses_for_the_lu_wait_until_a_unit_attention_is_acknowledged"]),
    (&["X#NodeArchitecture"], "accepted without a response", &[BOUNDARY_TEST]),
    (&["IFMarker", "OFMarker", "IFMarkInt", "OFMarkInt"], "obsolete (RFC 7143 13.25)", &["negotiation::open_iscsi_offer_gets_the_expected_response", BOUNDARY_TEST]),
];

#[test]
fn documented_keys_match_the_key_table() {
    let mut text = String::from(
        "## iSCSI: keys\n\n\
         | key | rule | values | default | scope | stages | result | test |\n|---|---|---|---|---|---|---|---|\n",
    );
    for key in keys() {
        let about = KEY_NOTES.iter().find(|about| about.0.contains(&key.name));
        let (_, note, tests) =
            about.unwrap_or_else(|| panic!("{}: no test is listed for this key", key.name));
        let discovery = if key.normal_only { "; Irrelevant in discovery" } else { "" };
        let tests = format_test_references(tests);
        writeln!(
            text,
            "| {} | {}, by {} | {} | {} | {} | {}{discovery} | {note} | {tests} |",
            key.name, key.rule, key.sender, key.range, key.default, key.scope, key.stages
        )
        .unwrap();
    }
    let chap = format_test_references(&[
        "chap.txt",
        "text::binary_values_are_parsed_from_hex_and_base64",
        "lusd: data_path::authentication",
    ]);
    writeln!(
        text,
        "| CHAP_A, CHAP_I, CHAP_C, CHAP_N, CHAP_R | RFC 7143 12.1.3 | | | connection | security | MD5, SHA1, SHA-256, SHA3-256 in the initiator's \
         order; one way and mutual; hexadecimal and base64; a reflected challenge or response is refused (9.2.1) | {chap} |"
    )
    .unwrap();
    writeln!(text, "| any other | | | | | | NotUnderstood | {} |", format_test_references(&[BOUNDARY_TEST]))
        .unwrap();
    let wrong = [
        "negotiation::illegal_values_of_every_key_are_rejected",
        "negotiation::repeated_key_fails_the_negotiation",
        "negotiation::key_not_valid_for_the_session_type_or_login_stage_is_answered_with_irrelevant_or_reject",
        "spanning.txt",
    ];
    let wrong = format_test_references(&wrong);
    writeln!(
        text,
        "| illegal values, repeated keys, wrong stages | | | | | | Reject, or the login ends | {wrong} |"
    )
    .unwrap();
    check_part("keys", &text);
}

#[test]
fn every_login_key_with_a_conformance_note_exists_in_the_key_table() {
    for name in KEY_NOTES.iter().flat_map(|about| about.0) {
        assert!(keys().any(|key| key.name == *name), "no key {name}");
    }
}

/// A row's name, a note on what is supported, and the covering tests.
type RowNotes = (&'static str, &'static str, &'static [&'static str]);

#[rustfmt::skip]
fn pdu_notes(opcode: Opcode) -> RowNotes {
    match opcode {
        Opcode::NopOut => ("NOP-Out", "pings are echoed; also accepted as a reply to the target's ping, or as an acknowledgement", &["control::target_answers_a_nop_out_ping_with_a_nop_in_that_echoes_its_data"]),
        Opcode::ScsiCommand => ("SCSI Command", "long CDBs, unsolicited and immediate data; ORDERED and HEAD OF QUEUE apply to the session's block commands across all its connections (SAM-5 8.6); ACA and bidirectional commands are refused", &["commands::command_event_carries_the_fields_of_the_pdu", "commands::extended_cdb_and_bidirectional_length_are_taken_from_the_ahs", "lusd: order::ordered_task_waits_for_older_tasks_and_blocks_newer_ones", "lusd: order::aca_task_attribute_is_rejected", "lusd: connections::ordered_task_waits_for_older_tasks_on_all_connections", "lusd: data::bidirectional_commands_are_refused"]),
        Opcode::TaskManagementRequest => ("Task Management Function Request", "see below", &["control::abort_task_event_identifies_the_task_to_abort", "control::negotiated_protocol_level_decides_which_task_management_functions_are_supported"]),
        Opcode::LoginRequest => ("Login Request", "session and connection reinstatement, additional connections; rejected in the full feature phase", &["login::logins_match_the_stored_transcripts", "login::login_request_split_across_two_socket_reads_at_any_offset_succeeds", "lusd: sessions::login_with_the_same_isid_resets_the_old_session_and_discards_its_waiting_writes", "lusd: connections::login_with_the_same_cid_resets_the_old_connection_and_continues_the_session", "control::snack_second_login_unknown_opcodes_and_reserved_task_attributes_get_a_reject_pdu"]),
        Opcode::TextRequest => ("Text Request", "SendTargets, and the keys that are valid in the full feature phase", &["control::discovery_session_allows_only_text_and_logout", "control::normal_session_answers_send_targets_and_renegotiation_requests", "control::malformed_or_oversized_text_is_rejected"]),
        Opcode::DataOut => ("SCSI Data-Out", "sequences must be in order; a PDU may end inside a block; duplicates are ignored; more data than solicited fails the task", &["data_out::immediate_unsolicited_and_solicited_data_fill_one_buffer", "data_out::invalid_data_out_fails_only_its_task", "data_out::duplicate_data_out_pdu_is_ignored", "data_out::data_out_is_discarded_for_an_unknown_task_and_rejected_for_an_unknown_transfer_tag", "lusd: data::immediate_unsolicited_and_solicited_data_is_read_back", "suite clients", "qa memory"]),
        Opcode::LogoutRequest => ("Logout Request", "closes the session or any of its connections; recovery is refused", &["control::logout_completes_after_pending_tasks_end", "control::logout_with_an_unknown_cid_or_unsupported_reason_is_refused_and_the_session_continues", "sessions::connection_can_log_out_another_connection", "lusd: connections::logout_closes_the_named_connection_or_the_whole_session"]),
        Opcode::SnackRequest => ("SNACK Request", "rejected: error recovery level 0", &["control::snack_second_login_unknown_opcodes_and_reserved_task_attributes_get_a_reject_pdu"]),
        Opcode::NopIn => ("NOP-In", "pings idle connections and closes those that do not answer; announces a window that has opened", &["control::idle_connection_is_pinged_and_then_closed_if_the_initiator_does_not_reply", "commands::max_cmd_sn_does_not_advance_while_the_daemon_keeps_the_command_window_closed"]),
        Opcode::ScsiResponse => ("SCSI Response", "residuals, sense data", &["commands::reads_report_underflow_and_overflow_residuals", "commands::error_status_is_sent_in_a_separate_response_pdu", "lusd: data::transfer_length_mismatch_is_reported_as_underflow_or_overflow", "lusd: data::zero_length_and_wrong_direction_transfers_move_no_data"]),
        Opcode::TaskManagementResponse => ("Task Management Function Response", "sent once the tasks are aborted; writes still in flight in RADOS keep their blocks locked", &["lusd: management::abort_of_a_hung_write_completes_at_once_but_overlapping_io_waits_for_the_write"]),
        Opcode::LoginResponse => ("Login Response", "see below for its statuses", &["login::logins_match_the_stored_transcripts"]),
        Opcode::TextResponse => ("Text Response", "long text spans several PDUs", &["control::long_send_targets_reply_spans_several_pdus"]),
        Opcode::DataIn => ("SCSI Data-In", "split into bursts and segments; the last PDU carries a GOOD status", &["commands::good_status_is_sent_in_the_last_data_in", "commands::long_read_is_split_into_segments_and_bursts"]),
        Opcode::LogoutResponse => ("Logout Response", "sent once no task of the session or connection can still take effect", &["control::logout_completes_after_pending_tasks_end", "lusd: sessions::logout_discards_the_sessions_waiting_commands_and_frees_their_buffers"]),
        Opcode::ReadyToTransfer => ("R2T", "up to MaxOutstandingR2T at a time; delayed while there is no memory for the data", &["data_out::outstanding_r2ts_stay_within_the_negotiated_limit", "data_out::write_accepted_with_deferred_r2ts_gets_none_until_the_daemon_solicits_its_data", "qa memory"]),
        Opcode::AsyncMessage => ("Asynchronous Message", "see below", &["control::async_messages_carry_their_parameters_and_an_ignored_logout_request_closes_the_connection"]),
        Opcode::Reject => ("Reject", "includes the header of the rejected PDU", &["control::snack_second_login_unknown_opcodes_and_reserved_task_attributes_get_a_reject_pdu", "commands::duplicate_and_reserved_task_tags_are_rejected", "control::task_management_request_beyond_the_immediate_command_limit_is_rejected"]),
    }
}

fn pdus(text: &mut String) {
    text.push_str("## iSCSI: PDUs\n\n| PDU | opcode | | test |\n|---|---|---|---|\n");
    for opcode in (0..64).filter_map(Opcode::from_code) {
        let (name, note, tests) = pdu_notes(opcode);
        writeln!(text, "| {name} | {:02x} | {note} | {} |", opcode as u8, format_test_references(tests))
            .unwrap();
    }
    let rejected = format_test_references(&[
        "control::snack_second_login_unknown_opcodes_and_reserved_task_attributes_get_a_reject_pdu",
    ]);
    writeln!(text, "| any other | | Reject: command not supported | {rejected} |").unwrap();
    let numbers = [
        "commands::cmd_sn_and_stat_sn_wrap_around",
        "commands::command_window_advances_as_tasks_complete",
        "commands::cmd_sn_gap_closes_the_connection",
        "sessions::commands_are_delivered_in_cmd_sn_order_across_connections",
        "control::out_of_range_exp_stat_sn_is_ignored",
        "lusd: hostile::target_ignores_commands_whose_cmd_sn_is_above_max_cmd_sn",
    ];
    writeln!(
        text,
        "\nAll connections of a session share CmdSN and the command window. An ExpStatSN that is out of range is ignored: {}.\n",
        format_test_references(&numbers)
    )
    .unwrap();
}

#[rustfmt::skip]
fn status_notes(status: LoginStatus) -> (&'static str, &'static [&'static str]) {
    const ENCODING_ONLY: &[&str] = &["answers.txt"];
    match status {
        LoginStatus::Success => ("", &["login::logins_match_the_stored_transcripts"]),
        LoginStatus::TargetMovedTemporarily => ("`lus_login_redirect = ADDRESS:PORT`", &["answers.txt", "lusd: discovery::normal_logins_are_redirected_to_the_configured_address"]),
        LoginStatus::TargetMovedPermanently => ("`lus_login_redirect = permanent:ADDRESS:PORT`", &["answers.txt", "lusd: discovery::normal_logins_are_redirected_to_the_configured_address"]),
        LoginStatus::InitiatorError => ("invalid text, stages or flags; too many requests or bytes", &["first_request.txt", "operational.txt", "security.txt", "spanning.txt", "chap.txt"]),
        LoginStatus::AuthenticationFailure => ("CHAP failed, or is required and was not offered", &["security.txt", "chap.txt", "lusd: authentication::required_chap_cannot_be_skipped"]),
        LoginStatus::AuthorizationFailure => ("the target does not admit the initiator", &["answers.txt", "lusd: discovery::login_succeeds_only_while_the_target_exists_and_lists_the_host"]),
        LoginStatus::NotFound => ("the target does not exist or was removed", &["answers.txt", "lusd: discovery::login_succeeds_only_while_the_target_exists_and_lists_the_host"]),
        LoginStatus::TargetRemoved => ("never: a removed target gets 0203", ENCODING_ONLY),
        LoginStatus::UnsupportedVersion => ("Version-min above 0", &["first_request.txt"]),
        LoginStatus::TooManyConnections => ("more connections of a session than MaxConnections", &["answers.txt", "lusd: connections::session_serves_io_on_three_connections_and_refuses_a_fourth", "lusd: connections::adding_a_connection_fails_with_a_wrong_tsih_name_or_isid_or_above_max_connections"]),
        LoginStatus::MissingParameter => ("no InitiatorName; no TargetName for a normal session; a missing CHAP key", &["first_request.txt", "chap.txt"]),
        LoginStatus::CannotIncludeInSession => ("the TSIH belongs to another initiator or ISID", &["answers.txt", "lusd: connections::adding_a_connection_fails_with_a_wrong_tsih_name_or_isid_or_above_max_connections"]),
        LoginStatus::SessionTypeNotSupported => ("a SessionType other than Normal and Discovery", &["first_request.txt"]),
        LoginStatus::SessionDoesNotExist => ("no session has this TSIH", &["answers.txt", "lusd: connections::adding_a_connection_fails_with_a_wrong_tsih_name_or_isid_or_above_max_connections"]),
        LoginStatus::InvalidDuringLogin => ("another PDU before the login is done", &["first_request.txt", "spanning.txt"]),
        LoginStatus::TargetError => ("the kernel gives no random bytes for a challenge, or a stored secret cannot be used: no test triggers either cause", ENCODING_ONLY),
        LoginStatus::ServiceUnavailable => ("the daemon cannot reach RADOS, or too many logins have failed recently", &["answers.txt", "lusd: sessions::daemon_cut_off_from_rados_resets_sessions_and_refuses_logins", "lusd: authentication::host_gets_service_unavailable_after_eight_chap_failures_while_others_can_log_in"]),
        LoginStatus::OutOfResources => ("`lus_sessions_max` is reached. Exceeding `lus_logins_max` resets one pending login, and exceeding `lus_connections_max` closes the new connection, both without a status", &["answers.txt", "lusd: discovery::login_beyond_the_session_limit_gets_out_of_resources", "lusd: hostile::flood_of_half_open_logins_does_not_lock_out_other_hosts"]),
    }
}

fn statuses(text: &mut String) {
    text.push_str("## Login statuses\n\n| status | | when | test |\n|---|---|---|---|\n");
    for status in LoginStatus::ALL {
        let (when, tests) = status_notes(status);
        writeln!(text, "| {:04x} | {status} | {when} | {} |", status.code(), format_test_references(tests))
            .unwrap();
    }
    text.push('\n');
}

#[rustfmt::skip]
fn event_notes(event: AsyncCode) -> RowNotes {
    const ASYNC_TEST: &str = "control::async_messages_carry_their_parameters_and_an_ignored_logout_request_closes_the_connection";
    match event {
        AsyncCode::ScsiEvent => ("SCSI event", "the LUN list changes (REPORTED LUNS DATA HAS CHANGED, on LUN 0) or an LU is resized (CAPACITY DATA HAS CHANGED); sent once per session, in addition to the unit attention", &[ASYNC_TEST, "lusd: messages::lun_change_sends_an_async_event", "lusd: messages::lu_resize_sends_a_capacity_changed_async_event_and_raises_a_unit_attention", "lusd: messages::async_event_is_sent_on_only_one_connection_of_a_session"]),
        AsyncCode::LogoutRequest => ("logout request", "the daemon stops, and its logical units are served elsewhere; an initiator that does not log out in time is disconnected", &[ASYNC_TEST, "lusd: sessions::logout_request_is_sent_once_and_io_continues_until_logout"]),
        AsyncCode::ConnectionDrop => ("connection dropped", "write data or a requested logout timed out", &[ASYNC_TEST, "data_out::connection_is_closed_when_solicited_write_data_stops_arriving", "lusd: memory::target_closes_the_connection_if_the_host_does_not_answer_an_r2t_in_time"]),
        AsyncCode::SessionDrop => ("all connections of the session dropped", "the daemon stops, the host lost its access, TARGET COLD RESET; with the session's Time2Wait, and a Time2Retain of 0", &[ASYNC_TEST, "lusd: messages::session_drop_is_announced_by_an_async_message", "lusd: sessions::shutdown_flushes_pending_responses_before_closing", "lusd: views::removing_a_host_drops_its_session"]),
        AsyncCode::NegotiationRequest => ("negotiation request", "implemented, but the daemon never sends it", &[ASYNC_TEST]),
        AsyncCode::TaskTermination => ("task termination", "with FastAbort: another session, or another connection of this one, has ended the tasks of a logical unit", &[ASYNC_TEST, "lusd: management::lu_reset_with_fast_abort_needs_no_write_data_and_notifies_other_affected_sessions", "lusd: connections::abort_task_set_and_lu_reset_abort_tasks_on_the_sessions_other_connections"]),
        AsyncCode::VendorSpecific => ("vendor specific", "never", &["async_message::async_messages_with_defined_event_codes_round_trip_and_others_are_rejected"]),
    }
}

fn events(text: &mut String) {
    text.push_str("## Asynchronous messages\n\n| event | | when | test |\n|---|---|---|---|\n");
    for code in 0..=255_u8 {
        let mut bhs = Bhs::new(Opcode::AsyncMessage, 0x80);
        bhs.0[36] = code;
        let Ok(message) = AsyncMessage::parse(&bhs) else { continue };
        let (name, when, tests) = event_notes(message.event);
        writeln!(text, "| {code} | {name} | {when} | {} |", format_test_references(tests)).unwrap();
    }
    text.push('\n');
}

#[rustfmt::skip]
fn function_notes(function: TmfFunction) -> RowNotes {
    match function {
        TmfFunction::AbortTask => ("ABORT TASK", "function complete, even if the command was never received; rejected if it refers to a task management request", &["control::abort_task_event_identifies_the_task_to_abort", "control::aborting_an_unreceived_command_fills_the_cmd_sn_gap", "control::aborting_a_task_management_request_is_rejected", "lusd: management::abort_task_discards_a_write_waiting_for_data", "lusd: management::abort_task_discards_a_write_waiting_at_the_gate"]),
        TmfFunction::AbortTaskSet => ("ABORT TASK SET", "function complete; aborts the session's tasks on the logical unit", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::abort_task_set_affects_only_its_session_and_lu"]),
        TmfFunction::ClearAca => ("CLEAR ACA", "function not supported: there is no ACA (NACA)", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::unsupported_tmfs_and_unknown_luns_are_refused"]),
        TmfFunction::ClearTaskSet => ("CLEAR TASK SET", "as ABORT TASK SET: each nexus has a task set of its own (TST=001b)", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::clear_task_set_affects_only_its_own_nexus"]),
        TmfFunction::LogicalUnitReset => ("LOGICAL UNIT RESET", "function complete; aborts the tasks of all sessions, with a unit attention for each", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::lu_reset_aborts_all_sessions_commands_for_that_lu_and_raises_a_unit_attention", "lusd: management::reset_completes_other_hosts_commands_with_task_aborted"]),
        TmfFunction::TargetWarmReset => ("TARGET WARM RESET", "as LOGICAL UNIT RESET, for every logical unit that the session sees", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::target_warm_reset_aborts_writes_and_raises_unit_attentions_for_all_lus_and_hosts"]),
        TmfFunction::TargetColdReset => ("TARGET COLD RESET", "as TARGET WARM RESET, and closes all sessions of the target", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::target_cold_reset_drops_all_sessions_and_discards_waiting_writes"]),
        TmfFunction::TaskReassign => ("TASK REASSIGN", "task allegiance reassignment not supported", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::unsupported_tmfs_and_unknown_luns_are_refused"]),
        TmfFunction::QueryTask => ("QUERY TASK", "function succeeded, or complete; covers all connections of the session", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::query_tmfs_report_pending_tasks_and_unit_attentions", "lusd: connections::query_task_finds_tasks_on_other_connections"]),
        TmfFunction::QueryTaskSet => ("QUERY TASK SET", "as QUERY TASK", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::query_tmfs_report_pending_tasks_and_unit_attentions", "lusd: connections::query_task_finds_tasks_on_other_connections"]),
        TmfFunction::ItNexusReset => ("I_T NEXUS RESET", "function complete; releases an SPC-2 reservation, keeps persistent reservations, and raises the nexus loss unit attention", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::i_t_nexus_reset_aborts_only_its_own_sessions_commands", "lusd: reservations::reserve_6_is_released_by_logout_disconnect_and_resets_but_persistent_keys_remain"]),
        TmfFunction::QueryAsynchronousEvent => ("QUERY ASYNCHRONOUS EVENT", "function succeeded with the unit attention that is to be reported next, or complete", &["control::negotiated_protocol_level_decides_which_task_management_functions_are_supported", "lusd: management::query_tmfs_report_pending_tasks_and_unit_attentions"]),
    }
}

fn functions(text: &mut String) {
    text.push_str(
        "## Task management\n\n\
         The protocol is tested in `lusd/iscsi/tests/protocol/control.rs`; the daemon implements the functions in `lusd/tasks/src/task_set/tmf.rs`. A function is answered when its\n\
         tasks are aborted, even if their I/O is still in flight in RADOS.\n\n\
         | function | code | iSCSIProtocolLevel | answer | test |\n|---|---|---|---|---|\n",
    );
    for code in 0..128_u8 {
        let request = TaskManagementRequest::parse(&Bhs::new(Opcode::TaskManagementRequest, 0x80 | code));
        let Some(function) = request.function else { continue };
        let (name, answer, tests) = function_notes(function);
        let level = protocol_level_min(function);
        writeln!(text, "| {name} | {code} | {level} | {answer} | {} |", format_test_references(tests))
            .unwrap();
    }
    let unknown = format_test_references(&[
        "control::negotiated_protocol_level_decides_which_task_management_functions_are_supported",
        "lusd: management::unsupported_tmfs_and_unknown_luns_are_refused",
    ]);
    writeln!(text, "| any other | | | function not supported | {unknown} |").unwrap();
    let data = format_test_references(&[
        "control::cancelled_write_fails_only_after_the_data_for_its_outstanding_r2ts_has_arrived",
        "lusd: management::lu_reset_waits_for_outstanding_r2t_data",
    ]);
    let all = format_test_references(&[
        "lusd: connections::abort_task_set_and_lu_reset_abort_tasks_on_the_sessions_other_connections",
        "sessions::abort_task_set_and_lu_reset_wait_until_commands_with_a_lower_cmd_sn_have_arrived",
        "lusd: connections::tmf_waits_for_commands_with_a_lower_cmd_sn",
        "lusd: connections::tmf_response_waits_for_acknowledgements_on_other_connections",
    ]);
    writeln!(
        text,
        "\nMulti-task aborts wait for solicited data for at most one second, because some initiators never send it. With FastAbort they do not wait at\n\
         all (RFC 7143 4.2.3): {data}. They cover all connections of the session, including commands still in transit with lower sequence\n\
         numbers, and wait until earlier responses on those connections are acknowledged: {all}.\n\n\
         REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS lists the supported functions: `primary::report_supported_tmfs_lists_the_functions_configured_for_the_target_port`.\n"
    )
    .unwrap();
}

#[test]
fn conformance_document_lists_the_pdu_status_event_and_tmf_codes_that_the_parsers_accept() {
    let mut text = String::new();
    pdus(&mut text);
    statuses(&mut text);
    events(&mut text);
    functions(&mut text);
    check_part("iscsi", &text);
}
