//! The daemon's part in the LUS map: registration, leadership, and applying each new epoch.

mod admission;
mod enforce;
pub mod errors;
pub mod fences;
pub(crate) mod housekeeping;
pub mod leader;
pub mod location;
pub mod logins;
pub(crate) mod pool_placement;
pub(crate) mod readiness;
pub mod reconcile;
pub mod reconnect;
pub mod register;
pub mod requests;
pub(crate) mod resizes;
pub mod restored;
pub mod rolling_restart;
pub mod router;
pub(crate) mod scans;
pub mod schedules;
pub mod secrets;
pub mod sessions;
pub mod view;
