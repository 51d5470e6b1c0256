//! A TLS client behind a plain socket, so that the scripted host can use TLS.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use lus_map::tls::Psk;
use openssl::ssl::{Ssl, SslContext, SslContextBuilder, SslMethod, SslStream};
use rustix::event::{PollFd, PollFlags};

use crate::clock;
use crate::gateway::TEST_TIMEOUT;

pub(super) fn handshake(stream: TcpStream, psk: &Psk) -> Option<SslStream<TcpStream>> {
    handshake_with(stream, psk, |_| {})
}

pub(super) fn handshake_with(
    stream: TcpStream,
    psk: &Psk,
    configure: impl FnOnce(&mut SslContextBuilder),
) -> Option<SslStream<TcpStream>> {
    let (mut context, psk) = (SslContext::builder(SslMethod::tls_client()).unwrap(), psk.clone());
    context.set_psk_client_callback(move |_, _, identity, secret| {
        identity.fill(0);
        identity[..psk.identity.len()].copy_from_slice(psk.identity.as_bytes());
        secret[..psk.secret.len()].copy_from_slice(&psk.secret);
        Ok(psk.secret.len())
    });
    configure(&mut context);
    Ssl::new(&context.build()).unwrap().connect(stream).ok()
}

/// Returns a socket whose data passes through `tls`.
pub(super) fn open(tls: SslStream<TcpStream>) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let far = listener.accept().unwrap().0;
    for stream in [&near, &far] {
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    }
    clock::spawn(move || drop(relay(far, tls)));
    near
}

fn relay(mut plain: TcpStream, mut tls: SslStream<TcpStream>) -> std::io::Result<()> {
    let mut chunk = vec![0; 64 << 10];
    loop {
        let mut sockets = [&plain, tls.get_ref()].map(|socket| PollFd::new(socket, PollFlags::IN));
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut sockets, None))?;
        if sockets[0].revents().is_empty() {
            let n @ 1.. = tls.read(&mut chunk)? else { return Ok(()) };
            plain.write_all(&chunk[..n])?;
        } else if let n @ 1.. = plain.read(&mut chunk)? {
            tls.write_all(&chunk[..n])?;
        } else {
            tls.get_ref().shutdown(Shutdown::Write)?;
            return std::io::copy(&mut tls, &mut plain).map(drop);
        }
    }
}
