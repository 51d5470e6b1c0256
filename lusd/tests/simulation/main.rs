//! The control plane in a simulation: map, leader, LU states, with a RADOS and a clock of their own, whatever a seed lets go wrong.
//!
//! ```text
//!   fault ──► world: machines with daemons ── Owner, Fencer, MapStore, MapWatch, Driver, Gate, Pulses (real) ──► rados (simulated)
//!                │        ▲                                                                                              │
//!                └─ host ─┘ writes with ever newer numbers                      oracle ◄── what takes effect, is answered ┘
//! ```
//!
//! Real are the map and its changes, the compare-and-set of map, lease and records, the follower, judge, candidate and driver of the
//! leader, the owners of LUs with all that they do, their clients and fences, reservations, the gate, the watchdog's findings. [`ceph`] is what owners see of
//! Ceph; [`links`] is the network between them. The start and the end of a daemon, the watchdog's questions, the path of a command and that to another
//! daemon are bound to sockets and threads in the product: [`daemon`], [`watchdog`], [`target`], [`reserve`] and [`forward`] do the same here, in the same order and with the same waits. Who changes the one has to
//! change the other.
//!
//! Invariant: a seed gives the same run each time. One thread, a clock that runs when nothing else does, one source of random numbers;
//! nobody but one task waits at a `watch` channel (tokio wakes several in a random order), and every `select!` is biased.
//!
//! `doc/internals/development.md` says how to run it, and how to run a seed again.

mod ceph;
mod daemon;
mod fault;
mod forward;
mod host;
mod image;
mod judge;
mod links;
mod locks;
mod objects;
mod oracle;
mod process;
mod rados;
mod reservations;
mod reserve;
mod rules;
mod run;
mod sim;
mod target;
mod tests;
mod watchdog;
mod world;
