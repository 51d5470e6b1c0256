//! The admin socket's listener and wire protocol. A request is JSON terminated by NUL or a newline. The response is a
//! 32-bit big-endian length followed by the payload, after which the connection is closed.
//!
//! A client that sends nothing, sends too much or does not read its response occupies one of `CLIENTS_MAX` slots for a
//! bounded time.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixListener as StdListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::command::CommandError;

/// Maximum number of concurrent clients. Further clients wait in the listen backlog.
const CLIENTS_MAX: usize = 16;
/// Maximum request size.
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// How long a client may take to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may take to read the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept, which may be caused by running out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Length of the listen backlog.
const BACKLOG: i32 = 16;
/// Only the daemon's user may connect, as with Ceph's admin sockets.
const MODE: u32 = 0o600;

/// A socket file that is removed on drop, unless another process has replaced it.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    /// Device and inode.
    identity: (u64, u64),
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if identity(&self.path).ok() == Some(self.identity) {
            // Ignore errors: a stale socket file is harmless.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    let file = fs::symlink_metadata(path)?;
    Ok((file.dev(), file.ino()))
}

/// Listens at `path`, replacing a stale socket. A socket with a live listener, or any other kind of file, is left
/// untouched.
///
/// # Errors
/// `AddrInUse` if `path` is occupied; otherwise the error from the system.
pub fn listen(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    let address = SockAddr::unix(path)?;
    remove_stale(path, &address)?;
    // Linux gives the file the mode of the socket. Setting the mode before `bind` leaves no window in which other users
    // could connect.
    let socket = File::from(OwnedFd::from(Socket::new(Domain::UNIX, Type::STREAM, None)?));
    socket.set_permissions(Permissions::from_mode(MODE))?;
    let socket = Socket::from(OwnedFd::from(socket));
    socket.bind(&address)?;
    let file = SocketFile { path: path.to_owned(), identity: identity(path)? };
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok((UnixListener::from_std(StdListener::from(OwnedFd::from(socket)))?, file))
}

fn remove_stale(path: &Path, address: &SockAddr) -> io::Result<()> {
    let in_use = |why| Err(io::Error::new(io::ErrorKind::AddrInUse, why));
    match fs::symlink_metadata(path) {
        Ok(file) if !file.file_type().is_socket() => return in_use("the path exists and is not a socket"),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    }
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // Probe the existing socket without blocking. If its process is hung and the listen backlog is full, the socket
    // still counts as in use.
    probe.set_nonblocking(true)?;
    match probe.connect(address) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        Ok(()) | Err(_) => in_use("another process is listening on it"),
    }
}

/// Serves clients until the future is dropped. `answer` is called for each request, and must enforce its own timeouts.
pub async fn serve<A, F>(listener: UnixListener, answer: A)
where
    A: Fn(Result<Vec<u8>, CommandError>) -> F + Clone + Send + 'static,
    F: Future<Output = String> + Send + 'static,
{
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if clients.len() < CLIENTS_MAX => match accepted {
                Ok((stream, _)) => drop(clients.spawn(exchange(stream, answer.clone()))),
                Err(error) => {
                    warn!(%error, "admin socket: cannot accept");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = clients.join_next() => {}
        }
    }
}

/// Reads one request and writes its response.
async fn exchange<A, F>(mut stream: UnixStream, answer: A)
where
    A: Fn(Result<Vec<u8>, CommandError>) -> F,
    F: Future<Output = String>,
{
    let request = match timeout(REQUEST_TIMEOUT, read(&mut stream)).await {
        Ok(Ok(Some(request))) => Ok(request),
        Ok(Ok(None)) => {
            Err(CommandError::new(Errno::EMSGSIZE, format!("more than {REQUEST_BYTES_MAX} bytes")))
        }
        Ok(Err(error)) => return debug!(%error, "admin socket: client disconnected"),
        Err(_) => return debug!("admin socket: timed out reading the request"),
    };
    let answer = answer(request).await;
    let Ok(length) = u32::try_from(answer.len()) else { return };
    let written = async {
        stream.write_all(&length.to_be_bytes()).await?;
        stream.write_all(answer.as_bytes()).await
    };
    if !matches!(timeout(RESPONSE_TIMEOUT, written).await, Ok(Ok(()))) {
        debug!("admin socket: cannot send the response");
    }
}

/// Reads one request, without its terminator. Returns `None` if the request is too long.
async fn read(stream: &mut UnixStream) -> io::Result<Option<Vec<u8>>> {
    let (mut stream, mut request) = (stream.take(REQUEST_BYTES_MAX), Vec::new());
    loop {
        let before = request.len();
        if stream.read_buf(&mut request).await? == 0 {
            let is_long = request.len() as u64 == REQUEST_BYTES_MAX;
            return if is_long { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
        }
        if let Some(end) = request[before..].iter().position(|byte| matches!(byte, 0 | b'\n')) {
            request.truncate(before + end);
            return Ok(Some(request));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts an admin socket that echoes each request.
    fn echo(path: &Path) -> SocketFile {
        let (listener, file) = listen(path).unwrap();
        tokio::spawn(serve(listener, |request| async {
            request.map_or_else(|refusal| refusal.to_string(), |bytes| String::from_utf8(bytes).unwrap())
        }));
        file
    }

    async fn ask(path: &Path, request: &[u8]) -> Vec<u8> {
        let mut stream = UnixStream::connect(path).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn admin_request_ends_at_a_nul_or_newline_and_is_limited_in_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.asok");
        let file = echo(&path);
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(ask(&path, b"abc\0").await, b"\0\0\0\x03abc");
        assert_eq!(ask(&path, b"{}\nabc").await, b"\0\0\0\x02{}");
        let long = ask(&path, &vec![b'x'; REQUEST_BYTES_MAX as usize]).await;
        assert!(String::from_utf8_lossy(&long).contains("more than 65536 bytes"));
        drop(file);
        assert!(!path.exists());
    }

    #[tokio::test(start_paused = true)]
    async fn admin_request_waits_until_silent_clients_that_fill_all_connection_slots_time_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.asok");
        let _file = echo(&path);
        let mut silent = Vec::new();
        for _ in 0..CLIENTS_MAX {
            silent.push(UnixStream::connect(&path).await.unwrap());
        }
        let begun = tokio::time::Instant::now();
        assert_eq!(ask(&path, b"abc\0").await, b"\0\0\0\x03abc");
        assert!(begun.elapsed() >= REQUEST_TIMEOUT, "{CLIENTS_MAX} clients held all slots");
    }

    #[tokio::test]
    async fn admin_socket_replaces_an_existing_file_only_if_it_is_a_socket_without_a_listener() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.asok");
        let in_use = |path: &Path| listen(path).unwrap_err().kind() == io::ErrorKind::AddrInUse;
        let first = StdListener::bind(&path).unwrap();
        assert!(in_use(&path), "the first listener is still open");
        drop(first);
        let (_listener, file) = listen(&path).unwrap();
        assert!(in_use(&path));
        // A socket that another process has since bound to the path must not be removed.
        fs::remove_file(&path).unwrap();
        let _other = StdListener::bind(&path).unwrap();
        drop(file);
        assert!(path.exists());
        let text = dir.path().join("text");
        fs::write(&text, "x").unwrap();
        assert!(in_use(&text) && text.exists());
        assert!(listen(&dir.path().join("x".repeat(108))).is_err());
    }
}
