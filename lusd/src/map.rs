//! The LUS map as this daemon lives by it: it registers, follows, and shows initiators what the map says.

pub mod fences;
pub mod key;
pub mod leader;
pub mod logins;
pub mod peers;
pub mod reconcile;
pub mod register;
pub mod requests;
pub mod restored;
pub mod rights;
pub mod road;
pub mod secrets;
pub mod turn;
pub mod view;
