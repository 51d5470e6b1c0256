//! A TCP relay that simulates a network outage by delaying the initiator's data.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};

use crate::clock;

/// Whether the initiator's data is being delayed.
#[derive(Default)]
struct Cut {
    is_cut: Mutex<bool>,
    restored: Condvar,
}

/// A TCP relay between initiators and one portal.
pub(crate) struct Relay {
    pub address: SocketAddr,
    cut: Arc<Cut>,
}

impl Relay {
    /// Starts a relay in front of `portal`.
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

    /// Starts delaying data from initiators.
    pub(crate) fn cut(&self) {
        *self.cut.is_cut.lock().unwrap() = true;
    }

    /// Delivers the delayed data in order and resumes relaying.
    pub(crate) fn restore(&self) {
        *self.cut.is_cut.lock().unwrap() = false;
        self.cut.restored.notify_all();
    }
}

fn pump(mut from: TcpStream, mut to: TcpStream, cut: Option<&Cut>) {
    let mut chunk = vec![0; 64 << 10];
    while let Ok(n @ 1..) = from.read(&mut chunk) {
        if let Some(cut) = cut {
            drop(cut.restored.wait_while(cut.is_cut.lock().unwrap(), |is_cut| *is_cut).unwrap());
        }
        if to.write_all(&chunk[..n]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}
