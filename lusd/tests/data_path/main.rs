//! The daemon's data path in one process: shards, connections, sessions and units as the daemon puts them together, on `ram:` and
//! `null:`, with a scripted initiator on the other end of a real TCP connection. What it sends and reads is encoded here, byte for byte
//! from RFC 7143, and shares nothing with the target's codec. Time is virtual: see [`clock`].
#![forbid(unsafe_code)]

mod address_rules;
mod atomic;
mod authentication;
mod capacity;
mod clock;
mod connections;
mod copy;
mod counted;
mod data;
mod discovery;
mod duplicate_names;
mod ending;
mod erase;
mod forwarding;
mod garbage;
mod gate;
mod gateway;
mod habits;
mod hostile;
mod idle;
mod initiator;
mod management;
mod memory;
mod messages;
mod model;
mod order;
mod pause;
mod read_only;
mod relay;
mod reservations;
mod sessions;
mod stale;
mod throttle;
mod views;
mod visits;
