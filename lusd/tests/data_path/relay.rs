//! A network between an initiator and the target that can fall silent: what the initiator sends is kept, and comes later.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};

use crate::clock;

/// Whether what the initiator sends is kept.
#[derive(Default)]
struct Cut {
    is_cut: Mutex<bool>,
    mended: Condvar,
}

/// See the module's text.
pub(crate) struct Relay {
    pub address: SocketAddr,
    cut: Arc<Cut>,
}

impl Relay {
    /// Before the portal at this address.
    pub(crate) fn before(portal: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, cut) = (listener.local_addr().unwrap(), Arc::<Cut>::default());
        let of_all = cut.clone();
        clock::spawn(move || {
            for near in listener.incoming() {
                let (near, far) = (near.unwrap(), TcpStream::connect(portal).unwrap());
                let (back, there) = (far.try_clone().unwrap(), near.try_clone().unwrap());
                let cut = of_all.clone();
                clock::spawn(move || pump(near, far, Some(&cut)));
                clock::spawn(move || pump(back, there, None));
            }
        });
        Self { address, cut }
    }

    /// Keeps what comes from initiators from now on.
    pub(crate) fn cut(&self) {
        *self.cut.is_cut.lock().unwrap() = true;
    }

    /// Lets it go, in order.
    pub(crate) fn mend(&self) {
        *self.cut.is_cut.lock().unwrap() = false;
        self.cut.mended.notify_all();
    }
}

fn pump(mut from: TcpStream, mut to: TcpStream, cut: Option<&Cut>) {
    let mut chunk = vec![0; 64 << 10];
    while let Ok(n @ 1..) = from.read(&mut chunk) {
        if let Some(cut) = cut {
            drop(cut.mended.wait_while(cut.is_cut.lock().unwrap(), |is_cut| *is_cut).unwrap());
        }
        if to.write_all(&chunk[..n]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
