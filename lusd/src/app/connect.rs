//! Connects to Ceph, and explains a failure. librados returns only an error number, and names no file.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use lus_map::command;
use lusd_ceph::{Cluster, ClusterOptions, Errno, Error, KeyProblem, KeySource};

use crate::config::Config;

/// The settings with which librados has tried to connect.
#[derive(Debug)]
struct Attempt {
    id: String,
    name: String,
    /// The path of ceph.conf, if there is one.
    conf: Option<String>,
    cluster: String,
    mon_host: String,
    key: KeySource,
}

/// Connects the control plane's RADOS client.
pub(super) async fn connect(config: &Config, options: &ClusterOptions) -> anyhow::Result<Cluster> {
    let error = match Cluster::connect(options.clone()).await {
        Ok(cluster) => return Ok(cluster),
        Err(error) => error,
    };
    let advice =
        match (Cluster::configured(options.clone(), ["mon_host"]).await, KeySource::of(options).await) {
            (Ok([mon_host]), Ok(key)) => Attempt {
                id: config.id.to_string(),
                name: config.name.clone(),
                conf: options.conf.as_ref().map(|path| path.display().to_string()),
                cluster: config.cluster.clone(),
                mon_host,
                key,
            }
            .explain(&error),
            _ => None,
        };
    let advice = advice.map(|advice| format!(": {advice}")).unwrap_or_default();
    let context = format!("cannot connect to cluster '{}' as {}{advice}", config.cluster, config.name);
    Err(anyhow!(error).context(context))
}

impl Attempt {
    fn explain(&self, error: &Error) -> Option<String> {
        if !matches!(error, Error::Os { op: "rados_connect", .. } | Error::UnreadableKey { .. }) {
            return None;
        }
        let source = self.conf.as_deref().unwrap_or("the command line");
        if error.errno() == Errno::ETIMEDOUT {
            let at = if self.mon_host.is_empty() { String::new() } else { format!(" at {}", self.mon_host) };
            return Some(format!(
                "no monitor answers{at} (check mon_host in {source}, and the way to the ports 3300 and 6789)"
            ));
        }
        let remedy = "write it with: ceph config generate-minimal-conf";
        if self.conf.is_none() && self.mon_host.is_empty() {
            return Some(format!("there is no /etc/ceph/{}.conf ({remedy})", self.cluster));
        }
        match self.key.explain(&self.name, error).map(|problem| self.with_own_keyring(problem)) {
            // Writing a key again that is too new would change nothing.
            Some(problem @ (KeyProblem::Damaged(_) | KeyProblem::Doubtful(_))) => Some(format!(
                "{problem} (upgrade librados2 and librbd1; only if the key is damaged, {})",
                self.remedy(&problem)
            )),
            Some(problem) => Some(format!("{problem} ({})", self.remedy(&problem))),
            None if error.errno() == Errno::EINVAL && !self.mon_host.is_empty() => Some(format!(
                "cannot parse or resolve {} (check mon_host in {source}, and the name server)",
                self.mon_host
            )),
            None => self.mon_host.is_empty().then(|| format!("{source} has no mon_host ({remedy})")),
        }
    }

    fn own_keyring(&self) -> PathBuf {
        format!("/var/lib/ceph/lus/{}-{}/keyring", self.cluster, self.id).into()
    }

    /// The daemon leaves the search to librados if it cannot see its own keyring, for example in a closed directory.
    fn with_own_keyring(&self, problem: KeyProblem) -> KeyProblem {
        let own = self.own_keyring();
        match (&problem, own.try_exists()) {
            (KeyProblem::Missing(_), Err(error)) if self.key.paths().len() > 1 => {
                KeyProblem::Unreadable(format!("the keyring {}", own.display()), error.to_string())
            }
            _ => problem,
        }
    }

    fn remedy(&self, problem: &KeyProblem) -> String {
        let own = self.own_keyring();
        let write = |path: &Path| {
            format!("write it with: {}", command!("lus daemon auth {} -o {}", self.id, path.display()))
        };
        let paths = self.key.paths();
        // The daemon's own path comes before librados's search path, but not before a single path that was given.
        let fallback = if let [only] = paths { only } else { &own };
        let used = paths.iter().find(|path| path.exists()).unwrap_or(fallback);
        match (problem, &self.key) {
            (KeyProblem::Unreadable(..), _) => {
                "the daemon's user, usually ceph, must be able to read it".to_owned()
            }
            (_, KeySource::Option { .. } | KeySource::Keyfile(_)) => {
                format!("it must contain the output of: {}", command!("ceph auth get-key {}", self.name))
            }
            // `lus daemon auth` does not replace the keyring of another user.
            (KeyProblem::NoEntry(..) | KeyProblem::Damaged(_) | KeyProblem::Doubtful(_), _)
                if *used == own =>
            {
                format!("move that file away, and {}", write(&own))
            }
            (KeyProblem::NoEntry(..) | KeyProblem::Damaged(_) | KeyProblem::Doubtful(_), _) => {
                format!("use a separate keyring, and {}", write(&own))
            }
            _ => write(used),
        }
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
            key: KeySource::Keyring(vec![path(keyring).into()]),
        };
        let failure = |errno| Error::Os { op: "rados_connect", object: "client.lus.a".into(), errno };
        let keyfile = Attempt { key: KeySource::Keyfile(path("none").into()), ..attempt("own") };
        let bare = || Attempt { mon_host: String::new(), ..attempt("own") };
        for (attempt, errno, expected) in [
            (attempt("none"), Errno::ENOENT, format!("there is no keyring at {} (write", path("none"))),
            (attempt("folder"), Errno::ENOENT, format!("cannot read the keyring {}", path("folder"))),
            (attempt("other"), Errno::ENOENT, format!("{} has no key for client.lus.a", path("other"))),
            (attempt("other"), Errno::EACCES, "auth a -o /var/lib/ceph/lus/ceph-a/keyring".to_owned()),
            (attempt("own"), Errno::EACCES, format!("refuse the key in the keyring {}", path("own"))),
            (attempt("own"), Errno::ETIMEDOUT, "at mon1 (check mon_host in /x/ceph.conf".to_owned()),
            (attempt("own"), Errno::EINVAL, "or resolve mon1 (check mon_host in".to_owned()),
            (attempt("own"), Errno::EIO, "(upgrade librados2 and librbd1; only if".to_owned()),
            (keyfile, Errno::EACCES, "output of: ceph auth get-key client.lus.a".to_owned()),
            (bare(), Errno::ENOENT, "/x/ceph.conf has no mon_host".to_owned()),
            (Attempt { conf: None, ..bare() }, Errno::ENOENT, "there is no /etc/ceph/ceph.conf".to_owned()),
        ] {
            let advice = attempt.explain(&failure(errno)).unwrap();
            assert!(advice.contains(&expected), "{advice}");
        }
        assert_eq!(attempt("own").explain(&failure(Errno::ENOMEM)), None);
    }
}
