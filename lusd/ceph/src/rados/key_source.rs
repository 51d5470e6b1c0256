//! Where a client's cephx key comes from, and why it is unusable. librados returns only an error number and names no
//! file. It even ignores a `--keyfile` that it cannot read.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::{Cluster, ClusterOptions, Error, Result, check_config_file};

/// The length of an AES key in base64.
const AES_KEY_CHARS: usize = 40;

/// The place from which librados reads a client's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// The option `key`.
    Option {
        /// Whether its value has the form of an AES key.
        is_aes: bool,
    },
    /// A file that contains only the key.
    Keyfile(PathBuf),
    /// The first of these files that can be opened.
    Keyring(Vec<PathBuf>),
}

/// The reason why a key is unusable. Each variant names the place, such as "the keyring /etc/ceph/keyring".
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyProblem {
    /// None of the files exists.
    Missing(String),
    /// The file exists, and this is why it cannot be read.
    Unreadable(String, String),
    /// The keyring has no entry for this client name.
    NoEntry(String, String),
    /// librados cannot decode the key.
    Damaged(String),
    /// librados has reported the error that it gives for such a key, but also for a monitor's name that does not resolve.
    Doubtful(String),
    /// The monitors do not accept the key.
    Refused(String),
}

impl fmt::Display for KeyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(place) => write!(f, "there is no {place}"),
            Self::Unreadable(place, why) => write!(f, "cannot read {place}: {why}"),
            Self::NoEntry(place, name) => write!(f, "{place} has no key for {name}"),
            Self::Damaged(place) => {
                write!(
                    f,
                    "Ceph's libraries cannot decode {place}: the key is damaged, or too new for them, as the type aes256k is before Ceph 19.2.6 and 20.2.4"
                )
            }
            Self::Doubtful(place) => {
                write!(f, "{}, unless a name in mon_host does not resolve", Self::Damaged(place.clone()))
            }
            Self::Refused(place) => write!(f, "the monitors refuse the key in {place}"),
        }
    }
}

impl KeySource {
    /// Finds the source in librados' order. `configured` returns the value of a Ceph option.
    pub fn new(options: &ClusterOptions, configured: impl Fn(&str) -> String) -> Self {
        Self::with_ceph_args(options, &std::env::var("CEPH_ARGS").unwrap_or_default(), configured)
    }

    fn with_ceph_args(
        options: &ClusterOptions,
        ceph_args: &str,
        configured: impl Fn(&str) -> String,
    ) -> Self {
        let arguments = ceph_args.split_whitespace().chain(options.argv.iter().map(String::as_str));
        if let Some(file) = keyfile_argument(arguments).filter(|file| *file != "-") {
            return Self::Keyfile(file.into());
        }
        let (key, keyfile) = (configured("key"), configured("keyfile"));
        if !key.is_empty() {
            Self::Option { is_aes: is_aes(&key) }
        } else if !keyfile.is_empty() {
            Self::Keyfile(keyfile.into())
        } else if let Some(file) = &options.keyring {
            Self::Keyring(vec![file.clone()])
        } else {
            let list = configured("keyring");
            Self::Keyring(
                list.split([',', ';', ' ']).filter(|name| !name.is_empty()).map(Into::into).collect(),
            )
        }
    }

    /// The source of a client that has not connected.
    ///
    /// # Errors
    /// As [`Cluster::connect`] for a bad configuration.
    pub async fn of(options: &ClusterOptions) -> Result<Self> {
        const NAMES: [&str; 3] = ["key", "keyfile", "keyring"];
        let values = Cluster::configured(options.clone(), NAMES).await?;
        let value = |name: &str| NAMES.iter().zip(&values).find(|(known, _)| **known == name);
        Ok(Self::new(options, |name| value(name).map(|(_, value)| value.clone()).unwrap_or_default()))
    }

    /// The candidate files, in search order.
    pub fn paths(&self) -> &[PathBuf] {
        match self {
            Self::Option { .. } => &[],
            Self::Keyfile(path) => std::slice::from_ref(path),
            Self::Keyring(paths) => paths,
        }
    }

    /// Says what is wrong with the key of the client `name`, which could not connect. Returns `None` if the error has
    /// another cause. Reads the files.
    pub fn explain(&self, name: &str, error: &Error) -> Option<KeyProblem> {
        if !matches!(error, Error::UnreadableKey { .. } | Error::Os { op: "rados_connect", .. }) {
            return None;
        }
        let is_keyring = matches!(self, Self::Keyring(_));
        match (error.errno().raw(), self.locate(name)) {
            // A file that is no keyring at all has no entry either.
            (libc::EIO, Ok((place, _)) | Err(KeyProblem::NoEntry(place, _))) => {
                Some(KeyProblem::Damaged(place))
            }
            (libc::EINVAL, Ok((place, false))) if !is_keyring => Some(KeyProblem::Doubtful(place)),
            (libc::EACCES | libc::EPERM, Ok((place, _))) => Some(KeyProblem::Refused(place)),
            (libc::EACCES | libc::EPERM | libc::ENOENT | libc::EISDIR | libc::ENOTDIR | libc::EIO, found) => {
                found.err()
            }
            _ => None,
        }
    }

    /// Whether there is a key for `name` which some versions of librados cannot decode.
    pub(crate) fn has_doubtful_key(&self, name: &str) -> bool {
        matches!(self.locate(name), Ok((_, false)))
    }

    /// Returns the place that has the key, and whether that is an AES key.
    fn locate(&self, name: &str) -> std::result::Result<(String, bool), KeyProblem> {
        let kind = match self {
            Self::Option { is_aes } => return Ok(("the option key".to_owned(), *is_aes)),
            Self::Keyfile(_) => "keyfile",
            Self::Keyring(_) => "keyring",
        };
        let mut unreadable = None;
        for path in self.paths() {
            let place = format!("the {kind} {}", path.display());
            match read(path) {
                Ok(text) if matches!(self, Self::Keyfile(_)) => return Ok((place, is_aes(&text))),
                Ok(text) => {
                    return match key_in_keyring(&text, name) {
                        Some(key) => Ok((place, is_aes(key))),
                        None => Err(unreadable.unwrap_or(KeyProblem::NoEntry(place, name.to_owned()))),
                    };
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    unreadable.get_or_insert(KeyProblem::Unreadable(place, error.to_string()));
                }
            }
        }
        let tried: Vec<_> = self.paths().iter().map(|path| path.display().to_string()).collect();
        Err(unreadable.unwrap_or_else(|| KeyProblem::Missing(format!("{kind} at {}", tried.join(", ")))))
    }
}

/// Reads only a regular file, because opening a pipe again could block.
fn read(path: &Path) -> std::io::Result<String> {
    if !std::fs::metadata(path)?.is_file() {
        return Err(std::io::Error::other("it is not a regular file"));
    }
    check_config_file(path).map_err(std::io::Error::other)?;
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

fn key_in_keyring<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let header = format!("[{name}]");
    let lines = text.lines().map(str::trim).skip_while(|line| *line != header).skip(1);
    let mut options = lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('='));
    options.find(|(option, _)| option.trim() == "key").map(|(_, key)| key.trim())
}

/// Whether `key` has the form of an AES key, which every librados can decode. Ceph skips line feeds, but no other white
/// space.
fn is_aes(key: &str) -> bool {
    let key = key.replace('\n', "");
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/-_=".contains(&byte);
    key.len() == AES_KEY_CHARS && key.starts_with("AQ") && key.ends_with("==") && key.bytes().all(is_base64)
}

/// Returns the last `--keyfile` of a command line. librados stores that file's content in the option `key`, and leaves
/// the option `keyfile` empty.
fn keyfile_argument<'a>(mut arguments: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let mut found = None;
    while let Some(argument) = arguments.next() {
        found = match argument {
            "--keyfile" | "-K" => arguments.next(),
            _ => argument.strip_prefix("--keyfile=").or(found),
        };
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Errno;

    const KEY: &str = "AQAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA==";

    fn failure(errno: Errno) -> Error {
        Error::Os { op: "rados_connect", object: "client.a".into(), errno }
    }

    #[test]
    fn sources_take_precedence_as_in_librados() {
        let source = |ceph_args: &str, argv: &str, set: &[(&str, &str)]| {
            let mut options = ClusterOptions::new("client.a");
            options.argv = argv.split_whitespace().map(str::to_owned).collect();
            let value = |name: &str| set.iter().find(|(option, _)| *option == name).map(|(_, value)| *value);
            KeySource::with_ceph_args(&options, ceph_args, |name| value(name).unwrap_or_default().to_owned())
        };
        let all = [("keyring", "/a,/b"), ("keyfile", "/f"), ("key", KEY)];
        assert_eq!(source("", "", &all[..1]), KeySource::Keyring(vec!["/a".into(), "/b".into()]));
        assert_eq!(source("", "", &all[..2]), KeySource::Keyfile("/f".into()));
        assert_eq!(source("", "", &all), KeySource::Option { is_aes: true });
        for (ceph_args, argv) in
            [("-K /k", ""), ("--keyfile=/e", "--keyfile /k --debug-ms 1"), ("", "--keyfile=/k")]
        {
            assert_eq!(source(ceph_args, argv, &all), KeySource::Keyfile("/k".into()));
        }
    }

    #[test]
    fn each_problem_names_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("own"), format!("[client.a]\n\tkey = {KEY}\n")).unwrap();
        std::fs::write(path("other"), format!("[client.ab]\n\tkey = {KEY}\n")).unwrap();
        std::fs::write(path("key"), format!("{KEY}\n")).unwrap();
        std::fs::write(path("newer"), KEY.replace("AQ", "Ag")).unwrap();
        std::fs::write(path("keyless"), format!("[client.a]\n[client.b]\nkey = {KEY}\n")).unwrap();
        std::fs::create_dir(path("folder")).unwrap();
        let keyring = |names: &[&str]| KeySource::Keyring(names.iter().map(|name| path(name)).collect());
        let keyfile = |name: &str| KeySource::Keyfile(path(name));
        let undecodable = || Error::UnreadableKey { name: "client.a".into() };
        for (source, error, expected) in [
            (keyring(&["x", "y"]), failure(Errno::ENOENT), "there is no keyring at /x, /y"),
            (keyring(&["folder", "other"]), failure(Errno::ENOENT), "cannot read the keyring /folder: "),
            (
                keyring(&["other", "own"]),
                failure(Errno::EACCES),
                "the keyring /other has no key for client.a",
            ),
            (
                keyring(&["x", "own"]),
                failure(Errno::EACCES),
                "the monitors refuse the key in the keyring /own",
            ),
            (keyring(&["key"]), undecodable(), "Ceph's libraries cannot decode the keyring /key"),
            (keyring(&["keyless"]), failure(Errno::EACCES), "the keyring /keyless has no key for client.a"),
            (keyfile("newer"), failure(Errno::EINVAL), "Ceph's libraries cannot decode the keyfile /newer"),
            (keyfile("x"), failure(Errno::EACCES), "there is no keyfile at /x"),
            (keyfile("own"), failure(Errno::EINVAL), "Ceph's libraries cannot decode the keyfile /own"),
            (keyfile("key"), failure(Errno::EPERM), "the monitors refuse the key in the keyfile /key"),
        ] {
            let text = source.explain("client.a", &error).unwrap().to_string();
            assert!(text.replace(dir.path().to_str().unwrap(), "").starts_with(expected), "{text}");
        }
        assert_eq!(keyring(&["x"]).explain("client.a", &failure(Errno::ETIMEDOUT)), None);
        assert_eq!(keyring(&["x"]).explain("client.a", &failure(Errno::EINVAL)), None);
        assert_eq!(keyring(&["own"]).explain("client.a", &failure(Errno::ENOENT)), None);
        assert!(!keyring(&["own"]).has_doubtful_key("client.a"));
        assert_eq!(keyfile("key").explain("client.a", &failure(Errno::EINVAL)), None);
    }
}
