//! Connects to Ceph, and explains a failure. librados returns only an error number, and names no file.

use std::io::ErrorKind;

use anyhow::anyhow;
use lus_map::command;
use lusd_ceph::{Cluster, ClusterOptions, Errno, Error};

use crate::config::Config;

/// The settings with which librados has tried to connect.
#[derive(Debug, Default)]
struct Attempt {
    id: String,
    name: String,
    /// The path of ceph.conf, if there is one.
    conf: Option<String>,
    cluster: String,
    mon_host: String,
    /// The paths that librados searches for a keyring, separated by commas.
    keyrings: String,
    /// Whether the option `key` or `keyfile` replaces the keyring.
    has_other_key: bool,
}

/// Connects the control plane's RADOS client.
pub(super) async fn connect(config: &Config, options: &ClusterOptions) -> anyhow::Result<Cluster> {
    let error = match Cluster::connect(options.clone()).await {
        Ok(cluster) => return Ok(cluster),
        Err(error) => error,
    };
    let values = Cluster::configured(options.clone(), ["mon_host", "keyring", "key", "keyfile"]).await;
    let advice = match (&error, values) {
        (Error::Os { op: "rados_connect", errno, .. }, Ok([mon_host, keyrings, key, keyfile])) => Attempt {
            id: config.id.to_string(),
            name: config.name.clone(),
            conf: options.conf.as_ref().map(|path| path.display().to_string()),
            cluster: config.cluster.clone(),
            mon_host,
            keyrings,
            has_other_key: !key.is_empty() || !keyfile.is_empty(),
        }
        .explain(*errno),
        (Error::UnreadableKey { .. }, Ok([_, keyrings, ..])) => Some(format!("see the keyring {keyrings}")),
        _ => None,
    };
    let advice = advice.map(|advice| format!(": {advice}")).unwrap_or_default();
    let context = format!("cannot connect to cluster '{}' as {}{advice}", config.cluster, config.name);
    Err(anyhow!(error).context(context))
}

impl Attempt {
    fn explain(&self, errno: Errno) -> Option<String> {
        let source = self.conf.as_deref().unwrap_or("the command line");
        if errno == Errno::ETIMEDOUT {
            let at = if self.mon_host.is_empty() { String::new() } else { format!(" at {}", self.mon_host) };
            return Some(format!(
                "no monitor answers{at} (check mon_host in {source}, and the way to the ports 3300 and 6789)"
            ));
        }
        let remedy = "write it with: ceph config generate-minimal-conf";
        if self.conf.is_none() && self.mon_host.is_empty() {
            return Some(format!("there is no /etc/ceph/{}.conf ({remedy})", self.cluster));
        }
        let is_refusal = matches!(errno, Errno::EACCES | Errno::EPERM);
        match (!self.has_other_key).then(|| self.keyring()) {
            Some(Err(problem)) => Some(problem),
            Some(Ok(path)) if is_refusal => Some(format!(
                "the monitors refuse the key in the keyring {path} ({})",
                self.new_keyring(path)
            )),
            _ => self.mon_host.is_empty().then(|| format!("{source} has no mon_host ({remedy})")),
        }
    }

    /// Returns the keyring that has the daemon's key, or says what is wrong. librados reads the first that exists.
    fn keyring(&self) -> Result<&str, String> {
        let paths: Vec<&str> = self.keyrings.split([',', ';', ' ']).filter(|path| !path.is_empty()).collect();
        let (entry, mut unreadable) = (format!("[{}]", self.name), None);
        let own = format!("/var/lib/ceph/lus/{}-{}/keyring", self.cluster, self.id);
        for path in &paths {
            match std::fs::read(path).map(|raw| String::from_utf8_lossy(&raw).into_owned()) {
                Ok(text) if text.lines().any(|line| line.trim() == entry) => return Ok(path),
                Ok(_) => {
                    // `lus daemon auth` does not replace the keyring of another user.
                    let step = if *path == own { "move that file away" } else { "use a separate keyring" };
                    let (name, write) = (&self.name, self.new_keyring(&own));
                    let problem = format!("the keyring {path} has no key for {name} ({step}, and {write})");
                    return Err(unreadable.unwrap_or(problem));
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    let remedy = "the daemon's user, usually ceph, must be able to read it";
                    unreadable.get_or_insert(format!("cannot read the keyring {path}: {error} ({remedy})"));
                }
            }
        }
        // The daemon's own path comes before librados's search path, but not before a single path that was given.
        let (first, tried) = match paths[..] {
            [only] => (only, only.to_owned()),
            _ => (own.as_str(), [&[own.as_str()], &paths[..]].concat().join(", ")),
        };
        Err(unreadable
            .unwrap_or_else(|| format!("there is no keyring at {tried} ({})", self.new_keyring(first))))
    }

    fn new_keyring(&self, path: &str) -> String {
        format!("write it with: {}", command!("lus daemon auth {} -o {}", self.id, path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mistake_is_explained_with_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        std::fs::write(path("own"), "[client.lus.a]\n\tkey = x\n").unwrap();
        std::fs::write(path("other"), "[client.lus.ab]\n\tkey = x\n").unwrap();
        std::fs::create_dir(path("folder")).unwrap();
        let attempt = |keyring: &str| Attempt {
            id: "a".into(),
            name: "client.lus.a".into(),
            conf: Some("/x/ceph.conf".into()),
            cluster: "ceph".into(),
            mon_host: "mon1".into(),
            keyrings: path(keyring),
            has_other_key: false,
        };
        let bare = || Attempt { mon_host: String::new(), ..attempt("own") };
        for (attempt, errno, expected) in [
            (attempt("none"), Errno::ENOENT, format!("there is no keyring at {} (write", path("none"))),
            (attempt("folder"), Errno::ENOENT, format!("cannot read the keyring {}", path("folder"))),
            (attempt("other"), Errno::ENOENT, format!("{} has no key for client.lus.a", path("other"))),
            (attempt("other"), Errno::EACCES, "auth a -o /var/lib/ceph/lus/ceph-a/keyring".to_owned()),
            (attempt("own"), Errno::EACCES, format!("refuse the key in the keyring {}", path("own"))),
            (attempt("own"), Errno::ETIMEDOUT, "at mon1 (check mon_host in /x/ceph.conf".to_owned()),
            (bare(), Errno::ENOENT, "/x/ceph.conf has no mon_host".to_owned()),
            (Attempt { conf: None, ..bare() }, Errno::ENOENT, "there is no /etc/ceph/ceph.conf".to_owned()),
        ] {
            let advice = attempt.explain(errno).unwrap();
            assert!(advice.contains(&expected), "{advice}");
        }
        assert_eq!(attempt("own").explain(Errno::ENOMEM), None);
        assert_eq!(Attempt { has_other_key: true, ..attempt("none") }.explain(Errno::EACCES), None);
    }
}
