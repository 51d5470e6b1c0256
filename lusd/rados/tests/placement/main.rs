//! Tests of the OSD map and CRUSH that need no Ceph. `qa/checks/placement` compares random maps with Ceph's tools, and
//! writes the folders `ceph16`, `ceph18` and `ceph20*` from real monitors of 16.2.15, 18.2.7 and 20.2.4.

mod crush_limits;
mod damaged;
mod describe;
mod exercise;
mod stored;
