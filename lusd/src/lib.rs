//! The Logical Unit Server: serves RBD images of a Ceph cluster over iSCSI and NVMe/TCP.
//!
//! This crate reads the configuration, connects the layers, and provides the admin socket, the metrics and the log. The layers are
//! separate crates; ARCHITECTURE.md shows them.
#![forbid(unsafe_code)]

pub mod admin;
pub mod app;
pub mod config;
pub mod crash;
pub mod data_path;
pub mod links;
pub mod log;
pub mod metrics;
pub mod process;
pub mod service_map;
pub mod serving;
