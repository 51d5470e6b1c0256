//! Who may ask: by address, then by user and password.

use std::net::IpAddr;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use constant_time_eq::constant_time_eq;

use lus_map::Network;

use crate::error::{Failure, Result};
use crate::text;

/// Longest `user:password`, bytes.
const CREDENTIALS_BYTES_MAX: usize = 255;
/// Shortest password, characters. It opens every CHAP secret, which have as many (RFC 7143 9.2.1).
const PASSWORD_LEN_MIN: usize = 12;
/// Two lines, of which a file that an editor made in UTF-16 has some more bytes.
const FILE_BYTES_MAX: u64 = 4 * CREDENTIALS_BYTES_MAX as u64;
/// Where they are looked for without a file.
const USER_VARIABLE: &str = "LUS_API_USER";
const PASSWORD_VARIABLE: &str = "LUS_API_PASSWORD";

/// `user:password`, as a request carries it, in a space of its own length: comparing takes the same time for all.
#[derive(Clone)]
pub(super) struct Credentials([u8; CREDENTIALS_BYTES_MAX + 1]);

impl Credentials {
    fn of(text: &[u8]) -> Option<Self> {
        let mut space = [0; CREDENTIALS_BYTES_MAX + 1];
        let length = u8::try_from(text.len()).ok()?;
        space[0] = length;
        space[1..=text.len()].copy_from_slice(text);
        Some(Self(space))
    }

    /// Credentials that may be used.
    ///
    /// # Errors
    /// What is missing or too short.
    fn new(user: &str, password: &str) -> Result<Self> {
        if user.is_empty() || user.contains(':') {
            return Err(Failure::invalid("the API's user needs a name, without ':'"));
        }
        if password.chars().count() < PASSWORD_LEN_MIN {
            return Err(Failure::invalid(format!(
                "the API's password needs {PASSWORD_LEN_MIN} characters or more: it opens all CHAP secrets"
            )));
        }
        let too_long = || Failure::invalid("the API's user and password are too long");
        Self::of(format!("{user}:{password}").as_bytes()).ok_or_else(too_long)
    }
}

/// User and password: of `file`, else of the environment.
///
/// # Errors
/// EINVAL without them: there are no others by default.
pub(super) fn credentials(file: Option<&Path>) -> Result<Credentials> {
    let Some(path) = file else {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        return match (variable(USER_VARIABLE), variable(PASSWORD_VARIABLE)) {
            (Some(user), Some(password)) => Credentials::new(&user, &password),
            _ => Err(Failure::invalid(format!(
                "the API needs a user and a password: --credentials FILE, or {USER_VARIABLE} and {PASSWORD_VARIABLE}"
            ))),
        };
    };
    let shown = path.display();
    let raw = text::read_file(path, FILE_BYTES_MAX)?;
    let lines = text::lines(&raw);
    let line = |at: usize| lines.get(at).and_then(|line| std::str::from_utf8(line).ok());
    match (line(0), line(1), lines.len()) {
        (Some(user), Some(password), 2) => Credentials::new(user, password),
        _ => Err(Failure::invalid(format!("{shown}: two lines are wanted, the user and the password"))),
    }
}

/// Why somebody is not let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denied {
    /// Nobody said who it is.
    Missing,
    /// The user or the password is another one.
    Wrong,
}

/// See the module's text.
pub(super) struct Guard {
    credentials: Credentials,
    trusted: Vec<Network>,
}

impl Guard {
    /// Lets those in that have `credentials`, from this machine and `trusted` addresses.
    pub(super) fn new(credentials: Credentials, trusted: Vec<Network>) -> Self {
        Self { credentials, trusted }
    }

    /// Whether requests are taken from `address`.
    pub(super) fn trusts(&self, address: IpAddr) -> bool {
        address.to_canonical().is_loopback() || self.trusted.iter().any(|network| network.holds(address))
    }

    /// Looks at the header Authorization (RFC 7617).
    ///
    /// # Errors
    /// Why it does not suffice.
    pub(super) fn admit(&self, authorization: Option<&[u8]>) -> std::result::Result<(), Denied> {
        let given = authorization.ok_or(Denied::Missing)?;
        let (scheme, encoded) = given.split_at_checked("Basic ".len()).ok_or(Denied::Missing)?;
        if !scheme.eq_ignore_ascii_case(b"Basic ") {
            return Err(Denied::Missing);
        }
        let shown = STANDARD.decode(encoded.trim_ascii()).ok().and_then(|text| Credentials::of(&text));
        match shown {
            Some(shown) if constant_time_eq(&shown.0, &self.credentials.0) => Ok(()),
            _ => Err(Denied::Wrong),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const PASSWORD: &str = "correct-horse";

    fn header(text: &str) -> Vec<u8> {
        format!("Basic {}", STANDARD.encode(text)).into_bytes()
    }

    pub(crate) fn guard() -> Guard {
        Guard::new(Credentials::new("dashboard", PASSWORD).unwrap(), vec!["192.0.2.0/24".parse().unwrap()])
    }

    #[test]
    fn the_right_user_and_password() {
        let guard = guard();
        let ask = |text: &str| guard.admit(Some(&header(text)));
        assert_eq!(ask("dashboard:correct-horse"), Ok(()));
        assert_eq!(guard.admit(Some(b"basic ZGFzaGJvYXJkOmNvcnJlY3QtaG9yc2U=")), Ok(()));
        for wrong in [
            "",
            ":",
            "dashboard",
            "dashboard:",
            "dashboard:correct-hors",
            "dashboard:correct-horse\0",
            "Dashboard:correct-horse",
        ] {
            assert_eq!(ask(wrong), Err(Denied::Wrong), "{wrong}");
        }
        assert_eq!(ask(&"x".repeat(300)), Err(Denied::Wrong));
        assert_eq!(guard.admit(None), Err(Denied::Missing));
        assert_eq!(guard.admit(Some(b"Bearer abc")), Err(Denied::Missing));
        assert_eq!(guard.admit(Some(b"Basic ***")), Err(Denied::Wrong));
        assert_eq!(guard.admit(Some(b"Bas")), Err(Denied::Missing));
    }

    #[test]
    fn addresses() {
        let guard = guard();
        let trusts = |address: &str| guard.trusts(address.parse().unwrap());
        assert!(trusts("127.0.0.1") && trusts("::1") && trusts("::ffff:127.0.0.1") && trusts("192.0.2.9"));
        assert!(!trusts("198.51.100.1") && !trusts("2001:db8::1"));
    }

    #[test]
    fn there_is_no_default() {
        for (user, password) in [
            ("", PASSWORD),
            ("a:b", PASSWORD),
            ("admin", ""),
            ("admin", "admin"),
            ("admin", &"x".repeat(300)),
        ] {
            assert!(Credentials::new(user, password).is_err(), "{user} {password}");
        }
    }

    #[test]
    fn from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("credentials");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            credentials(Some(&path))
        };
        assert!(read("dashboard\ncorrect-horse\n").is_ok_and(|read| read.0 == guard().credentials.0));
        for text in ["", "dashboard", "dashboard\nshort\n", "dashboard\ncorrect-horse\nmore\n"] {
            assert!(read(text).is_err(), "{text:?}");
        }
        assert!(credentials(Some(&folder.path().join("none"))).is_err());
    }
}
