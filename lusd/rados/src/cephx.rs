//! Ceph's authentication (`doc/dev/cephx_protocol.rst` in Ceph).
//!
//! A client proves to a monitor that it knows its key, and gets a global ID and [`Tickets`]. It then shows the OSD
//! ticket to each OSD. No type of this module prints a secret.

mod authorizer;
mod key;
pub mod keyring;
mod login;
#[cfg(test)]
mod tests;
mod ticket;

pub(crate) use authorizer::Authorizer;
pub use key::{Key, KeyError};
pub use keyring::Keyring;
pub use login::Identity;
pub(crate) use login::Login;
pub use ticket::Tickets;

/// An authentication method, as in Ceph's option `auth_client_required`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    /// No authentication. It allows only crc mode.
    None = 1,
    /// cephx.
    Cephx = 2,
}

/// Challenges, nonces and confounders, derived from the caller's random seed by HMAC in counter mode.
struct Nonces {
    seed: [u8; 32],
    counter: u64,
}

impl Nonces {
    fn new(seed: [u8; 32]) -> Self {
        Self { seed, counter: 0 }
    }

    fn next<const N: usize>(&mut self) -> [u8; N] {
        self.counter += 1;
        let block = key::hmac_sha256(&self.seed, &self.counter.to_le_bytes());
        std::array::from_fn(|index| block[index])
    }
}
