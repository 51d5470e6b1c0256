//! A socket, in plain text or with TLS 1.3 and a pre-shared key. Many TLS records share one system call.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::ops::Range;

use anyhow::Context;
use lus_map::tls::Psk;
use openssl::ssl::{ErrorCode, Ssl, SslContext, SslMethod, SslStream, SslVerifyMode, SslVersion};

/// Maximum plain text in a TLS record, in bytes.
const RECORD_BYTES: usize = 16 << 10;
/// Maximum bytes of one socket read. One write stops gathering at this size.
const BATCH_BYTES: usize = 256 << 10;

pub(crate) struct Stream {
    pub socket: TcpStream,
    tls: Option<Tls>,
}

struct Tls {
    session: SslStream<Records>,
    /// The plain text of the write in progress.
    gathered: Vec<u8>,
}

/// The cipher text between OpenSSL and the socket.
struct Records {
    input: Vec<u8>,
    unread: Range<usize>,
    output: Vec<u8>,
    sent: usize,
}

impl Stream {
    /// Wraps a blocking socket. With a key, performs the handshake.
    pub(crate) fn new(socket: TcpStream, psk: Option<Psk>) -> anyhow::Result<Self> {
        let tls = psk.map(|psk| handshake(&socket, psk)).transpose().context("TLS handshake")?;
        Ok(Self { socket, tls })
    }
}

fn handshake(socket: &TcpStream, psk: Psk) -> anyhow::Result<Tls> {
    let mut context = SslContext::builder(SslMethod::tls_client())?;
    context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    context.set_ciphersuites("TLS_AES_128_GCM_SHA256")?;
    // No certificate is trusted, so the target must know the key.
    context.set_verify(SslVerifyMode::PEER);
    context.set_psk_client_callback(move |_, _, mut identity, mut secret| {
        let written = write!(identity, "{}\0", psk.identity).and_then(|()| secret.write(&psk.secret));
        Ok(written.unwrap_or(0))
    });
    let records = Records { input: vec![0; BATCH_BYTES], unread: 0..0, output: Vec::new(), sent: 0 };
    let mut session = SslStream::new(Ssl::new(&context.build())?, records)?;
    loop {
        let step = session.connect();
        session.get_mut().send(socket)?;
        match step {
            Ok(()) => return Ok(Tls { session, gathered: Vec::new() }),
            Err(err) if err.code() == ErrorCode::WANT_READ => {
                session.get_mut().receive(socket, BATCH_BYTES)?
            }
            Err(err) => return Err(err.into()),
        }
    }
}

impl Read for Stream {
    /// If `buf` has room for two records, no input stays buffered, so the caller may wait for the socket afterwards.
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let Some(Tls { session, .. }) = &mut self.tls else { return self.socket.read(buf) };
        let mut filled = 0;
        while filled < buf.len() {
            match session.read(&mut buf[filled..]) {
                Ok(0) => break,
                Ok(len) => filled += len,
                Err(err) if err.kind() != ErrorKind::WouldBlock => return Err(err),
                Err(_) if filled > 0 => break,
                Err(_) => {
                    // OpenSSL may already hold most of a record.
                    let limit = buf.len().saturating_sub(RECORD_BYTES).clamp(RECORD_BYTES, BATCH_BYTES);
                    session.get_mut().receive(&self.socket, limit)?;
                }
            }
        }
        Ok(filled)
    }
}

impl Write for Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(buf)])
    }

    /// After `WouldBlock`, the next call must begin with the same bytes: they are already encrypted.
    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(Tls { session, gathered }) = &mut self.tls else {
            return self.socket.write_vectored(slices);
        };
        if gathered.is_empty() {
            for slice in slices {
                if gathered.len() >= BATCH_BYTES {
                    break;
                }
                gathered.extend_from_slice(slice);
            }
            session.write_all(gathered)?;
        }
        session.get_mut().send(&self.socket)?;
        let len = gathered.len();
        gathered.clear();
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Records {
    /// Refills the empty input with up to `limit` bytes.
    fn receive(&mut self, mut socket: &TcpStream, limit: usize) -> io::Result<()> {
        self.unread = 0..socket.read(&mut self.input[..limit])?;
        if self.unread.is_empty() {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the target closed the connection"));
        }
        Ok(())
    }

    fn send(&mut self, mut socket: &TcpStream) -> io::Result<()> {
        while self.sent < self.output.len() {
            self.sent += socket.write(&self.output[self.sent..])?;
        }
        self.output.clear();
        self.sent = 0;
        Ok(())
    }
}

impl Read for Records {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() {
            return Err(ErrorKind::WouldBlock.into());
        }
        let len = (&self.input[self.unread.clone()]).read(buf)?;
        self.unread.start += len;
        Ok(len)
    }
}

impl Write for Records {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.output.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
