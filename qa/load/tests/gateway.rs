//! Runs the load generator against an in-process lusd data path, to check data verification and error reporting.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use lus_load::drive::run;
use lus_load::options::Options;
use lus_load::report::Report;
use lusd::data_path::{DataPath, Limits};
use lusd_block::backend;
use lusd_block::backend::null::Null;
use lusd_block::backend::ram::RamStore;
use lusd_block::gate::LuEpoch;
use lusd_block::lu::Unit;
use lusd_block::shard::ShardHandle;
use lusd_iscsi_tcp::connection::Accepted;
use lusd_scsi::{AccessState, BlockSize, Identity, LogicalUnit, LogicalUnitConfig, Lun};
use lusd_tasks::view::{TargetView, View};

const TARGET: &str = "iqn.2026-11.io.lus:load-test";
const CAPACITY: u64 = 4 << 20;

/// Starts a data path with `ram:` LUs at LUNs 0, 2 and 3, and a `null:` LU with 4096-byte blocks at LUN 1. It serves
/// until the process ends.
fn gateway(iscsi: lusd_iscsi::Config) -> SocketAddr {
    let service = DataPath::new(Limits::default().with(|limits| limits.iscsi.protocol = Arc::new(iscsi)), 1);
    let unit = |name: &str, block_size, backend| {
        let id = lus_map::LuId(uuid::Uuid::new_v4());
        let config = LogicalUnitConfig {
            block_size,
            physical_block_exponent: 0,
            ..LogicalUnitConfig::new(Identity::new(*id.0.as_bytes()), CAPACITY)
        };
        let scsi = LogicalUnit::new(config, AccessState::BecomingReady).unwrap();
        let unit = Unit::new(id, name.to_owned(), scsi, 1);
        unit.serve(LuEpoch(1), backend);
        unit
    };
    let ram = || unit("ram:test", BlockSize::B512, backend::shared(RamStore::new(CAPACITY)));
    let luns = [
        (Lun::ZERO, ram()),
        (Lun::new(1).unwrap(), unit("null:test", BlockSize::B4096, backend::shared(Null))),
        (Lun::new(2).unwrap(), ram()),
        (Lun::new(3).unwrap(), ram()),
    ];
    let target = TargetView { open: true, luns: luns.into_iter().collect(), ..Default::default() };
    service.tasks.publish(View {
        group_tag: 1,
        targets: [(TARGET.to_owned(), target)].into(),
        ..Default::default()
    });
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let shard = ShardHandle::start(0, service.block.clone()).unwrap();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for stream in listener.incoming() {
            let stream = stream.unwrap();
            stream.set_nodelay(true).unwrap();
            runtime.block_on(shard.accept(Box::new(Accepted {
                service: service.iscsi.clone(),
                stream,
                cipher: None,
                replay: None,
                via: None,
            })));
        }
    });
    address
}

fn load(address: SocketAddr, lun: u16, words: &str) -> anyhow::Result<Report> {
    let url = format!("iscsi://{address}/{TARGET}/{lun}");
    run(&Options::try_parse_from(["lus-load", &url].into_iter().chain(words.split_whitespace()))?)
}

#[track_caller]
fn error(address: SocketAddr, lun: u16, words: &str) -> String {
    format!("{:#}", load(address, lun, words).expect_err("the run must fail"))
}

/// Returns the `lus-load` arguments to read or write (`rw`) the whole LU once with `--verify`, in commands of `bs`
/// bytes. `more` is appended.
fn full_pass_args(rw: &str, bs: u64, more: &str) -> String {
    format!("--rw={rw} --bs={bs} --number-ios={} --verify --runtime=60 {more}", CAPACITY / bs)
}

#[test]
fn written_data_verifies_only_with_the_same_seed() {
    let address = gateway(lusd_iscsi::Config::default());
    for (seed, more) in
        [(1, "--iodepth=8"), (2, "--iodepth=32 --header-digest"), (3, "--iodepth=2 --data-digest")]
    {
        let more = format!("{more} --seed={seed}");
        // Each write exceeds the first burst, so it needs R2Ts.
        let written = load(address, 0, &full_pass_args("write", 1 << 20, &more)).unwrap();
        assert_eq!((written.write_ns.len(), written.total_ios()), (CAPACITY >> 20, CAPACITY >> 20));
        let read = load(address, 0, &full_pass_args("read", 64 << 10, &more)).unwrap();
        assert_eq!((read.read_ns.len(), read.total_ios()), (CAPACITY >> 16, CAPACITY >> 16));
        let some = format!("--number-ios=500 --verify --runtime=60 --sessions=3 {more}");
        load(address, 0, &format!("--rw=randread --bs=4k {some}")).unwrap();
        load(address, 0, &format!("--rw=randwrite --bs=512 {some}")).unwrap();
        load(address, 0, &full_pass_args("read", 1 << 20, &more)).unwrap();
    }
    assert!(error(address, 0, &full_pass_args("read", 4096, "--seed=9")).contains("is not what was written"));
}

#[test]
fn writes_verify_with_every_initial_r2t_and_immediate_data_setting() {
    let default = lusd_iscsi::Config::default;
    for (initial_r2t, immediate_data, segment, burst) in [
        (true, true, 8192, 65_536),
        (true, false, 8192, 65_536),
        (false, false, 8192, 65_536),
        (false, true, 4096, 16_384),
    ] {
        let address = gateway(lusd_iscsi::Config {
            initial_r2t,
            immediate_data,
            max_recv_data_segment_length: segment,
            first_burst_length: burst,
            max_burst_length: burst * 2,
            ..default()
        });
        for bs in [512, 8192, 65_536, 1 << 20] {
            let words = |rw| {
                format!("--rw={rw} --bs={bs} --size={bs} --iodepth=4 --number-ios=8 --verify --runtime=60")
            };
            load(address, 0, &words("write")).unwrap();
            load(address, 0, &words("read")).unwrap();
        }
    }
}

#[test]
fn mixed_workload_on_several_luns_keeps_its_read_ratio() {
    let address = gateway(lusd_iscsi::Config::default());
    let all = format!("--luns=2 --bs=64k --number-ios={} --verify --runtime=60", 2 * (CAPACITY >> 16));
    load(address, 2, &format!("--rw=write {all}")).unwrap();
    for lun in [2, 3] {
        load(address, lun, &full_pass_args("read", 64 << 10, "")).unwrap();
    }
    let mix =
        "--rw=randrw --rwmixread=70 --bs=4k --iodepth=8 --luns=2 --number-ios=4000 --verify --runtime=60";
    for sessions in [1, 3] {
        let report = load(address, 2, &format!("{mix} --sessions={sessions}")).unwrap();
        let (reads, all) = (report.read_ns.len(), report.total_ios());
        assert!(all == 4000 && (2600..3000).contains(&reads), "{reads} reads of {all}");
    }
    assert!(error(address, 0, "--luns=2").contains("logical units differ"));
}

#[test]
fn idle_sessions_answer_pings() {
    let ms = Duration::from_millis;
    // Only a short `nop_timeout` lets this test detect unanswered pings, but on a busy machine it also causes false
    // failures. The short timeout therefore needs LUS_TEST_TIMING, which `tools/check --full` sets only while nothing
    // else runs.
    let nop_timeout = if std::env::var_os("LUS_TEST_TIMING").is_some() { ms(200) } else { ms(120_000) };
    let config = lusd_iscsi::Config { nop_interval: ms(50), nop_timeout, ..Default::default() };
    let report = load(gateway(config), 0, "--iodepth=0 --sessions=20 --initiator=iqn.a:host-% --runtime=1");
    let report = report.unwrap();
    assert_eq!(report.total_ios(), 0);
    assert!(report.elapsed >= ms(1000), "{:?}", report.elapsed);
}

#[test]
fn run_stops_after_its_runtime_and_reports_statistics() {
    let address = gateway(lusd_iscsi::Config::default());
    let report = load(address, 1, "--iodepth=32 --sessions=2 --runtime=0.3").unwrap();
    assert!(
        report.elapsed >= Duration::from_millis(290) && report.elapsed < Duration::from_secs(120),
        "{:?}",
        report.elapsed
    );
    assert!(report.total_ios() > 100 && report.read_ns.min() > 0 && report.read_ns.max() < 20_000_000_000);
    assert!(report.user + report.system > Duration::ZERO);
}

#[test]
fn option_connection_and_login_errors_name_their_cause() {
    let address = gateway(lusd_iscsi::Config::default());
    assert!(error(address, 7, "").contains("logical unit is not ready"), "{}", error(address, 7, ""));
    assert!(error(address, 1, "--bs=512").contains("not a multiple of the logical block size (4096 bytes)"));
    assert!(error(address, 0, "--size=5m").contains("more than the unit's"));
    let url = format!("iscsi://{address}/iqn.2026-11.io.lus:other/0");
    let text = format!("{:#}", run(&Options::try_parse_from(["lus-load", &url]).unwrap()).unwrap_err());
    assert!(text.contains("rejected by the target: NotFound"), "{text}");
    // The listener is dropped at once, which leaves a closed port.
    let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    assert!(error(gone, 0, "").contains("cannot connect"));
    // This listener never responds to the login.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let text = error(silent.local_addr().unwrap(), 0, "--patience=0.2");
    assert!(text.contains("cannot log in: no response"), "{text}");
    let only_none = lusd_iscsi::DigestOffer { none: true, crc32c: false };
    let without = gateway(lusd_iscsi::Config { header_digest: only_none, ..Default::default() });
    let text = error(without, 0, "--header-digest");
    assert!(text.contains("cannot log in"), "{text}");
}

#[test]
fn lus_load_prints_json_on_success_and_exits_nonzero_with_only_stderr_on_failure() {
    let address = gateway(lusd_iscsi::Config::default());
    let run = |words: &[&str]| {
        std::process::Command::new(env!("CARGO_BIN_EXE_lus-load")).args(words).output().unwrap()
    };
    let url = format!("iscsi://{address}/{TARGET}/0");
    let good = run(&[&url, "--rw=randwrite", "--number-ios=100", "-f", "json"]);
    assert!(good.status.success(), "{good:?}");
    let json: serde_json::Value = serde_json::from_slice(&good.stdout).unwrap();
    assert_eq!((&json["jobs"][0]["write"]["total_ios"], &json["jobs"][0]["error"]), (&100.into(), &0.into()));
    let bad = run(&[&format!("iscsi://{address}/{TARGET}/9")]);
    assert!(
        !bad.status.success() && bad.stdout.is_empty() && bad.stderr.starts_with(b"lus-load: "),
        "{bad:?}"
    );
}

#[test]
fn rate_iops_option_sets_each_sessions_command_rate_for_the_whole_runtime() {
    let address = gateway(lusd_iscsi::Config::default());
    let report = load(address, 1, "--rate-iops=100 --runtime=0.5 --iodepth=8 --sessions=2").unwrap();
    assert_eq!(report.total_ios(), 100);
    assert!(report.elapsed >= Duration::from_millis(490), "{:?}", report.elapsed);
}

#[test]
fn latency_with_rate_iops_includes_the_time_that_a_command_waits_to_be_sent() {
    let address = gateway(lusd_iscsi::Config::default());
    // All 1000 commands are scheduled within a millisecond but sent one at a time, so the last one waits for almost the
    // whole run.
    let report = load(address, 1, "--rate-iops=1000000 --runtime=0.001 --iodepth=1").unwrap();
    assert_eq!(report.total_ios(), 1000);
    assert!(Duration::from_nanos(report.read_ns.max()) + Duration::from_millis(1) >= report.elapsed);
}
