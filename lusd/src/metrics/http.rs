//! The Prometheus endpoint: `GET /metrics`.
//!
//! Scrapers cannot stall the daemon. A hung scraper occupies one of `CLIENTS_MAX` slots for a bounded time, and metrics
//! are collected at most once per `CACHE_TTL`. If the port is in use, the daemon raises a health check, continues without
//! the endpoint, and retries.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use lus_map::{Code, HealthSubject};
use lusd_common::health::HealthChecks;
use prometheus::TEXT_FORMAT;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::prometheus::text;
use crate::serving::DaemonState;

/// Maximum number of concurrent connections. Further clients wait in the listen backlog.
const CLIENTS_MAX: usize = 16;
/// Maximum lifetime of a connection. Matches Prometheus' default scrape timeout of 10 s.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of a connection's buffers, which limits both the request and the pending response data.
const BUFFER_BYTES: usize = 16 << 10;
/// How long collected metrics are cached for all scrapers.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Retry interval when the port cannot be opened.
const OPEN_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Delay after a failed accept, which may be caused by running out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Length of the listen backlog.
const BACKLOG: i32 = 16;

/// The metrics HTTP server. Dropping it closes the port.
pub struct Server(JoinHandle<()>);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Server {
    /// Starts the server, by default at `link_ip`, which is in Ceph's network. Returns `None` if no metrics port is
    /// configured.
    pub fn start(serving: Arc<DaemonState>, link_ip: IpAddr) -> Option<Self> {
        let ip = serving.config.metrics_address.map_or(link_ip, |address| address.ip());
        let address = SocketAddr::new(ip, serving.config.metrics_port?);
        let health_checks = serving.service.block.health_checks.clone();
        let read = move || text(&serving.metrics()).unwrap_or_default();
        Some(Self(tokio::spawn(run(address, health_checks, read))))
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // A restart must not wait for the old connections' TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Serves the output of `read` at `address` until the future is dropped. `read` runs on a blocking thread, so it may be
/// slow.
async fn run(
    address: SocketAddr,
    health_checks: Arc<HealthChecks>,
    read: impl Fn() -> String + Send + Sync + 'static,
) {
    let listener = loop {
        match listen(address) {
            Ok(listener) => break listener,
            Err(error) => {
                let (ip, port) = (address.ip(), address.port());
                let text = format!("cannot listen on port {port} (lus_metrics_port) of {ip}: {error}");
                if health_checks.raise(Code::DaemonMetrics, HealthSubject::Daemon, text) {
                    warn!(%address, %error, "cannot open the metrics port; will retry");
                }
            }
        }
        sleep(OPEN_RETRY_INTERVAL).await;
    };
    health_checks.clear(Code::DaemonMetrics, &HealthSubject::Daemon);
    info!(%address, "metrics for Prometheus");
    serve(listener, Arc::new(Page { read: Arc::new(read), last: Arc::default() })).await;
}

/// The metrics page, with a cache of its last rendering.
struct Page {
    read: Arc<dyn Fn() -> String + Send + Sync>,
    last: Arc<Mutex<Option<(Instant, Bytes)>>>,
}

impl Page {
    async fn text(&self) -> Bytes {
        let mut last = self.last.clone().lock_owned().await;
        if let Some((at, text)) = &*last
            && at.elapsed() < CACHE_TTL
        {
            return text.clone();
        }
        let read = self.read.clone();
        // The thread keeps the lock, so a client that disconnects leaves only one rendering behind.
        let render = move || {
            let text = Bytes::from(read());
            *last = Some((Instant::now(), text.clone()));
            text
        };
        tokio::task::spawn_blocking(render).await.unwrap_or_default()
    }

    async fn answer(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let plain = |status, text: &'static str| (status, "text/plain", Bytes::from_static(text.as_bytes()));
        let (status, kind, body) = match (request.method(), request.uri().path()) {
            (&Method::GET | &Method::HEAD, "/metrics") => (StatusCode::OK, TEXT_FORMAT, self.text().await),
            (&Method::GET | &Method::HEAD, "/") => plain(StatusCode::OK, "the metrics are at /metrics\n"),
            (&Method::GET | &Method::HEAD, _) => {
                plain(StatusCode::NOT_FOUND, "the metrics are at /metrics\n")
            }
            _ => plain(StatusCode::METHOD_NOT_ALLOWED, "the metrics can only be read\n"),
        };
        let mut response = Response::new(Full::new(body));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        if status == StatusCode::METHOD_NOT_ALLOWED {
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        }
        response
    }
}

async fn serve(listener: TcpListener, page: Arc<Page>) {
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if clients.len() < CLIENTS_MAX => match accepted {
                Ok((stream, _)) => drop(clients.spawn(exchange(stream, page.clone()))),
                Err(error) => {
                    warn!(%error, "metrics: cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = clients.join_next() => {}
        }
    }
}

/// Serves one HTTP request and closes the connection.
async fn exchange(stream: TcpStream, page: Arc<Page>) {
    let service = service_fn(|request| {
        let page = page.clone();
        async move { Ok::<_, Infallible>(page.answer(request).await) }
    });
    let mut http = http1::Builder::new();
    http.keep_alive(false).max_buf_size(BUFFER_BYTES);
    match timeout(CONNECTION_TIMEOUT, http.serve_connection(TokioIo::new(stream), service)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => debug!(%error, "metrics: client disconnected"),
        Err(_) => debug!("metrics: client timed out"),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn ask(port: u16, request: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    const GET: &str = "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n";

    #[tokio::test(start_paused = true)]
    async fn metrics_request_waits_until_stalled_clients_that_fill_all_connection_slots_time_out() {
        let listener = listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let port = listener.local_addr().unwrap().port();
        let read = Arc::new(|| "up 1\n".to_owned());
        let server = tokio::spawn(serve(listener, Arc::new(Page { read, last: Arc::default() })));
        let mut hanging = Vec::new();
        for _ in 0..CLIENTS_MAX {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            stream.write_all(b"GET /metrics HTT").await.unwrap();
            hanging.push(stream);
        }
        let begun = Instant::now();
        let answer = ask(port, GET).await;
        assert!(answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("\r\n\r\nup 1\n"), "{answer}");
        assert!(begun.elapsed() >= CONNECTION_TIMEOUT, "{CLIENTS_MAX} clients held all slots");
        assert!(ask(port, &GET.replace("metrics", "x")).await.starts_with("HTTP/1.1 404 "));
        assert!(ask(port, &GET.replace("GET", "DELETE")).await.starts_with("HTTP/1.1 405 "));
        assert!(
            ask(port, &format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(BUFFER_BYTES))).await.contains(" 4")
        );
        server.abort();
    }

    #[tokio::test]
    async fn abandoned_requests_share_one_rendering() {
        let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
        let state = parking_lot::Mutex::new((released, 0));
        let read = move || {
            let mut state = state.lock();
            let _ = state.0.recv();
            state.1 += 1;
            state.1.to_string()
        };
        let page = Page { read: Arc::new(read), last: Arc::default() };
        for _ in 0..5 {
            assert!(timeout(Duration::ZERO, page.text()).await.is_err());
        }
        drop(release);
        assert_eq!(page.last.lock().await.as_ref().unwrap().1, "1");
    }

    #[tokio::test(start_paused = true)]
    async fn metrics_port_in_use_raises_a_health_check_until_it_is_free() {
        // Until the server has the port, this socket keeps the kernel from assigning it.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = reserved.local_addr().unwrap();
        let (port, taken) = (address.port(), listen(address).unwrap());
        let health_checks = Arc::<HealthChecks>::default();
        let server = tokio::spawn(run(address, health_checks.clone(), || "up 1\n".to_owned()));
        sleep(OPEN_RETRY_INTERVAL / 2).await;
        let report = health_checks.report();
        assert_eq!(report.troubles[0].code, Code::DaemonMetrics.name());
        assert!(report.troubles[0].text.contains(&port.to_string()), "{report:?}");
        drop(taken);
        sleep(OPEN_RETRY_INTERVAL).await;
        assert!(ask(port, GET).await.contains("up 1"));
        assert_eq!(health_checks.report().troubles, []);
        server.abort();
    }
}
