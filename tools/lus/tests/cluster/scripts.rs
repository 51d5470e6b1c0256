//! The output and the health checks that scripts depend on.

use std::io::Read;
use std::process::Command;

use lus_map::change::daemon::{Register, register};
use serde_json::json;

use crate::protections::run;
use crate::remembered::apply;
use crate::support::Fixture;

#[test]
fn slow_reader_of_a_pipe_gets_the_whole_output() {
    let f = Fixture::new();
    let hosts = Vec::from_iter((0..1000).map(|number| format!("nqn.{number:0200}")));
    apply(&f, &json!({"targets": [{"name": "nqn.s", "hosts": hosts}]}), "").data();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut lus = Command::new(env!("CARGO_BIN_EXE_lus"))
        .args(["--lus-pool", &f.map_pool, "export"])
        .stdout(writer.try_clone().unwrap())
        .stderr(writer)
        .spawn()
        .unwrap();
    let mut piped = vec![0];
    reader.read_exact(&mut piped).unwrap();
    // The pipe is full while this runs.
    let whole = f.lus("export");
    reader.read_to_end(&mut piped).unwrap();
    assert!(lus.wait().unwrap().success() && piped == whole.data().as_bytes());
}

#[test]
fn health_names_an_older_daemon_except_during_an_upgrade() {
    let f = Fixture::new();
    let is_named = || {
        let health = f.lus("health detail").stdout;
        health.contains("LUS_DAEMON_OLD_VERSION") && health.contains("lus.a runs version 0.0.0")
    };
    f.register("a", "127.0.0.1:0/1", &[]);
    assert!(!is_named());
    let newer = Register {
        id: "b".parse().unwrap(),
        portals: Vec::new(),
        hostname: "test".into(),
        version: "0.10.0".into(),
        control_addr: "127.0.0.1:0/2".parse().unwrap(),
        data_addrs: Vec::new(),
        peer: None,
    };
    f.runtime.block_on(f.store().update(|map, origin| register(map, origin, &newer))).unwrap();
    assert!(is_named());
    run(&f, "upgrade start");
    assert!(!is_named());
}
