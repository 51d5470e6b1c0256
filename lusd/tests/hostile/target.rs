//! Runs the target in a child process by re-executing this program.

use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use lusd::data_path::Limits;

use crate::gateway::{Gateway, TEST_TIMEOUT};

/// The argument that makes this program act as the target.
pub(crate) const SERVE: &str = "--serve-as-target";

/// Serves until stdin is closed. Prints the portal's address, and then the resource usage for each input line.
#[expect(clippy::disallowed_methods, reason = "blocks the sampling thread, not a shard")]
pub(crate) fn serve() {
    lusd::process::raise_open_files();
    // Use very long ping timers, because the attacking connections do not answer pings.
    let hour = Duration::from_secs(3600);
    let iscsi = lusd_iscsi::Config { nop_interval: hour, nop_timeout: hour, ..Default::default() };
    let limits = Limits::default().with(|limits| limits.iscsi.protocol = Arc::new(iscsi));
    let (gateway, _) = Gateway::with_ram(limits, 2);
    println!("{}", gateway.address);
    let (peak, most) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(SeqCst) {
                peak.fetch_max(gateway.service.tasks.memory.used(), SeqCst);
                most.fetch_max(gateway.service.tasks.sessions.connections(), SeqCst);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        for _ in std::io::stdin().lock().lines() {
            let (memory, sessions) = (&gateway.service.tasks.memory, &gateway.service.tasks.sessions);
            let (peak, most) = (peak.load(SeqCst), most.load(SeqCst));
            println!("{peak} {} {most} {}", memory.used(), sessions.connections());
        }
        done.store(true, SeqCst);
    });
}

/// The target's resource usage.
pub(crate) struct State {
    /// The peak memory use of command data buffers, in bytes.
    pub(crate) data_peak: usize,
    /// The current memory use of command data buffers, in bytes.
    pub(crate) data: usize,
    /// Peak number of connections.
    pub(crate) connections_peak: usize,
    /// Connections now, logged in or not.
    pub(crate) connections: usize,
}

pub(crate) struct Target {
    child: Child,
    requests: Option<ChildStdin>,
    answers: BufReader<ChildStdout>,
    pub(crate) address: SocketAddr,
}

impl Target {
    pub(crate) fn start() -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg(SERVE).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut answers = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        answers.read_line(&mut line).unwrap();
        let address = line.trim().parse().expect("the target's address");
        Self { requests: child.stdin.take(), child, answers, address }
    }

    pub(crate) fn state(&mut self) -> State {
        writeln!(self.requests.as_ref().expect("the target is running"), "?").unwrap();
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        let numbers: Vec<usize> = line.split_whitespace().map(|word| word.parse().unwrap()).collect();
        let [data_peak, data, connections_peak, connections] = numbers[..] else {
            panic!("the target has ended: {line}")
        };
        State { data_peak, data, connections_peak, connections }
    }

    /// Resets the peak RSS and returns the current RSS, in bytes.
    pub(crate) fn reset_peak(&self) -> usize {
        std::fs::write(format!("/proc/{}/clear_refs", self.child.id()), "5").unwrap();
        self.status("VmRSS:")
    }

    /// The peak RSS, in bytes.
    pub(crate) fn peak(&self) -> usize {
        self.status("VmHWM:")
    }

    fn status(&self, name: &str) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .expect("the field is in the process status");
        line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
    }

    /// Waits until the running target has freed the attacker's connections and buffers, and then stops it.
    #[expect(clippy::disallowed_methods, reason = "blocks a test's own thread, not a shard")]
    pub(crate) fn assert_freed_and_stop(&mut self, name: &str) {
        let begun = Instant::now();
        loop {
            let state = self.state();
            if (state.connections, state.data) == (0, 0) {
                break;
            }
            let (connections, data) = (state.connections, state.data);
            assert!(
                begun.elapsed() < TEST_TIMEOUT,
                "{name}: {connections} connections, {data} bytes of data are left"
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        // Closing stdin shuts the target down. It fails if anything leaked.
        self.requests = None;
        assert!(self.child.wait().unwrap().success(), "{name}: the target has failed");
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}
