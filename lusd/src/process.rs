//! Process management: daemonizing, user and group, the open-file limit, heap release, the PID file and readiness
//! notification.
//!
//! To daemonize, the program spawns a second copy of itself in a new session, which avoids forking while threads are
//! running. The parent waits until the child reports that it is ready, or exits with the child's exit code.

mod conf_copy;
mod portal_helper;
mod runtime_guard;
mod systemd;

use std::ffi::OsString;
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use lus_map::Epoch;
use lusd_ceph::MonitorList;
use nix::unistd::{Gid, Group, Uid, User};
use rustix::process::{Resource, Rlimit};

pub use self::conf_copy::ConfCopy;
pub use self::portal_helper::HelperSocket;
pub use self::runtime_guard::guard_runtime;
pub use self::systemd::{
    discard_stored_listeners, has_service_manager, notify_service_manager, store_listeners,
    take_stored_listeners,
};

/// Environment variable that marks the detached child process. Its value is the parent's PID, so that a value inherited
/// from another process is ignored.
const DETACHED_ENV: &str = "LUSD_DETACHED_BY";
/// Environment variable that carries the `RestartState` across a re-exec, as `PID COUNT UP_FROM`. The PID ensures that
/// a value inherited from another process is ignored.
const RESTARTED_ENV: &str = "LUSD_RESTARTED";
/// Environment variable that carries the learned monitors across a re-exec.
const MONITORS_ENV: &str = "LUSD_MONITORS";
/// Maximum backoff before the daemon registers in the LUS map again after consecutive restarts.
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// If the daemon has run for this long without a restart, the backoff for its next restart is reset.
const STABLE_UPTIME: Duration = Duration::from_secs(300);
/// The message that the detached child writes to its parent when it is ready.
const READY: &[u8] = b"ready\n";
/// The desired open-file limit. The daemon needs one socket per connection, and librados needs sockets for every OSD.
const OPEN_FILES_WANTED: u64 = 1 << 20;
/// How much free heap is returned to the kernel per `RELEASE_INTERVAL`. The rate is limited because a busy daemon has
/// to fault the pages back in.
const RELEASE_BYTES: usize = 16 << 20;
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);
/// Average tcmalloc cache size per data path thread. Halving it costs 3 % more CPU on large writes.
const CACHE_BYTES_PER_THREAD: usize = 2 << 20;
/// Number of threads that a RADOS client for image I/O runs per unit of `lus_data_client_threads`: one messenger thread
/// and one librados callback thread.
const THREADS_PER_CLIENT_THREAD: usize = 2;

/// Limits the total size of tcmalloc's thread caches. The default limit is 32 MiB, which session churn gradually fills
/// over hours.
pub fn limit_caches(shards: usize, client_threads: usize) {
    let threads = shards + client_threads * THREADS_PER_CLIENT_THREAD;
    if let Some(bytes) = lusd_ceph::limit_thread_caches(threads * CACHE_BYTES_PER_THREAD) {
        tracing::info!(bytes, "tcmalloc's thread caches are limited");
    }
}

/// Periodically returns free heap to the kernel, so that resident memory shrinks after a burst. By default tcmalloc
/// keeps nearly all of it. Never returns.
pub async fn release_memory() {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        lusd_ceph::release_heap(RELEASE_BYTES);
    }
}

/// Spawns the program again as a detached daemon, and waits until it is ready.
///
/// # Errors
/// If the child cannot be spawned.
pub fn detach() -> anyhow::Result<u8> {
    let program = std::env::current_exe().context("cannot find the lusd executable")?;
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    let mut child = Command::new(program)
        .args(args)
        .env(DETACHED_ENV, std::process::id().to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start the detached daemon")?;
    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        // The read ends when the child reports that it is ready, or exits.
        stdout.take(READY.len() as u64).read_to_end(&mut output).context("cannot wait for the daemon")?;
    }
    if output == READY {
        return Ok(0);
    }
    let status = child.wait().context("cannot wait for the daemon")?;
    let code = status.code().and_then(|code| u8::try_from(code).ok()).filter(|code| *code != 0);
    Ok(code.unwrap_or(1))
}

/// State carried over from the daemon's previous run across a re-exec. See
/// doc/internals/decisions/0008-restart-by-exec.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartState {
    /// Number of consecutive restarts, starting at 1.
    pub count: u32,
    /// Identifies the daemon's previous run: the epoch of the LUS map in which that run registered itself.
    pub up_from: Epoch,
}

impl RestartState {
    /// Reads the state from the environment. Returns `None` if the process has not been re-executed.
    pub fn of_process() -> Option<Self> {
        Self::parse(&std::env::var(RESTARTED_ENV).ok()?, std::process::id())
    }

    fn parse(text: &str, pid: u32) -> Option<Self> {
        let mut words = text.split(' ');
        let mut next = || words.next()?.parse::<u64>().ok();
        let (of, count, up_from) = (next()?, next()?, next()?);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        (of == u64::from(pid)).then_some(Self { count, up_from: Epoch(up_from) })
    }

    /// Returns the delay before the next startup: one second, doubled for each consecutive restart.
    pub fn backoff(&self) -> Duration {
        let exponent = self.count.saturating_sub(1).min(u32::BITS - 1);
        Duration::from_secs(1 << u64::from(exponent)).min(RESTART_BACKOFF_MAX)
    }

    /// Returns the restart state to pass across the next re-exec. The run of the daemon that has just ended lasted for
    /// `lived`, and had registered itself in epoch `up_from` of the LUS map.
    pub fn next(earlier: Option<Self>, lived: Duration, up_from: Epoch) -> Self {
        let series = earlier.filter(|_| lived < STABLE_UPTIME).map_or(0, |earlier| earlier.count);
        Self { count: series.saturating_add(1), up_from }
    }
}

/// Returns the monitors that this process had learned before its re-exec.
pub fn inherited_monitors() -> MonitorList {
    MonitorList::inherit(RestartState::of_process().and_then(|_| std::env::var(MONITORS_ENV).ok()))
}

/// Re-executes the program in this process, with the same arguments and the original working directory. This ends all
/// threads and closes all files except the standard streams. Returns only on failure.
pub fn reexec(
    restart: RestartState,
    working_dir: Option<&Path>,
    helper: HelperSocket,
    monitors: &MonitorList,
    conf: Option<&Path>,
) -> std::io::Error {
    let program = match own_program() {
        Ok(program) => program,
        Err(error) => return error,
    };
    let mut command = Command::new(program);
    let mut args = std::env::args_os();
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    command.args(args).env_remove(DETACHED_ENV);
    command.env_remove(MONITORS_ENV).envs(monitors.latest().map(|list| (MONITORS_ENV, list)));
    helper.pass_to(&mut command);
    ConfCopy::pass_to(conf, &mut command);
    let RestartState { count, up_from } = restart;
    let state = format!("{} {count} {}", std::process::id(), up_from.0);
    command.env(RESTARTED_ENV, state);
    if let Some(working_dir) = working_dir.filter(|working_dir| working_dir.is_dir()) {
        command.current_dir(working_dir);
    }
    // During execve, the kernel refuses new threads (EAGAIN) to tasks that share the caller's working directory, and
    // librados aborts if it cannot create a thread. So unshare the directory first. If that fails, continue and accept
    // the small risk.
    if let Err(error) = nix::sched::unshare(nix::sched::CloneFlags::CLONE_FS) {
        tracing::debug!(%error, "unshare");
    }
    command.exec()
}

/// Returns the path of the executable. If an upgrade has replaced the file, this is the new one.
fn own_program() -> std::io::Result<PathBuf> {
    use std::os::unix::ffi::OsStrExt;
    const SELF: &str = "/proc/self/exe";
    let program = std::fs::read_link(SELF)?;
    let replaced = program.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    let program = replaced.map_or(program.clone(), |path| std::ffi::OsStr::from_bytes(path).into());
    Ok(if program.exists() { program } else { SELF.into() })
}

/// The child's side of [`detach`], used to report readiness to the parent.
#[derive(Debug)]
pub struct Detached {
    /// True if a parent process is waiting for the daemon to be ready.
    awaited: bool,
}

impl Detached {
    /// In the detached child, starts a new session. Returns `None` in any other process.
    ///
    /// # Errors
    /// If `setsid` fails.
    pub fn enter() -> anyhow::Result<Option<Self>> {
        let Ok(by) = std::env::var(DETACHED_ENV) else { return Ok(None) };
        let parent = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().to_string());
        if parent.as_ref() != Some(&by) {
            return Ok(None);
        }
        rustix::process::setsid().context("setsid")?;
        Ok(Some(Self { awaited: true }))
    }

    /// Returns the state for a detached daemon after a re-exec, when no parent is waiting.
    pub fn again() -> Self {
        Self { awaited: false }
    }

    /// Reports readiness to the parent, redirects the standard streams to /dev/null, and changes to the root directory.
    ///
    /// # Errors
    /// If one of the system calls fails.
    pub fn ready(self) -> anyhow::Result<()> {
        std::env::set_current_dir("/").context("cannot change to /")?;
        if !self.awaited {
            return Ok(());
        }
        let null =
            std::fs::OpenOptions::new().read(true).write(true).open("/dev/null").context("/dev/null")?;
        // Ignore errors: the parent may have exited.
        let _ = std::io::stdout().write_all(READY).and_then(|()| std::io::stdout().flush());
        rustix::stdio::dup2_stdin(&null).context("stdin")?;
        rustix::stdio::dup2_stdout(&null).context("stdout")?;
        rustix::stdio::dup2_stderr(&null).context("stderr")?;
        Ok(())
    }
}

/// Looks up `user` and `group`, given as names or numbers. The group defaults to the user's primary group.
///
/// # Errors
/// If a name is unknown.
pub fn resolve_user(user: Option<&str>, group: Option<&str>) -> anyhow::Result<(Option<Uid>, Option<Gid>)> {
    let found = match user {
        Some(name) => match name.parse() {
            Ok(uid) => User::from_uid(Uid::from_raw(uid)),
            Err(_) => User::from_name(name),
        }
        .with_context(|| format!("cannot look up user '{name}'"))?,
        None => None,
    };
    let uid = match (user, &found) {
        (Some(_), Some(found)) => Some(found.uid),
        (Some(name), None) => {
            Some(Uid::from_raw(name.parse().ok().with_context(|| format!("no such user '{name}'"))?))
        }
        (None, _) => None,
    };
    let gid = match group {
        Some(name) => match name.parse() {
            Ok(gid) => Some(Gid::from_raw(gid)),
            Err(_) => {
                let group =
                    Group::from_name(name).with_context(|| format!("cannot look up group '{name}'"))?;
                Some(group.with_context(|| format!("no such group '{name}'"))?.gid)
            }
        },
        None => found.as_ref().map(|found| found.gid),
    };
    Ok((uid, gid))
}

/// Switches to the given user and group, and gives up the capabilities that only the portal helper needs.
///
/// # Errors
/// If the process lacks the privilege to switch.
pub fn become_user(uid: Option<Uid>, gid: Option<Gid>) -> anyhow::Result<()> {
    portal_helper::drop_capabilities().context("cannot drop CAP_NET_ADMIN and CAP_NET_RAW")?;
    // If the IDs already match, skip the calls, which an unprivileged process may not make.
    if uid.is_none_or(|uid| uid == Uid::effective()) && gid.is_none_or(|gid| gid == Gid::effective()) {
        return Ok(());
    }
    if let Some(gid) = gid {
        nix::unistd::setgroups(&[gid]).context("setgroups")?;
        nix::unistd::setgid(gid).with_context(|| format!("setgid {gid}"))?;
    }
    if let Some(uid) = uid {
        nix::unistd::setuid(uid).with_context(|| format!("setuid {uid}"))?;
    }
    Ok(())
}

/// Raises the soft open-file limit as far as the hard limit allows, up to `OPEN_FILES_WANTED`. Returns the resulting
/// limit.
pub fn raise_open_files() -> Option<u64> {
    let limit = rustix::process::getrlimit(Resource::Nofile);
    let hard = limit.maximum.unwrap_or(OPEN_FILES_WANTED);
    let wanted = hard.min(OPEN_FILES_WANTED).max(limit.current.unwrap_or(0));
    let raised = Rlimit { current: Some(wanted), maximum: limit.maximum };
    match rustix::process::setrlimit(Resource::Nofile, raised) {
        Ok(()) => Some(wanted),
        Err(_) => limit.current,
    }
}

/// Returns how many file descriptors the process may have.
pub fn open_files_max() -> usize {
    let limit = rustix::process::getrlimit(Resource::Nofile).current.unwrap_or(OPEN_FILES_WANTED);
    usize::try_from(limit).unwrap_or(usize::MAX)
}

/// The PID file, locked for the life of the daemon. The lock decides whether a daemon is running, so neither a reused
/// PID nor a zombie blocks a new start. The file is removed on drop if it still holds this process's PID.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
    _locked: std::fs::File,
}

impl PidFile {
    /// Creates and locks the PID file. A file that a running daemon has locked is left untouched.
    ///
    /// # Errors
    /// If the file cannot be written, or another daemon is running.
    pub fn write(path: &Path) -> anyhow::Result<Self> {
        let cannot = || format!("cannot write pid file {}", path.display());
        let options = std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o644)
            .open(path);
        let mut file = options.with_context(cannot)?;
        if file.try_lock().is_err() {
            match read_pid(&mut file) {
                Some(pid) => bail!("{}: lusd is already running, pid {pid}", path.display()),
                None => bail!("{}: lusd is already running", path.display()),
            }
        }
        file.set_len(0)
            .and_then(|()| file.write_all(format!("{}\n", std::process::id()).as_bytes()))
            .with_context(cannot)?;
        Ok(Self { path: path.to_owned(), _locked: file })
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let ours = std::fs::File::open(&self.path)
            .is_ok_and(|mut file| read_pid(&mut file) == Some(std::process::id()));
        if ours {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn read_pid(file: &mut std::fs::File) -> Option<u32> {
    /// A pid has at most 10 digits.
    const TEXT_BYTES_MAX: u64 = 16;
    let mut text = String::new();
    file.take(TEXT_BYTES_MAX).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "it is a test's own thread")]
    fn pid_file_is_exclusive_and_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        std::fs::write(&path, "not a number").unwrap();
        let file = PidFile::write(&path).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), format!("{}\n", std::process::id()));
        drop(file);
        assert!(!path.exists());
        let file = PidFile::write(&path).unwrap();
        let refused = PidFile::write(&path).unwrap_err().to_string();
        assert!(
            refused.ends_with(&format!("lusd is already running, pid {}", std::process::id())),
            "{refused}"
        );
        std::fs::write(&path, "1\n").unwrap();
        drop(file);
        assert!(path.exists(), "a file with another pid is not removed");
        // A child of another test shares the lock between its fork and its exec.
        let is_replaced = (0..6000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            PidFile::write(&path).is_ok()
        });
        assert!(is_replaced, "an unlocked pid file can be replaced");
    }

    #[test]
    fn consecutive_restarts_back_off_exponentially() {
        let mut restart = RestartState::next(None, Duration::from_secs(1), Epoch(7));
        let mut pauses = vec![restart.backoff().as_secs()];
        for _ in 0..6 {
            restart = RestartState::next(Some(restart), Duration::from_secs(20), Epoch(8));
            pauses.push(restart.backoff().as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
        let settled = RestartState::next(Some(restart), STABLE_UPTIME, Epoch(9));
        assert_eq!((settled.backoff().as_secs(), settled.up_from), (1, Epoch(9)));
        assert_eq!(RestartState { count: u32::MAX, up_from: Epoch(1) }.backoff(), RESTART_BACKOFF_MAX);
    }

    #[test]
    fn state_passed_across_a_re_exec_is_accepted_only_if_well_formed_and_written_by_the_same_pid() {
        // Version 1.0.0-rc.1 passes a fourth number.
        for text in ["17 2 40", "17 2 40 1"] {
            let state = RestartState { count: 2, up_from: Epoch(40) };
            assert_eq!(RestartState::parse(text, 17), Some(state));
        }
        for (text, pid) in [("17 2 40", 18), ("17 2", 17), ("", 17), ("17 x 1", 17)] {
            assert_eq!(RestartState::parse(text, pid), None, "{text}");
        }
    }

    #[test]
    fn resolving_a_nonexistent_unix_user_or_group_fails() {
        assert!(
            resolve_user(Some("no-such-user-here"), None).unwrap_err().to_string().contains("no such user")
        );
        assert!(
            resolve_user(None, Some("no-such-group-here")).unwrap_err().to_string().contains("no such group")
        );
        assert!(become_user(None, None).is_ok());
    }

    #[test]
    fn open_file_limit_is_never_lowered() {
        let before = rustix::process::getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        assert!(raise_open_files().is_none_or(|now| now >= before.min(OPEN_FILES_WANTED)));
    }
}
