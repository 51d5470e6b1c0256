//! `lus daemon auth`: creates or updates a daemon's cephx user and writes its keyring.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use lus_map::DaemonId;
use lus_map::caps::{self, Caps, PoolAccess, PoolNamespace};
use lusd_ceph::Errno;
use serde::Deserialize;
use serde_json::json;

use crate::cli::error::{Failure, Result};
use crate::cli::output::Reply;
use crate::cli::{container, replace};
use crate::cluster::caps::{User, places_of_map, user};
use crate::cluster::session::Session;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus daemon auth a                       create the user for lus.a and install its keyring
    lus daemon auth a --pool ssd            also grant access to the images in pool ssd
    lus daemon auth b -o b.keyring          write the keyring for a daemon on another node

Creates the user client.lus.ID, or adds missing caps to it. Existing caps and the key are kept. The \
caps cover the LUS map, the pools given with --pool, and all pools that hold logical units, their \
data or their parent images. If no pool is given and no logical unit uses one yet, the caps cover every pool with \
the rbd application. A running daemon picks up new caps automatically within minutes.

With -f json, the field changed tells whether the user, its caps or the keyring file changed. The JSON never contains the key.";

/// The application tag of RBD pools.
const RBD: &str = "rbd";
/// The `-o` value that selects stdout.
const STDOUT: &str = "-";

/// Parses a `--pool` value: `POOL` or `POOL/NAMESPACE`.
pub(crate) fn parse_pool(text: &str) -> std::result::Result<PoolNamespace, String> {
    let (pool, namespace) = text.split_once('/').unwrap_or((text, ""));
    match pool.is_empty() || namespace.contains('/') || text.ends_with('/') || text.contains('\0') {
        true => Err("must be POOL or POOL/NAMESPACE".to_owned()),
        false => Ok(PoolNamespace::new(pool, namespace)),
    }
}

/// Creates the daemon's cephx user or adds missing caps, then writes its keyring.
///
/// # Errors
/// ENOENT if a pool does not exist. Also fails if the monitors reject a command or the keyring cannot be written.
pub(crate) async fn run(
    session: &Session,
    id: &DaemonId,
    pools: &[PoolNamespace],
    out: Option<&Path>,
) -> Result<Reply> {
    out.filter(|out| *out != Path::new(STDOUT)).map(container::require_persistent).transpose()?;
    let found = user(session, id).await.map_err(|failure| explain_denied(session, failure))?;
    let had = found.as_ref().map(|user| user.caps.clone()).unwrap_or_default();
    let caps = required_caps(session, pools, &had).await?;
    let entity = format!("client.lus.{id}");
    let message = match &found {
        Some(_) if caps == had => format!("{entity} already has the required caps"),
        Some(_) => {
            set(session, "auth caps", &entity, &caps).await?;
            format!("{entity} caps updated; if lus.{id} is running, it picks them up within minutes")
        }
        None => {
            set(session, "auth get-or-create", &entity, &caps).await?;
            format!("{entity} created")
        }
    };
    let Some(user) = user(session, id).await? else {
        return Err(Failure::new(
            Errno::EAGAIN,
            format!("{entity} was removed concurrently; repeat the command"),
        ));
    };
    let keyring = keyring(&user);
    let changed = found.is_none() || caps != had;
    let mut data = json!({"entity": user.entity, "caps": user.caps, "keyring": null, "changed": changed});
    if out.is_some_and(|out| out == Path::new(STDOUT)) {
        return Ok(Reply::file(keyring, data).note(message));
    }
    let path = out.map_or_else(|| default_keyring_path(session, id), Path::to_owned);
    if container::is_temporary(&path) {
        return Ok(Reply::data("", data)
            .note(message)
            .note("no keyring was written inside cephadm's container; if you need one, pass -o FILE"));
    }
    let is_written = write(&path, &keyring, &entity, owner_above(&path).filter(|_| out.is_none()))?;
    (data["keyring"], data["changed"]) = (json!(path), json!(changed || is_written));
    Ok(Reply::data("", data).note(message).note(format!("its keyring is {}", path.display())))
}

/// A daemon's existing caps `had`, with those that it lacks for the map, the LUs and `pools`.
///
/// # Errors
/// ENOENT if a pool does not exist.
pub(crate) async fn required_caps(session: &Session, pools: &[PoolNamespace], had: &Caps) -> Result<Caps> {
    let needs = required_access(session, pools, had.get("osd").map_or("", String::as_str)).await?;
    Ok(caps::with_required_caps(had, session.lus_pool(), &needs))
}

async fn set(session: &Session, prefix: &str, entity: &str, caps: &Caps) -> Result<()> {
    let words: Vec<&str> = caps.iter().flat_map(|(service, cap)| [service.as_str(), cap.as_str()]).collect();
    let command = json!({"prefix": prefix, "entity": entity, "caps": words});
    let done = session.cluster.mon_command(command.to_string()).await;
    done.map(drop).map_err(|error| explain_denied(session, error.into()))
}

fn explain_denied(session: &Session, failure: Failure) -> Failure {
    if !matches!(failure.errno, Errno::EACCES | Errno::EPERM) {
        return failure;
    }
    let name = session.cluster.name();
    Failure::new(
        failure.errno,
        format!("{name} may not change users; run it as an administrator, such as client.admin"),
    )
}

/// The pools that a daemon needs caps for: the pools in `asked`, plus those that the LUs use. If that gives no pool,
/// and the daemon's existing OSD caps (`osd`) cover no RBD pool, returns all RBD pools.
async fn required_access(
    session: &Session,
    asked: &[PoolNamespace],
    osd: &str,
) -> Result<Vec<(PoolNamespace, PoolAccess)>> {
    let mut needs: Vec<(PoolNamespace, PoolAccess)> = Vec::new();
    for place in asked {
        session.cluster.pool(&place.pool, None).await.map_err(|error| match error.is_not_found() {
            true => Failure::not_found(format!("unrecognized pool '{}'", place.pool)),
            false => error.into(),
        })?;
        needs.push((place.clone(), PoolAccess::Images));
    }
    if let Some(map) = session.map_if_any().await? {
        needs.extend(places_of_map(session, &map).await?);
    }
    needs.sort();
    needs.dedup();
    // A user that is confined to namespaces stays confined.
    if needs.is_empty() && !osd.contains(" namespace=") {
        let every: Vec<_> = rbd_pools(session)
            .await?
            .into_iter()
            .map(|pool| (PoolNamespace::new(pool, ""), PoolAccess::Images))
            .collect();
        if !every.iter().any(|(place, used)| caps::osd_allows(osd, place, *used)) {
            return Ok(every);
        }
    }
    Ok(needs)
}

async fn rbd_pools(session: &Session) -> Result<Vec<String>> {
    #[derive(Deserialize)]
    struct OsdMap {
        pools: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        pool_name: String,
        #[serde(default)]
        application_metadata: serde_json::Map<String, serde_json::Value>,
    }
    let command = json!({"prefix": "osd dump", "format": "json"}).to_string();
    let (reply, _) = session.cluster.mon_command(command).await?;
    let map: OsdMap = serde_json::from_slice(&reply)
        .map_err(|error| Failure::new(Errno::EIO, format!("osd dump: {error}")))?;
    let of_images = map.pools.into_iter().filter(|pool| pool.application_metadata.contains_key(RBD));
    Ok(of_images.map(|pool| pool.pool_name).collect())
}

fn keyring(user: &User) -> String {
    format!("[{}]\n\tkey = {}\n", user.entity, user.key)
}

/// The daemon's keyring path from the Ceph configuration, or lusd's default path.
fn default_keyring_path(session: &Session, id: &DaemonId) -> PathBuf {
    let cluster = &session.options().cluster;
    // Let ceph-conf parse the configuration. If it is not installed, assume lusd's default path.
    let mut lookup = Command::new("ceph-conf");
    lookup.args(["--cluster", cluster, "--name", &format!("client.lus.{id}"), "--lookup", "keyring"]);
    if let Some(conf) = &session.options().conf {
        lookup.arg("--conf").arg(conf);
    }
    // These variables would select the administrator's keyring instead of the daemon's.
    lookup.env_remove("CEPH_ARGS").env_remove("CEPH_KEYRING");
    let found = lookup.output().ok().filter(|found| found.status.success());
    let found = found.and_then(|found| String::from_utf8(found.stdout).ok());
    // If the `keyring` option lists several paths, it is unclear which one to write, so use the default.
    match found.as_deref().map(str::trim).filter(|path| !path.is_empty() && !path.contains([',', ';', ' '])) {
        Some(path) => path.into(),
        None => format!("/var/lib/ceph/lus/{cluster}-{id}/keyring").into(),
    }
}

/// The uid and gid of the nearest existing ancestor directory of `path`. Under /var/lib/ceph, the owner is the user
/// `ceph`.
fn owner_above(path: &Path) -> Option<(u32, u32)> {
    let there = path.ancestors().skip(1).find_map(|folder| fs::metadata(folder).ok())?;
    Some((there.uid(), there.gid()))
}

/// Atomically writes a keyring with mode 0600, creating parent directories as needed. Refuses to overwrite a file that
/// has other users' keys. Returns false if the file already has this content.
fn write(path: &Path, keyring: &str, entity: &str, owner: Option<(u32, u32)>) -> Result<bool> {
    let failed = |error: std::io::Error| {
        let errno = Errno::from_raw(error.raw_os_error().unwrap_or(Errno::EIO.raw()));
        Failure::new(
            errno,
            format!(
                "cannot write the keyring {}: {error}; the user exists, so write the keyring elsewhere with -o FILE",
                path.display()
            ),
        )
    };
    if replace::is_special(path) {
        let why = format!(
            "{} is not a regular file and was not replaced; use -o - to write to stdout",
            path.display()
        );
        return Err(Failure::invalid(why));
    }
    lusd_ceph::check_config_file(path)?;
    match fs::read_to_string(path) {
        Ok(text) if text == keyring => return Ok(false),
        Ok(text)
            if text
                .lines()
                .any(|line| line.trim().starts_with('[') && line.trim() != format!("[{entity}]")) =>
        {
            return Err(Failure::new(
                Errno::EEXIST,
                format!(
                    "{} has keys of other users and was not replaced; write the keyring elsewhere with -o FILE",
                    path.display()
                ),
            ));
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    let set_owner = |path: &Path| owner.map_or(Ok(()), |(uid, gid)| chown(path, Some(uid), Some(gid)));
    let missing: Vec<&Path> = path
        .ancestors()
        .skip(1)
        .take_while(|folder| !folder.as_os_str().is_empty() && !folder.exists())
        .collect();
    for folder in missing.into_iter().rev() {
        fs::create_dir(folder).and_then(|()| set_owner(folder)).map_err(failed)?;
    }
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.new", std::process::id()));
    let new = path.with_file_name(name);
    let made = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new);
    let done = made
        .and_then(|mut file| file.write_all(keyring.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| set_owner(&new))
        .and_then(|()| fs::rename(&new, path));
    if let Err(error) = done {
        let _ = fs::remove_file(&new);
        return Err(failed(error));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileTypeExt, PermissionsExt};
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn pool_is_parsed_with_an_optional_namespace() {
        assert_eq!(parse_pool("ssd"), Ok(PoolNamespace::new("ssd", "")));
        assert_eq!(parse_pool("ssd/blue"), Ok(PoolNamespace::new("ssd", "blue")));
        for bad in ["", "/", "/x", "ssd/", "a/b/c"] {
            assert!(parse_pool(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn keyring_is_written_with_mode_0600_and_never_replaces_another_users_keyring_or_a_socket() {
        let folder = std::env::temp_dir().join(format!("lus-keyring-{}", std::process::id()));
        let path = folder.join("ceph-a/keyring");
        let text = "[client.lus.a]\n\tkey = abc\n";
        assert_eq!([(); 2].map(|()| write(&path, text, "client.lus.a", None).unwrap()), [true, false]);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        // A new key replaces the old one and leaves no temporary file.
        write(&path, "[client.lus.a]\n\tkey = def\n", "client.lus.a", owner_above(&path)).unwrap();
        assert!(fs::read_to_string(&path).unwrap().contains("def"));
        assert_eq!(fs::read_dir(folder.join("ceph-a")).unwrap().count(), 1);
        fs::write(&path, "[client.admin]\n\tkey = x\n").unwrap();
        assert_eq!(write(&path, text, "client.lus.a", None).unwrap_err().errno, Errno::EEXIST);
        assert!(fs::read_to_string(&path).unwrap().contains("client.admin"));
        let below_a_file = path.join("keyring");
        assert!(write(&below_a_file, text, "client.lus.a", None).unwrap_err().message.contains("-o FILE"));
        // Special files are not replaced. A socket stands in for a device node.
        let socket = folder.join("socket");
        let _listener = UnixListener::bind(&socket).unwrap();
        assert_eq!(write(&socket, text, "client.lus.a", None).unwrap_err().errno, Errno::EINVAL);
        assert!(fs::metadata(&socket).unwrap().file_type().is_socket(), "the socket was replaced");
        fs::remove_dir_all(&folder).unwrap();
    }
}
