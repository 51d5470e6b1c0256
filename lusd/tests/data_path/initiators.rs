//! Scripted replays of well-known initiators, byte for byte where captures exist. Each test cites its source. The real initiators are not
//! run here.

mod cluster;
mod esxi;
mod linux;
mod windows;
mod wire;
