//! Queries the kernel's state of a TCP connection.

use std::io;
use std::os::fd::AsFd;

use nix::libc;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::GetStruct;

/// The prefix of `struct tcp_info` (linux/tcp.h) that is used here, as 32-bit words. Linux 4.6 and later provide all of
/// it.
type Words = [u32; 37];
/// Value of `tcpi_state`, the first byte, while neither end has closed the connection.
const ESTABLISHED: u8 = 1;
/// Word index of `tcpi_unacked`, the number of unacknowledged segments.
const UNACKNOWLEDGED: usize = 6;
/// Word index of `tcpi_notsent_bytes`.
const NOT_SENT: usize = 36;

/// The `TCP_INFO` socket option.
#[derive(Clone, Copy)]
struct TcpInfo;
nix::getsockopt_impl!(TcpInfo, libc::IPPROTO_TCP, libc::TCP_INFO, Words, GetStruct<Words>);

/// Whether the peer's TCP has acknowledged everything that was written.
///
/// # Errors
/// Fails if `TCP_INFO` cannot be read.
pub fn has_acknowledged_all(stream: &impl AsFd) -> io::Result<bool> {
    let info = getsockopt(stream, TcpInfo)?;
    Ok(info[UNACKNOWLEDGED] == 0 && info[NOT_SENT] == 0)
}

/// Whether the connection is open in both directions. A FIN or RST counts even if unread data precedes it.
///
/// # Errors
/// Fails if `TCP_INFO` cannot be read.
pub fn is_established(stream: &impl AsFd) -> io::Result<bool> {
    Ok(getsockopt(stream, TcpInfo)?[0].to_ne_bytes()[0] == ESTABLISHED)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_that_the_peer_closed_is_not_established() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (far, _) = listener.accept().unwrap();
        assert!(is_established(&near).unwrap());
        drop(far);
        assert_eq!(near.read(&mut [0]).unwrap(), 0);
        assert!(!is_established(&near).unwrap());
    }

    #[test]
    fn has_acknowledged_all_is_false_once_written_data_exceeds_the_peers_tcp_receive_window() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut far, _) = listener.accept().unwrap();
        near.write_all(b"ping").unwrap();
        far.read_exact(&mut [0; 4]).unwrap();
        assert!(has_acknowledged_all(&near).unwrap());
        near.set_nonblocking(true).unwrap();
        while near.write(&[0; 64 << 10]).is_ok() {}
        assert!(!has_acknowledged_all(&near).unwrap());
    }
}
