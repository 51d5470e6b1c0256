//! The cephx caps that a daemon needs. Used by `lus daemon auth`, which creates the daemon's user, and by the messages
//! that recommend that command.
//!
//! | service | capability | purpose |
//! |---|---|---|
//! | mon | `profile rbd` | cluster maps and `osd blocklist add`; a daemon that cannot fence must not own an LU |
//! | mon | `allow r` | the monitors' configuration database, pool usage |
//! | mgr | `profile rbd` | Ceph's standard caps for RBD clients |
//! | osd | `allow rwx pool=.lus` | the map, LU records, CHAP secrets, the key for peer links |
//! | osd | `profile rbd pool=P [namespace=N]` | images in a pool, and their data pool |
//! | osd | `profile rbd-read-only pool=P [namespace=N]` | parent images of clones |

use std::collections::BTreeMap;
use std::fmt;

use crate::secrets::SECRETS_NAMESPACE;

/// Capabilities of a user by service: `mon`, `mgr`, `osd`.
pub type Caps = BTreeMap<String, String>;

/// Default name of the pool that holds the map.
pub const LUS_POOL: &str = ".lus";
/// Monitor caps that a daemon needs.
const MON: [&str; 2] = ["profile rbd", "allow r"];
/// Manager caps that a daemon needs.
const MGR: &str = "profile rbd";

/// Formats the `lus init` command, which creates the map and its pool.
pub fn init_command(lus_pool: &str) -> String {
    format!("lus{} init", lus_pool_option(lus_pool))
}

/// Formats the `lus daemon auth` command, which creates or updates a daemon's cephx user. `daemon` is the daemon ID or
/// the user name. `pools` are granted in addition to the pools that LUs use.
pub fn auth_command(daemon: impl fmt::Display, lus_pool: &str, pools: &[PoolNamespace]) -> String {
    let daemon = daemon.to_string();
    let id = daemon.strip_prefix("client.lus.").unwrap_or(&daemon);
    let start = format!("lus{}", lus_pool_option(lus_pool)) + &crate::command!(" daemon auth {}", id);
    pools.iter().fold(start, |command, place| command + &crate::command!(" --pool {}", place))
}

fn lus_pool_option(lus_pool: &str) -> String {
    if lus_pool == LUS_POOL { String::new() } else { crate::command!(" --lus-pool {}", lus_pool) }
}

/// A location of images or image data: `POOL` or `POOL/NAMESPACE`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolNamespace {
    /// The pool name.
    pub pool: String,
    /// The RADOS namespace; empty for the default namespace.
    pub namespace: String,
}

impl PoolNamespace {
    /// Creates a location from a pool name and a namespace.
    pub fn new(pool: impl Into<String>, namespace: impl Into<String>) -> Self {
        Self { pool: pool.into(), namespace: namespace.into() }
    }
}

impl fmt::Display for PoolNamespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => f.write_str(&self.pool),
            namespace => write!(f, "{}/{namespace}", self.pool),
        }
    }
}

/// The kind of access that a daemon needs to a pool or namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PoolAccess {
    /// Read-write access to images or their data.
    Images,
    /// Read-only access to the parent images of clones.
    Parents,
}

/// Returns `caps` with every grant added that a daemon needs and lacks. Existing grants are kept.
pub fn with_required_caps(caps: &Caps, lus_pool: &str, places: &[(PoolNamespace, PoolAccess)]) -> Caps {
    let mut caps = caps.clone();
    for wanted in MON {
        let mon = caps.entry("mon".to_owned()).or_default();
        if !monitor_allows(mon, wanted) {
            add(mon, wanted);
        }
    }
    let mgr = caps.entry("mgr".to_owned()).or_default();
    if !monitor_allows(mgr, MGR) {
        add(mgr, MGR);
    }
    let osd = caps.entry("osd".to_owned()).or_default();
    for (place, used) in places {
        if !osd_allows(osd, place, *used) {
            let profile = if *used == PoolAccess::Images { "rbd" } else { "rbd-read-only" };
            let namespace = match place.namespace.as_str() {
                "" => String::new(),
                namespace => format!(" namespace={}", quoted(namespace)),
            };
            add(osd, &format!("profile {profile} pool={}{namespace}", quoted(&place.pool)));
        }
    }
    if ["", SECRETS_NAMESPACE]
        .iter()
        .any(|space| !osd_allows(osd, &PoolNamespace::new(lus_pool, *space), PoolAccess::Images))
    {
        add(osd, &format!("allow rwx pool={}", quoted(lus_pool)));
    }
    caps
}

/// Whether the OSD cap string `osd` grants the kind of access in `used` to the pool and namespace `place`.
///
/// A grant in an unrecognized form is assumed to be sufficient: this check is advisory, and the OSD has the final say.
pub fn osd_allows(osd: &str, place: &PoolNamespace, used: PoolAccess) -> bool {
    grants(osd).iter().any(|grant| {
        let grant: Vec<&str> = grant.iter().map(String::as_str).collect();
        grant_covers(&grant, place) && grant_suffices(&grant, used)
    })
}

fn grant_covers(grant: &[&str], place: &PoolNamespace) -> bool {
    let after = |word: &str| {
        let at = grant.iter().position(|token| *token == word)?;
        grant.get(at + 1).copied()
    };
    let in_pool = after("pool").is_none_or(|granted| granted == place.pool);
    let in_namespace = match after("namespace") {
        None => true,
        Some(granted) => match granted.strip_suffix('*') {
            Some(prefix) => place.namespace.starts_with(prefix),
            None => granted == place.namespace,
        },
    };
    // A grant limited to an object prefix is not enough to use an image.
    in_pool && in_namespace && after("object_prefix").is_none()
}

fn grant_suffices(grant: &[&str], used: PoolAccess) -> bool {
    match grant {
        ["profile", "rbd-read-only", ..] => used == PoolAccess::Parents,
        ["profile", profile, ..] => *profile == "rbd",
        ["allow", rest @ ..] => rest.iter().any(|token| {
            matches!(*token, "*" | "all")
                || is_permissions(token) && ['r', 'w', 'x'].iter().all(|right| token.contains(*right))
        }),
        _ => true,
    }
}

/// Whether `token` is a permission string made up of `r`, `w` and `x`, as opposed to a name.
fn is_permissions(token: &str) -> bool {
    token.len() <= 3 && token.chars().all(|c| "rwx".contains(c))
}

/// Whether a monitor or manager cap string includes `wanted` (one of [`MON`] or [`MGR`]) in any spelling that Ceph
/// accepts.
fn monitor_allows(cap: &str, wanted: &str) -> bool {
    grants(cap).iter().any(|grant| {
        let grant: Vec<&str> = grant.iter().map(String::as_str).collect();
        match grant.as_slice() {
            ["allow", "*"] => true,
            ["profile" | "allow", "rbd"] | ["allow", "profile", "rbd"] => wanted == "profile rbd",
            ["allow", rights] => wanted == "allow r" && is_permissions(rights) && rights.contains('r'),
            _ => false,
        }
    })
}

/// Splits a cap string into grants, and each grant into words. `=` acts as a separator, and quotes are removed.
fn grants(cap: &str) -> Vec<Vec<String>> {
    let (mut all, mut grant, mut word): (Vec<Vec<String>>, Vec<String>, Option<String>) = Default::default();
    let mut quote = None;
    for c in cap.chars() {
        match quote {
            Some(end) if c == end => quote = None,
            Some(_) => word.get_or_insert_default().push(c),
            None if matches!(c, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            None if matches!(c, ',' | ';' | '=') || c.is_whitespace() => {
                grant.extend(word.take());
                if matches!(c, ',' | ';') {
                    all.push(std::mem::take(&mut grant));
                }
            }
            None => word.get_or_insert_default().push(c),
        }
    }
    grant.extend(word);
    all.push(grant);
    all.retain(|grant| !grant.is_empty());
    all
}

fn add(cap: &mut String, grant: &str) {
    if !cap.trim().is_empty() {
        cap.push_str(", ");
    }
    cap.push_str(grant);
}

/// Quotes a name if Ceph's cap grammar requires it.
fn quoted(name: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    match name.chars().all(plain) && !name.is_empty() {
        true => name.to_owned(),
        false if name.contains('"') => format!("'{name}'"),
        false => format!("\"{name}\""),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn images(osd: &str, pool: &str, namespace: &str) -> bool {
        osd_allows(osd, &PoolNamespace::new(pool, namespace), PoolAccess::Images)
    }

    #[test]
    fn image_access_needs_rwx_or_profile_rbd_on_the_images_pool_and_namespace() {
        for cap in [
            "profile rbd",
            "profile rbd pool=rbd",
            "profile rbd pool=other, profile rbd pool=rbd",
            "allow rwx pool=.lus, profile rbd pool = rbd",
            "allow *",
            "allow rwx",
            "allow rwx pool=rbd",
            "allow pool rbd rwx",
            "allow rwx pool=\"rbd\"",
            "allow rwx pool rbd; allow r pool .lus",
            "allow rwx tag rbd *=*",
            "profile rbd pool=rbd namespace=\"\"",
            "profile rbd pool=rbd namespace=*",
        ] {
            assert!(images(cap, "rbd", ""), "{cap}");
            assert!(osd_allows(cap, &PoolNamespace::new("rbd", ""), PoolAccess::Parents), "{cap}");
        }
        for cap in [
            "",
            "allow rwx pool=.lus",
            "profile rbd pool=rbd2",
            "profile rbd-read-only pool=rbd",
            "allow r pool=rbd",
            "allow rw pool=rbd",
            "allow r",
            "allow class-read pool=rbd",
            "allow rwx pool=rbd object_prefix rbd_children",
            "profile rbd pool=rbd namespace=a",
        ] {
            assert!(!images(cap, "rbd", ""), "{cap}");
        }
        assert!(osd_allows(
            "profile rbd-read-only pool=rbd",
            &PoolNamespace::new("rbd", ""),
            PoolAccess::Parents
        ));
        assert!(images("profile rbd pool=rbd namespace=a", "rbd", "a"));
        assert!(images("profile rbd pool=rbd", "rbd", "a"));
        assert!(images("profile rbd pool=rbd namespace=a*", "rbd", "ab"));
        assert!(!images("profile rbd pool=rbd namespace=b", "rbd", "a"));
    }

    #[test]
    fn new_ceph_user_gets_mon_mgr_and_osd_caps_for_the_image_pools_and_the_map_pool() {
        let places = [
            (PoolNamespace::new("rbd", ""), PoolAccess::Images),
            (PoolNamespace::new("rbd", "blue"), PoolAccess::Images),
            (PoolNamespace::new("ssd", "blue"), PoolAccess::Images),
            (PoolNamespace::new("golden", ""), PoolAccess::Parents),
        ];
        let caps = with_required_caps(&Caps::new(), ".lus", &places);
        assert_eq!(caps["mon"], "profile rbd, allow r");
        assert_eq!(caps["mgr"], "profile rbd");
        assert_eq!(
            caps["osd"],
            "profile rbd pool=rbd, profile rbd pool=ssd namespace=blue, profile rbd-read-only pool=golden, allow rwx pool=.lus"
        );
    }

    #[test]
    fn existing_caps_are_kept_and_missing_ones_appended() {
        let caps_of = |mon: &str, osd: &str| -> Caps {
            [("mon", mon), ("mgr", "profile rbd"), ("osd", osd)]
                .map(|(s, c)| (s.to_owned(), c.to_owned()))
                .into()
        };
        let rbd = [(PoolNamespace::new("rbd", ""), PoolAccess::Images)];
        // Earlier versions of vstart and of the manual set up these caps. They are sufficient, so nothing is appended.
        for sufficient in [
            caps_of(
                "allow profile rbd, allow r, allow command 'config-key get' with key prefix 'lus/'",
                "profile rbd pool=rbd, allow rwx pool=.lus",
            ),
            caps_of("profile rbd, allow r", "profile rbd pool=rbd, allow rwx pool=.lus"),
            caps_of("allow *", "allow *"),
        ] {
            assert_eq!(with_required_caps(&sufficient, ".lus", &rbd), sufficient);
        }
        let insufficient = caps_of("allow r", "allow rwx pool=.lus namespace=\"\"");
        let caps = with_required_caps(&insufficient, ".lus", &rbd);
        assert_eq!(caps["mon"], "allow r, profile rbd");
        assert_eq!(
            caps["osd"],
            "allow rwx pool=.lus namespace=\"\", profile rbd pool=rbd, allow rwx pool=.lus"
        );
    }

    #[test]
    fn suggested_lus_init_names_a_non_default_map_pool_and_lus_daemon_auth_names_image_pools() {
        assert_eq!(init_command(".lus"), "lus init");
        assert_eq!(init_command("maps"), "lus --lus-pool maps init");
        assert_eq!(auth_command("client.lus.a", ".lus", &[]), "lus daemon auth a");
        assert_eq!(
            auth_command("a", ".lus", &[PoolNamespace::new("ssd", "blue")]),
            "lus daemon auth a --pool ssd/blue"
        );
    }

    proptest! {
        #[test]
        fn adding_required_caps_is_idempotent(
            mon in "[a-z=,; *]{0,40}",
            osd in "(allow|profile|rwx|rbd|pool|namespace|[=,;*]| ){0,16}",
            pool in "[a-z .\"-]{1,8}",
            namespace in "[a-z]{0,3}",
        ) {
            let existing: Caps = [("mon".to_owned(), mon), ("osd".to_owned(), osd)].into();
            let places = [(PoolNamespace::new(pool, namespace), PoolAccess::Images)];
            let once = with_required_caps(&existing, ".lus", &places);
            prop_assert!(osd_allows(&once["osd"], &places[0].0, PoolAccess::Images));
            prop_assert!(once["osd"].starts_with(&existing["osd"]) && once["mon"].starts_with(&existing["mon"]));
            prop_assert_eq!(with_required_caps(&once, ".lus", &places), once);
        }
    }
}
