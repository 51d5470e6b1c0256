//! Tests of the iSCSI target against a scripted initiator. They form one program, which is linked once.

mod chap;
mod commands;
mod common;
mod conformance;
mod control;
mod data_out;
mod garbage;
mod login;
mod sessions;
