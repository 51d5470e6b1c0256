//! API access control: a client address allowlist, then HTTP Basic authentication.

use std::net::IpAddr;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use constant_time_eq::constant_time_eq;

use lus_map::Network;

use crate::cli::error::{Failure, Result};
use crate::cli::text;

/// Maximum length of `user:password` in bytes.
const CREDENTIALS_BYTES_MAX: usize = 255;
/// Minimum length of the API password in characters. The password gives access to all CHAP secrets, so it must be as
/// long as a CHAP secret (RFC 7143 9.2.1).
const PASSWORD_LEN_MIN: usize = 12;
/// Maximum size of the credentials file. Leaves room for UTF-16 encoding and line endings.
const FILE_BYTES_MAX: u64 = 4 * CREDENTIALS_BYTES_MAX as u64;
/// Environment variables that supply the credentials if no file is given.
const USER_VARIABLE: &str = "LUS_API_USER";
const PASSWORD_VARIABLE: &str = "LUS_API_PASSWORD";

/// A length-prefixed `user:password` in a fixed-size buffer, so that comparison takes constant time.
#[derive(Clone)]
pub(super) struct Credentials([u8; CREDENTIALS_BYTES_MAX + 1]);

impl Credentials {
    fn from_bytes(text: &[u8]) -> Option<Self> {
        let mut buffer = [0; CREDENTIALS_BYTES_MAX + 1];
        let length = u8::try_from(text.len()).ok()?;
        buffer[0] = length;
        buffer[1..=text.len()].copy_from_slice(text);
        Some(Self(buffer))
    }

    /// Validates the configured user name and password.
    ///
    /// # Errors
    /// EINVAL if the user name is empty or contains ':', or if the password is too short or too long.
    fn new(user: &str, password: &str) -> Result<Self> {
        if user.is_empty() || user.contains(':') {
            return Err(Failure::invalid("the API user name must not be empty or contain ':'"));
        }
        if password.chars().count() < PASSWORD_LEN_MIN {
            return Err(Failure::invalid(format!(
                "the API password must have at least {PASSWORD_LEN_MIN} characters, because it gives access to all CHAP secrets"
            )));
        }
        let too_long = || Failure::invalid("the API user name and password are too long");
        Self::from_bytes(format!("{user}:{password}").as_bytes()).ok_or_else(too_long)
    }
}

/// Reads the API credentials from `file`, or from the environment if no file is given.
///
/// # Errors
/// EINVAL if they are missing or invalid. There are no default credentials.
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
        _ => Err(Failure::invalid(format!("{shown}: expected two lines, the user and the password"))),
    }
}

/// The reason why authentication failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AuthError {
    /// The request has no Basic credentials.
    Missing,
    /// The user name or password is wrong.
    Wrong,
}

/// Checks the address and the credentials of API clients.
pub(super) struct Guard {
    credentials: Credentials,
    trusted: Vec<Network>,
}

impl Guard {
    /// Creates a guard that accepts `credentials` from loopback and `trusted` addresses.
    pub(super) fn new(credentials: Credentials, trusted: Vec<Network>) -> Self {
        Self { credentials, trusted }
    }

    /// Whether requests from `address` are allowed.
    pub(super) fn trusts(&self, address: IpAddr) -> bool {
        address.to_canonical().is_loopback() || self.trusted.iter().any(|network| network.contains(address))
    }

    /// Verifies the Authorization header (RFC 7617).
    ///
    /// # Errors
    /// The credentials are missing or wrong.
    pub(super) fn authenticate(&self, authorization: Option<&[u8]>) -> std::result::Result<(), AuthError> {
        let given = authorization.ok_or(AuthError::Missing)?;
        let (scheme, encoded) = given.split_at_checked("Basic ".len()).ok_or(AuthError::Missing)?;
        if !scheme.eq_ignore_ascii_case(b"Basic ") {
            return Err(AuthError::Missing);
        }
        let shown =
            STANDARD.decode(encoded.trim_ascii()).ok().and_then(|text| Credentials::from_bytes(&text));
        match shown {
            Some(shown) if constant_time_eq(&shown.0, &self.credentials.0) => Ok(()),
            _ => Err(AuthError::Wrong),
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
    fn basic_auth_accepts_only_the_exact_user_and_password() {
        let guard = guard();
        let log_in = |text: &str| guard.authenticate(Some(&header(text)));
        assert_eq!(log_in("dashboard:correct-horse"), Ok(()));
        assert_eq!(guard.authenticate(Some(b"basic ZGFzaGJvYXJkOmNvcnJlY3QtaG9yc2U=")), Ok(()));
        for wrong in [
            "",
            ":",
            "dashboard",
            "dashboard:",
            "dashboard:correct-hors",
            "dashboard:correct-horse\0",
            "Dashboard:correct-horse",
        ] {
            assert_eq!(log_in(wrong), Err(AuthError::Wrong), "{wrong}");
        }
        assert_eq!(log_in(&"x".repeat(300)), Err(AuthError::Wrong));
        assert_eq!(guard.authenticate(None), Err(AuthError::Missing));
        assert_eq!(guard.authenticate(Some(b"Bearer abc")), Err(AuthError::Missing));
        assert_eq!(guard.authenticate(Some(b"Basic ***")), Err(AuthError::Wrong));
        assert_eq!(guard.authenticate(Some(b"Bas")), Err(AuthError::Missing));
    }

    #[test]
    fn only_loopback_and_configured_networks_are_trusted() {
        let guard = guard();
        let trusts = |address: &str| guard.trusts(address.parse().unwrap());
        assert!(trusts("127.0.0.1") && trusts("::1") && trusts("::ffff:127.0.0.1") && trusts("192.0.2.9"));
        assert!(!trusts("198.51.100.1") && !trusts("2001:db8::1"));
    }

    #[test]
    fn empty_weak_or_malformed_credentials_are_refused() {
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
    fn credentials_file_needs_exactly_a_user_and_a_password() {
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
