//! Runs the production control plane and forwarder on a simulated RADOS, network and clock, with faults drawn from a seed.
//!
//! ```text
//!   fault ──► world: machines with daemons ── ControlPlane, Forwarder (production) ──► rados, links (simulated)
//!                │        ▲                                                               │
//!                └─ host ─┘ writes increasing numbers       oracle ◄── effects, answers ──┘
//! ```
//!
//! Production code: registration, `ControlPlane` with everything that it starts and stops (reconciler, LU owners, fencing, leader,
//! watchdog), the map store, reservations, the gate, the `Forwarder` with its router, and the epochs of floating portals.
//!
//! | simulated | modules |
//! |---|---|
//! | processes, threads, and the wiring of an instance | [`process`], [`daemon`] |
//! | RADOS and librbd | [`rados`], [`objects`], [`image`], [`ceph`] |
//! | the network, heartbeats, and iSCSI sessions between daemons | [`links`], [`peer_session`] |
//! | a command's path from the host to the gate or the forwarder | [`target`], [`reserve`], [`forward`] |
//! | the addresses of floating portals, and the agent that holds them | [`portals`] |
//!
//! The last three rows model code that is tied to sockets and shard threads. They follow its order of steps and its timeouts, and
//! must be updated when those change. [`data_path`] is a separate world, in which [`iscsi`] and [`nvme`] hosts use that code.
//!
//! Invariant: a seed always gives the same run. There is one thread, one random number generator, and a clock that advances only
//! when every task is idle. Every `select!` is biased, no effect depends on the iteration order of a `HashMap`, and tasks that share
//! a `watch` channel are spawned through their [`process::Process`], which wakes them in a fixed order.
//!
//! `README.md` in this folder explains how to run the simulation and how to replay a seed.

mod ceph;
mod crashes;
mod daemon;
mod data_path;
mod detector;
mod fault;
mod forward;
mod group_fault;
mod hangs;
mod host;
mod image;
mod iscsi;
mod links;
mod locks;
mod many;
mod nvme;
mod objects;
mod oracle;
mod outages;
mod overload;
mod pauses;
mod peer_session;
mod portals;
mod process;
mod rados;
mod recovery;
mod reservations;
mod reserve;
mod rules;
mod run;
mod sim;
mod site;
mod takeover;
mod target;
mod tests;
mod world;
