//! In-process tests of the daemon's data path. Shards, connections, sessions and units are wired as in the daemon, on the `ram:` and
//! `null:` back ends. A scripted initiator connects over real TCP. It encodes its PDUs directly from RFC 7143 and shares no code with the
//! target. Time is virtual: see [`clock`].
#![forbid(unsafe_code)]

mod address_rules;
mod atomic;
mod authentication;
mod capacity;
mod clock;
mod connections;
mod copy;
mod credit;
mod data;
mod disconnects;
mod discovery;
mod duplicate_names;
mod erase;
mod forwarding;
mod full_pool;
mod garbage;
mod gate;
mod gateway;
mod host_history;
mod hostile;
mod idle;
mod independence;
mod initiator;
mod initiators;
mod late_changes;
mod login_tracking;
mod management;
mod memory;
mod merging;
mod messages;
mod model;
mod nvme;
mod order;
mod read_only;
mod relay;
mod reservations;
mod response_fence;
mod sessions;
mod silence;
mod stale;
mod stats;
mod throttle;
mod unmap;
mod views;
mod waiting;
mod zeroes;
