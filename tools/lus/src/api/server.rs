//! The API's HTTPS server, with its size limits and timeouts.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use lusd_ceph::{Errno, WallClock};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::call::{self, RoutedRequest};
use super::guard::{AuthError, Guard};
use super::limit::{Dependency, RADOS_REQUESTS_MAX, RequestLimiter};
use super::request::{Fields, Method, parts};
use super::response::ApiResponse;
use super::{cinder, gwcli};
use crate::cli::error::{Failure, Kind, Result};
use crate::cli::output::print_stderr;
use crate::cli::text;
use crate::cluster::session::Session;

/// Maximum number of concurrent requests, one per connection. Further connections wait in the listen backlog.
const REQUESTS_MAX: u32 = 64;
const _: () = assert!(RADOS_REQUESTS_MAX < REQUESTS_MAX as usize);
/// Maximum number of concurrent connections from untrusted addresses. These connections only receive a 403.
const UNTRUSTED_MAX: usize = 4;
/// Maximum size of the certificate or key file. A typical chain is a few KiB.
const PEM_BYTES_MAX: u64 = 1 << 20;
/// Maximum size of the request line and headers. A path holds at most two IQNs of 223 bytes each.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a form body. The largest requests are those that list all LUs of a host group.
const FORM_BYTES_MAX: usize = 256 << 10;
/// How many body bytes of a rejected request are read and discarded. A client that is still sending would otherwise
/// miss the error response.
const DISCARD_BYTES_MAX: usize = 16 * FORM_BYTES_MAX;
/// Timeout that applies separately to the TLS handshake, to reading the request headers and to reading the body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a running request gets a 504. Shorter than the Dashboard's own 45 s timeout, so that the Dashboard
/// sees the reason.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a request may wait for the concurrency limiter. Counts towards `RESPONSE_TIMEOUT`.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum lifetime of a connection, including the time a slow client takes to read the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(90);
/// Delay before responding to a wrong password, to slow down guessing.
const AUTH_FAILURE_DELAY: Duration = Duration::from_secs(1);
/// Delay before retrying after `accept` fails, usually because of too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Builds the TLS acceptor from the certificate and key files.
///
/// # Errors
/// EINVAL for a file that cannot be read, is too long, or has no valid certificate or key.
pub(super) fn tls(cert: &Path, key: &Path) -> Result<TlsAcceptor> {
    let bad = |path: &Path| {
        let shown = path.display().to_string();
        move |error: &dyn std::fmt::Display| Failure::invalid(format!("{shown}: {error}"))
    };
    let read =
        |path| text::read_file(path, PEM_BYTES_MAX).map_err(|failure| Failure::invalid(failure.message));
    let (cert_pem, key_pem) = (read(cert)?, read(key)?);
    let certs: std::result::Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(&text::decoded(&cert_pem)).collect();
    let certs = certs.map_err(|error| bad(cert)(&error))?;
    if certs.is_empty() {
        return Err(bad(cert)(&"there is no certificate in PEM format"));
    }
    let private = PrivateKeyDer::from_pem_slice(&text::decoded(&key_pem))
        .map_err(|error| bad(key)(&format!("there is no unencrypted private key in PEM format ({error})")))?;
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange; the provider that has one is a large library in C"
    )]
    let provider = ring::default_provider();
    let config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(certs, private));
    let unusable = |error| bad(cert)(&format!("cannot be used with the key {}: {error}", key.display()));
    Ok(TlsAcceptor::from(Arc::new(config.map_err(unusable)?)))
}

/// State shared by all connections.
struct Shared {
    session: Arc<Session>,
    guard: Guard,
    reuse_luns: bool,
    tls: TlsAcceptor,
    limiter: RequestLimiter,
    /// Notified when the RADOS client has been blocklisted, which stops the server.
    fenced: Notify,
}

/// A permit that counts one request against the server's concurrency limit. Held until the handler finishes, even if
/// the connection closes earlier.
type RequestSlot = Arc<OwnedSemaphorePermit>;

/// Serves requests until `stop` completes, then waits for in-flight requests.
///
/// # Errors
/// ESHUTDOWN if Ceph has blocklisted the server's RADOS client, or the clock was set back, which keeps that client from renewing
/// its tickets. The server must then be restarted.
pub(super) async fn serve(
    session: Arc<Session>,
    guard: Guard,
    reuse_luns: bool,
    listener: TcpListener,
    tls: TlsAcceptor,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let shared = Arc::new(Shared {
        session,
        guard,
        reuse_luns,
        tls,
        limiter: RequestLimiter::new(),
        fenced: Notify::new(),
    });
    let slots = Arc::new(Semaphore::new(REQUESTS_MAX as usize));
    let untrusted = Arc::new(Semaphore::new(UNTRUSTED_MAX));
    let mut clock = WallClock::default();
    let (mut stop, mut set_back) = (std::pin::pin!(stop), std::pin::pin!(clock.until_set_back()));
    let ended = loop {
        let next = async {
            let slot = slots.clone().acquire_owned().await.expect("the semaphore is never closed");
            (slot, listener.accept().await)
        };
        let (slot, accepted) = tokio::select! {
            () = &mut stop => break Ok(()),
            () = shared.fenced.notified() => {
                break Err(Failure::new(Errno::ESHUTDOWN, "the cluster has put this client on the blocklist"));
            }
            _ = &mut set_back => {
                break Err(Failure::new(Errno::ESHUTDOWN, "the clock was set back, so the server needs a new connection to Ceph"));
            }
            next = next => next,
        };
        let Ok((stream, peer)) = accepted else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let slot = match shared.guard.trusts(peer.ip()) {
            true => slot,
            false => match untrusted.clone().try_acquire_owned() {
                Ok(slot) => slot,
                Err(_) => continue,
            },
        };
        tokio::spawn(connection(shared.clone(), stream, peer, Arc::new(slot)));
    };
    drop(listener);
    let _ = timeout(RESPONSE_TIMEOUT, slots.acquire_many(REQUESTS_MAX)).await;
    ended
}

async fn connection(shared: Arc<Shared>, stream: TcpStream, peer: SocketAddr, slot: RequestSlot) {
    let Ok(Ok(stream)) = timeout(READ_TIMEOUT, shared.tls.accept(stream)).await else { return };
    let service = service_fn(|request| {
        let (shared, slot) = (shared.clone(), slot.clone());
        async move { Ok::<_, Infallible>(to_http(&handle_request(shared, peer.ip(), slot, request).await)) }
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        // One request per connection, so that the connection limits also bound the requests.
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    let _ = timeout(CONNECTION_TIMEOUT, served).await;
}

fn to_http(answer: &ApiResponse) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(answer.json.to_string())));
    *response.status_mut() = answer.status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    if answer.status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"lus\""));
    }
    response
}

async fn handle_request(
    shared: Arc<Shared>,
    peer: IpAddr,
    slot: RequestSlot,
    request: Request<Incoming>,
) -> ApiResponse {
    let peer = peer.to_canonical();
    let is_gwcli = gwcli::is_sender(request.headers());
    let is_cinder = cinder::is_sender(request.headers());
    let (routed, mut fields) = match accept_request(&shared.guard, peer, request).await {
        Ok(taken) => taken,
        Err(answer) => return answer,
    };
    fields.is_from_cinder = is_cinder;
    if is_cinder && shared.reuse_luns {
        fields.set_default(cinder::REUSE_LUNS, "true");
    }
    // Run in a separate task, so that a broken connection cannot cancel a change halfway.
    let work = tokio::spawn(async move {
        let mut answer = execute(&shared, &routed, &fields, peer).await;
        if is_gwcli && routed.method == Method::Get && answer.status == StatusCode::OK {
            gwcli::adapt(routed.call, &mut answer.json);
        }
        drop(slot);
        answer
    });
    match timeout(RESPONSE_TIMEOUT, work).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) => {
            ApiResponse::error(StatusCode::INTERNAL_SERVER_ERROR, "the request failed; see the server log")
        }
        Err(_) => ApiResponse::error(
            StatusCode::GATEWAY_TIMEOUT,
            "the request timed out but is still running; check its result later",
        ),
    }
}

/// Authorizes and routes a request and reads its form. The body of a rejected request is drained.
async fn accept_request(
    guard: &Guard,
    peer: IpAddr,
    request: Request<Incoming>,
) -> std::result::Result<(RoutedRequest, Fields), ApiResponse> {
    let (head, mut body) = request.into_parts();
    let taken = match authorize(guard, peer, &head).await {
        Ok(()) => read(&head, &mut body).await,
        Err(answer) => Err(answer),
    };
    // Drain the body of a rejected request, unless reading that body has already timed out.
    if taken.as_ref().is_err_and(|answer| answer.status != StatusCode::REQUEST_TIMEOUT) {
        let _ = timeout(READ_TIMEOUT, discard_body(&mut body)).await;
    }
    taken
}

/// Checks the client's address and credentials.
async fn authorize(guard: &Guard, peer: IpAddr, head: &Parts) -> std::result::Result<(), ApiResponse> {
    if !guard.trusts(peer) {
        print_stderr(format_args!("refused {peer}: not a --trusted address"));
        return Err(ApiResponse::error(
            StatusCode::FORBIDDEN,
            format!("requests from {peer} are not allowed"),
        ));
    }
    let shown = head.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    match guard.authenticate(shown) {
        Ok(()) => Ok(()),
        Err(AuthError::Missing) => {
            Err(ApiResponse::error(StatusCode::UNAUTHORIZED, "authentication required"))
        }
        Err(AuthError::Wrong) => {
            print_stderr(format_args!("refused {peer}: wrong user or password"));
            sleep(AUTH_FAILURE_DELAY).await;
            Err(ApiResponse::error(StatusCode::UNAUTHORIZED, "wrong user or password"))
        }
    }
}

/// Routes an authorized request and reads its query and form fields.
async fn read(
    head: &Parts,
    body: &mut Incoming,
) -> std::result::Result<(RoutedRequest, Fields), ApiResponse> {
    let parts = parts(head.uri.path())
        .map_err(|failure| ApiResponse::error(StatusCode::BAD_REQUEST, failure.message))?;
    let routed = call::find(&head.method, &parts)?;
    let query = head.uri.query().unwrap_or_default();
    let is_json =
        head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    if is_json {
        let why = "fields must be sent as a form (application/x-www-form-urlencoded), not as JSON";
        return Err(ApiResponse::error(StatusCode::UNSUPPORTED_MEDIA_TYPE, why));
    }
    match timeout(READ_TIMEOUT, Limited::new(body, FORM_BYTES_MAX).collect()).await {
        Ok(Ok(form)) => Ok((routed, Fields::new(query, &form.to_bytes()))),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => {
            let why = format!("the form exceeds the limit of {FORM_BYTES_MAX} bytes");
            Err(ApiResponse::error(StatusCode::PAYLOAD_TOO_LARGE, why))
        }
        Ok(Err(_)) | Err(_) => {
            Err(ApiResponse::error(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body"))
        }
    }
}

async fn discard_body(body: &mut Incoming) {
    let mut dropped = 0;
    while dropped < DISCARD_BYTES_MAX
        && let Some(Ok(frame)) = body.frame().await
    {
        dropped += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// Executes a request once the concurrency limiter admits it, and logs it unless it is a GET. Forms are never logged,
/// because they contain secrets.
async fn execute(shared: &Shared, routed: &RoutedRequest, fields: &Fields, peer: IpAddr) -> ApiResponse {
    let answer = match shared.limiter.acquire(routed.dependency(), QUEUE_TIMEOUT).await {
        Ok(_turn) => {
            if routed.dependency() != Dependency::Nothing {
                shared.session.follow_restore().await;
            }
            let session = Arc::new(shared.session.for_request(super::side_effects::guard(fields)));
            let done = routed.execute(&session, fields).await;
            if done.as_ref().is_err_and(|failure| failure.errno == lusd_ceph::Errno::ESHUTDOWN) {
                shared.fenced.notify_one();
            }
            let has_ended = done.as_ref().err().is_none_or(|failure| failure.kind == Kind::Absent);
            // A client that repeats a revocation finds nothing to change.
            let revokes = routed.method == Method::Delete
                || matches!(fields.non_empty("action"), Some("remove" | "enable_acl"));
            if has_ended && revokes {
                session.confirm_earlier_changes().await;
            }
            let mut answer = done.unwrap_or_else(|failure| ApiResponse::failed(routed.method, &failure));
            let warning = session.unconfirmed_warning();
            if has_ended
                && warning.is_some()
                && !session.map().await.is_ok_and(|map| !map.meta().is_enabled())
            {
                answer.status = StatusCode::SERVICE_UNAVAILABLE;
            }
            answer.with_warning(warning)
        }
        Err(refused) => refused,
    };
    if routed.method != Method::Get {
        print_stderr(log_line(peer, routed, &answer));
    }
    answer
}

/// Formats the log line for a change request. Names and messages can contain client input such as newlines, so they are
/// escaped with `Debug`.
fn log_line(peer: IpAddr, routed: &RoutedRequest, answer: &ApiResponse) -> String {
    let (method, status) = (routed.method.as_str(), answer.status.as_u16());
    format!("{peer}: {method} {:?} {:?}: {status} {:?}", routed.call, routed.names, answer.message())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Sends `PUT /api/{call}` with `headers`, as if from the address `peer`, and returns the HTTP status. The body is
    /// so large that the client blocks until the server reads it.
    async fn status(peer: &str, call: &str, headers: &str) -> String {
        let (mut host, own) = UnixStream::pair().unwrap();
        let length = DISCARD_BYTES_MAX - 1;
        let head =
            format!("PUT /api/{call} HTTP/1.1\r\n{headers}Host: x\r\nContent-Length: {length}\r\n\r\n");
        let asking = std::thread::spawn(move || {
            host.write_all(head.as_bytes())?;
            host.write_all(&vec![b'x'; length])?;
            let mut answer = String::new();
            host.read_to_string(&mut answer).map(|_| answer)
        });
        own.set_nonblocking(true).unwrap();
        let own = TokioIo::new(tokio::net::UnixStream::from_std(own).unwrap());
        let (guard, peer) = (&super::super::guard::tests::guard(), peer.parse().unwrap());
        let service = service_fn(move |request| async move {
            let refused = accept_request(guard, peer, request).await.unwrap_err();
            Ok::<_, Infallible>(to_http(&refused))
        });
        let _ = http1::Builder::new().keep_alive(false).serve_connection(own, service).await;
        let answer = asking.join().unwrap().expect("the server reads the whole body");
        answer.split(' ').nth(1).unwrap_or_default().to_owned()
    }

    #[tokio::test]
    async fn client_receives_the_http_error_status_even_if_its_refused_request_has_a_large_body() {
        const USER: &str = "Authorization: Basic ZGFzaGJvYXJkOmNvcnJlY3QtaG9yc2U=\r\n";
        let json = format!("{USER}Content-Type: application/json\r\n");
        for (peer, call, headers, wanted) in [
            ("198.51.100.1", "disks", USER, "403"),
            ("127.0.0.1", "disks", "", "401"),
            ("127.0.0.1", "nothing", USER, "404"),
            ("127.0.0.1", "disks", USER, "405"),
            ("127.0.0.1", "discoveryauth", &json, "415"),
            ("127.0.0.1", "discoveryauth", USER, "413"),
        ] {
            assert_eq!(status(peer, call, headers).await, wanted, "{call} {headers}");
        }
    }

    #[test]
    fn log_line_escapes_newlines() {
        let parts = parts("/api/client/iqn.t/x%0A192.0.2.7:%20DELETE").unwrap();
        let routed = call::find(&hyper::Method::PUT, &parts).unwrap();
        let answer = ApiResponse::error(StatusCode::BAD_REQUEST, "no such\nhost");
        assert_eq!(
            log_line("192.0.2.1".parse().unwrap(), &routed, &answer),
            r#"192.0.2.1: PUT Client ["iqn.t", "x\n192.0.2.7: DELETE"]: 400 "no such\nhost""#
        );
    }
}
