//! librados: clients, pools, objects and watches.

pub(crate) mod address;
pub(crate) mod aio;
pub(crate) mod blocklist;
pub(crate) mod cluster;
pub(crate) mod config_file;
mod descriptors;
pub(crate) mod dropped;
pub(crate) mod full_probe;
pub(crate) mod key_source;
pub(crate) mod monitor_list;
pub(crate) mod operation;
pub(crate) mod options;
pub(crate) mod pending;
pub(crate) mod pool;
pub(crate) mod pool_limit;
pub(crate) mod pool_space;
pub(crate) mod raw_operation;
pub(crate) mod request;
pub(crate) mod usage;
pub(crate) mod wall_clock;
pub(crate) mod watch;
pub(crate) mod watchers;
