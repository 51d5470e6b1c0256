//! Tests of the `lus` program against a real cluster: `eval "$(tools/vstart env)"` first.

mod access;
mod backup;
mod clones;
mod commands;
mod connected;
mod copy_up;
mod explanations;
mod fail_if_exists;
mod if_exists;
mod input;
mod listings;
mod names;
mod nvme;
mod object_size;
mod protections;
mod remembered;
mod scripts;
mod settings;
mod spec;
mod support;
mod takeover;
mod tls;
mod trash;
mod volumes;
mod widening;
mod withdrawn;
