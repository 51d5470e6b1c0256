//! Limits the kernel memory that a peer can hold by not reading. Otherwise a send buffer grows to megabytes, out of the
//! TCP memory that the node's OSD connections need too.
//!
//! Each accepted socket has the limit until it carries the I/O of an admitted host. Unlike a fixed buffer size,
//! TCP_NOTSENT_LOWAT can be undone.

use std::io;
use std::os::fd::AsFd;

use socket2::SockRef;
use tracing::debug;

/// The socket accepts no more output while this many bytes are unsent.
const UNSENT_BYTES_MAX: u32 = 64 << 10;
/// Selects the value of `net.ipv4.tcp_notsent_lowat`.
const SYSTEM_DEFAULT: u32 = 0;

pub(crate) fn impose(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
}

/// Removes the limit. A failure only costs throughput.
pub fn lift(socket: &impl AsFd) {
    if let Err(error) = SockRef::from(socket).set_tcp_notsent_lowat(SYSTEM_DEFAULT) {
        debug!(%error, "cannot lift the limit on unsent data");
    }
}
