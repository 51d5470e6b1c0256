//! Ceph's keyring files. They have the INI syntax of `ceph.conf`, with one section for each user.

use std::fmt;

use super::{Key, KeyError};

/// The longest keyring. An export of 10,000 users with their capabilities has a few MiB.
pub const KEYRING_BYTES_MAX: usize = 16 << 20;

/// The reason why a keyring cannot be used. It never quotes the file, which holds secrets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyringError {
    /// The text exceeds [`KEYRING_BYTES_MAX`].
    #[error("the keyring is larger than {KEYRING_BYTES_MAX} bytes")]
    TooLong,
    /// The line with this number is malformed.
    #[error("line {0} of the keyring is neither a [section] nor a name = value pair")]
    Syntax(usize),
    /// The user's key is malformed.
    #[error("line {line} of the keyring: {error}")]
    Key {
        /// The line's number, from 1.
        line: usize,
        /// The defect.
        error: KeyError,
    },
}

/// The keys of a keyring file.
pub struct Keyring {
    /// The user and the key of each entry. A bad key is an error only for its own user, because a newer Ceph may add
    /// key types.
    entries: Vec<(String, Result<Key, KeyringError>)>,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.entries.iter().map(|(entity, _)| entity)).finish()
    }
}

impl Keyring {
    /// Parses a keyring. Comments, quotes, continued lines, CRLF and a byte order mark are accepted.
    pub fn parse(text: &str) -> Result<Self, KeyringError> {
        if text.len() > KEYRING_BYTES_MAX {
            return Err(KeyringError::TooLong);
        }
        let mut entries: Vec<(String, _)> = Vec::new();
        let (mut section, mut section_has_key) = (String::new(), false);
        let mut lines = text.trim_start_matches('\u{feff}').lines().zip(1..);
        while let Some((first, number)) = lines.next() {
            let mut line = first.trim().to_owned();
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            let mut last = first.trim();
            while last.ends_with('\\')
                && let Some((next, _)) = lines.next()
            {
                last = next.trim();
                line.pop();
                line.push_str(last);
            }
            if let Some(rest) = line.strip_prefix('[') {
                let (name, _comment) = rest.split_once(']').ok_or(KeyringError::Syntax(number))?;
                (section, section_has_key) = (name.trim().to_owned(), false);
                continue;
            }
            let (name, value) = line.split_once('=').ok_or(KeyringError::Syntax(number))?;
            if name.trim() == "key" {
                // Base64 has neither comment characters nor quotes, so they need no escaping here.
                let value =
                    value.split(['#', ';']).next().unwrap_or_default().trim().trim_matches(['"', '\'']);
                let key = Key::from_base64(value).map_err(|error| KeyringError::Key { line: number, error });
                match entries.last_mut() {
                    Some(entry) if section_has_key => entry.1 = key,
                    _ => entries.push((std::mem::take(&mut section), key)),
                }
                section_has_key = true;
            }
        }
        Ok(Self { entries })
    }

    /// Returns the key of a user such as `client.admin`. If the user has several, the last one counts.
    pub fn key(&self, entity: &str) -> Result<Option<Key>, KeyringError> {
        self.entries.iter().rfind(|(name, _)| name == entity).map(|(_, key)| key.clone()).transpose()
    }
}

/// Returns the key of the user `entity` in the keyring `text`.
pub fn find(text: &str, entity: &str) -> Result<Option<Key>, KeyringError> {
    Keyring::parse(text)?.key(entity)
}
