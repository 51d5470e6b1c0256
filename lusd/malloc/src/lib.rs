//! A program with `use lusd_malloc as _` has tcmalloc as its malloc, and so have its libraries.
//!
//! librbd and librados free on one thread what they took on another, many times for each operation. glibc's malloc is slow at that, and a
//! `#[global_allocator]` would not reach them. This is a crate so that the daemon alone is linked so: tests and benches of its library are not.
#![forbid(unsafe_code)]
