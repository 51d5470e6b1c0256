//! Tests of the store on in-memory objects. They form one program, which is linked once.

mod confirm;
mod dropped;
mod export;
mod lease;
mod logins;
mod records;
mod released;
mod remembered;
mod replace;
mod report;
mod secrets;
mod store;
mod watch;
