//! The history of each host that `lus report` collects.

use serde_json::{Value, json};

use crate::forwarding::Cluster;
use crate::gateway::{Gateway, HOST, OTHER_HOST, TARGET, limits, until};
use crate::initiator::{Command, Pdu, tmf};

const REJECT: u8 = 0x3f;

fn history(gateway: &Gateway) -> Value {
    serde_json::from_str(&gateway.service.iscsi.host_history.to_json()).unwrap()
}

fn host_of(gateway: &Gateway, name: &str) -> Value {
    let history = history(gateway);
    history["hosts"]
        .as_array()
        .unwrap()
        .iter()
        .find(|host| host["initiator"] == name)
        .cloned()
        .unwrap_or_default()
}

fn wait_closed(gateway: &Gateway) {
    until("all connections are closed", || gateway.service.tasks.sessions.connections() == 0);
}

/// Asserts that exactly one row of the error counts in the history of [`HOST`] has all the values in `fields`.
#[track_caller]
fn assert_row(gateway: &Gateway, fields: Value) {
    let tally = &host_of(gateway, HOST)["tally"];
    let matches = |row: &&Value| fields.as_object().unwrap().iter().all(|(key, value)| row[key] == *value);
    assert_eq!(tally.as_array().unwrap().iter().filter(matches).count(), 1, "{fields} in {tally:#}");
}

fn vpd(page: u8) -> Command {
    Command { reads: 255, ..Command::new(&[0x12, 1, page, 0, 255, 0]) }
}

#[test]
fn host_history_ignores_successful_commands_and_counts_failures_per_opcode_and_page_and_sense() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    let before = history(&gateway);
    host.run(&Command::write(0, &[7; 512])).good();
    host.run(&Command::read(0, 1)).good();
    assert_eq!(history(&gateway), before);
    for page in [0xc0, 0xc1, 0xc0] {
        host.fails(&vpd(page));
    }
    assert_row(
        &gateway,
        json!({"name": "INQUIRY", "page": "0xc0", "sense": "05/24/00", "invalid_byte": 2, "count": 2}),
    );
    host.fails(&Command { reads: 255, ..Command::new(&[0x1a, 0, 0x40 | 0x31, 5, 255, 0]) });
    assert_row(&gateway, json!({"opcode": "0x1a", "page": "0x31", "subpage": "0x05"}));
    host.fails(&Command::new(&[0x9e, 0x1e]));
    assert_row(&gateway, json!({"opcode": "0x9e", "service_action": "0x1e", "name": null}));
    for lba in [1 << 30, 1 << 31] {
        host.fails(&Command::read(lba, 1));
    }
    assert_row(
        &gateway,
        json!({"opcode": "0x28", "result": "CheckCondition", "sense": "05/21/00", "count": 2}),
    );
    host.fails(&Command::test_unit_ready().on(9));
    assert_row(&gateway, json!({"sense": "05/25/00", "last_lun": 9}));
}

#[test]
fn host_history_counts_tmfs_and_rejected_pdus_and_aborted_or_unanswered_commands() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session();
    host.tmf(tmf::LOGICAL_UNIT_RESET, 9);
    assert_row(&gateway, json!({"name": "LogicalUnitReset", "result": "LunDoesNotExist"}));
    host.answers_r2t = false;
    let [aborted, _] = [0, 8].map(|lba| host.submit(&Command::write(lba, &[7; 4096])));
    host.ping();
    host.abort(0, aborted);
    assert_row(&gateway, json!({"name": "AbortTask", "result": "FunctionComplete"}));
    host.send(&Pdu::new(0x1c, 0x80));
    while host.receive().unwrap().opcode() != REJECT {}
    assert_row(&gateway, json!({"kind": "reject", "opcode": "0x1c", "result": "CommandNotSupported"}));
    drop(host);
    wait_closed(&gateway);
    for result in ["Aborted", "Unanswered"] {
        assert_row(&gateway, json!({"opcode": "0x2a", "result": result, "count": 1}));
    }
}

#[test]
fn failed_forwarded_command_appears_only_in_the_forwarders_host_history() {
    let cluster = Cluster::start(&limits());
    let mut host = cluster.gateways[1].session();
    host.clear_attentions(0);
    // Send a VERIFY whose data differs from the disk. The forwarder cannot detect that, so the error comes from the
    // LU's owner.
    host.fails(&Command { data: vec![7; 512], ..Command::new(&[0x2f, 2, 0, 0, 0, 0, 0, 0, 1, 0]) });
    assert_row(&cluster.gateways[1], json!({"opcode": "0x2f", "sense": "0e/1d/00", "count": 1}));
    assert_eq!(history(&cluster.gateways[0])["hosts"], json!([]));
}

#[test]
fn host_history_keeps_the_64_newest_kinds_of_error_and_counts_the_errors_that_it_drops() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.connect();
    host.login(HOST, TARGET, "").unwrap();
    for page in 1..=100 {
        host.fails(&vpd(page));
    }
    let found = host_of(&gateway, HOST);
    assert_eq!((found["tally"].as_array().unwrap().len(), &found["not_in_tally"]), (64, &json!(36)));
    assert_row(&gateway, json!({"page": "0x64"}));
}

#[test]
fn host_history_keeps_a_lost_sessions_parameters_and_close_reason_after_12_newer_sessions_end() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    let mut host = gateway.session_of(HOST, "MaxOutstandingR2T=1\0DefaultTime2Wait=77\0");
    assert_eq!(host_of(&gateway, HOST)["connections"][0]["keys"]["DefaultTime2Wait"], 77);
    host.finish();
    wait_closed(&gateway);
    for _ in 0..12 {
        gateway.session().logout();
        wait_closed(&gateway);
    }
    let found = host_of(&gateway, HOST);
    let ended = found["ended_connections"].as_array().unwrap();
    assert_eq!((ended.len(), &found["logins"], &found["connections"]), (9, &json!(13), &json!([])));
    assert_eq!([&ended[0]["reason"], &ended[8]["reason"]], ["closed by the peer", "logout"]);
    assert_eq!(ended[0]["keys"]["DefaultTime2Wait"], 77);
}

#[test]
fn host_history_omits_chap_values_of_a_failed_login_even_if_split_across_pdus() {
    const CONTINUE: u8 = 0x40;
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    let keys = "CHAP_A=5\0CHAP_N=QQQQ\0CHAP_C=0bQQQQQQ==\0CHAP_R=0bQQQQQQ==\0X-com.example.key=QQQQ\0";
    for at in 0..=keys.len() {
        let mut host = gateway.connect();
        let first = format!("InitiatorName={HOST}\0TargetName={TARGET}x\0{}", &keys[..at]);
        host.send(&Pdu::new(0x43, CONTINUE).with(first.as_bytes()));
        host.send(&Pdu::new(0x43, 0).with(&keys.as_bytes()[at..]));
        host.discard_to_the_end();
        wait_closed(&gateway);
        assert!(!history(&gateway).to_string().contains('Q'), "{:#}", history(&gateway));
    }
    let found = host_of(&gateway, HOST);
    let last = found["failed_logins"].as_array().unwrap().last().unwrap();
    assert_eq!(last["reason"], "login refused: target not found; no such target: lus target ls");
    let offered = &last["offered_keys"].as_array().unwrap()[2..];
    assert_eq!(offered, ["CHAP_A=5", "CHAP_N", "CHAP_C", "CHAP_R", "X-com.example.key"]);
}

#[test]
fn failed_logins_do_not_evict_the_history_of_a_host_that_has_logged_in_successfully() {
    let (gateway, _unit) = Gateway::with_ram(limits(), 1);
    gateway.session().logout();
    wait_closed(&gateway);
    let before = host_of(&gateway, HOST);
    for n in 0..10 {
        gateway.connect().login(HOST, &format!("{TARGET}{n}"), "").unwrap_err();
    }
    for n in 0..100 {
        gateway.connect().login(&format!("{OTHER_HOST}{n}"), "iqn.2026-11.io.lus:none", "").unwrap_err();
    }
    wait_closed(&gateway);
    let after = host_of(&gateway, HOST);
    assert_eq!(after["ended_connections"], before["ended_connections"]);
    assert_eq!(after["failed_logins"].as_array().unwrap().len(), 4);
    let all = history(&gateway);
    assert_eq!((all["hosts"].as_array().unwrap().len(), &all["evicted_hosts"]), (65, &json!(36)));
}
