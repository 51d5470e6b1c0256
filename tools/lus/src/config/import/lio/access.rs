//! Translates LIO's access rules (portal groups, ACLs, demo mode, CHAP) into targets, hosts and LUNs.
//!
//! LIO controls access per portal group, and a host with an ACL does not see the LUNs of demo mode. LUS controls access
//! per target, and every host sees the target-wide LUNs.
//!
//! Invariant: with a given name and secret, an initiator can read or write a disk only if it could in LIO. Access that
//! cannot be imported without breaking this is left out, with a note.

use std::collections::{BTreeMap, HashMap, HashSet};

use lus_map::{ImageSpec, Iqn, Secret, Subject, command};

use super::portal_groups::add_target;
use super::{Auth, PortalGroup, Target};
use crate::config::import::plan::{Plan, auth_command};

/// The images of the imported disks, by the path of their storage object.
type Images = HashMap<String, ImageSpec>;
/// The LUNs that an initiator sees, by number and path of the storage object. The value is true for a writable LUN.
type View<'a> = BTreeMap<(u64, &'a str), bool>;

/// The access that one portal group grants to the host of one ACL, or in demo mode to all other initiators.
struct Grant<'a> {
    tag: u64,
    auth: &'a Auth,
    requires_chap: bool,
    /// The entries of a [`View`].
    luns: Vec<((u64, &'a str), bool)>,
}

/// The grants of one target.
struct Grants<'a> {
    target: Iqn,
    portal_groups: usize,
    demo: Vec<Grant<'a>>,
    /// By normalized initiator name.
    acls: BTreeMap<String, Vec<Grant<'a>>>,
}

/// Adds LIO's targets to the import plan, with their hosts, CHAP secrets and LUNs.
pub(super) fn import(plan: &mut Plan, images: &Images, targets: &[Target]) {
    let mut all = Vec::new();
    for found in targets {
        let Some((target, groups)) = add_target(plan, found) else { continue };
        let mut grants =
            Grants { target, portal_groups: groups.len(), demo: Vec::new(), acls: BTreeMap::new() };
        groups.into_iter().for_each(|group| grants.add(plan, group));
        all.push(grants);
    }
    let grants = all.iter().flat_map(|grants| grants.demo.iter().chain(grants.acls.values().flatten()));
    let written = grants.flat_map(|grant| &grant.luns).filter(|(_, writable)| *writable);
    let mut import = Import { plan, images, written: written.map(|((_, disk), _)| *disk).collect() };
    all.iter().for_each(|grants| import.target(grants));
}

impl<'a> Grants<'a> {
    /// Adds the grants of a portal group. A missing attribute has the kernel's default.
    fn add(&mut self, plan: &mut Plan, group: &'a PortalGroup) {
        let (tag, attributes) = (group.tag, &group.attributes);
        let requires_chap = attributes.number("authentication") != Some(0);
        let disks: BTreeMap<u64, &str> =
            group.luns.iter().map(|lun| (lun.index, &lun.storage_object[..])).collect();
        if group.is_open() {
            let writable = attributes.number("demo_mode_write_protect") == Some(0);
            let luns = disks.iter().map(|(number, disk)| ((*number, *disk), writable)).collect();
            // Older kernels reject AuthMethod=None unless the portal group lists it.
            let offers_none =
                group.parameters.text("AuthMethod").is_none_or(|methods| methods.contains("None"));
            let requires_chap = requires_chap || (!offers_none && group.auth.credentials().is_some());
            self.demo.push(Grant { tag, auth: &group.auth, requires_chap, luns });
        }
        let write_protect = attributes.is_on("prod_mode_write_protect");
        for acl in &group.node_acls {
            let mut luns = Vec::new();
            for mapped in &acl.mapped_luns {
                let writable = !mapped.write_protect.map_or(write_protect, |on| on.0);
                match disks.get(&mapped.tpg_lun) {
                    Some(disk) => luns.push(((mapped.index, *disk), writable)),
                    None => plan.skip(
                        format!(
                            "LUN {} of target '{}' for host '{}'",
                            mapped.index, self.target, acl.node_wwn
                        ),
                        format!("portal group {tag} has no LUN {}; the file may be damaged", mapped.tpg_lun),
                    ),
                }
            }
            // An ACL's `authentication` value of -1 means that the portal group's setting applies.
            let requires_chap = acl.attributes.number("authentication").map_or(requires_chap, |on| on != 0);
            let grant = Grant { tag, auth: &acl.auth, requires_chap, luns };
            let name = Iqn::normalize(&acl.node_wwn);
            plan.report_spelling("host", &acl.node_wwn, &name);
            self.acls.entry(name).or_default().push(grant);
        }
    }
}

/// The LUNs that any of `grants` has, writable if any lets the initiator write.
fn union<'a>(grants: impl IntoIterator<Item = &'a Grant<'a>>) -> View<'a> {
    let mut view = View::new();
    for (lun, writable) in grants.into_iter().flat_map(|grant| &grant.luns) {
        *view.entry(*lun).or_default() |= writable;
    }
    view
}

struct Import<'a> {
    plan: &'a mut Plan,
    images: &'a Images,
    /// The storage objects that some initiator could write. The other mapped ones become read-only LUs.
    written: HashSet<&'a str>,
}

impl Import<'_> {
    fn target(&mut self, grants: &Grants<'_>) {
        let target = &grants.target;
        let demo = self.add_secret(Subject::Target(target.clone()), &grants.demo);
        let demo: Vec<View<'_>> = demo.into_iter().map(|grant| union([grant])).collect();
        let mut hosts = Vec::new();
        for (name, acls) in &grants.acls {
            let host = self.plan.host(target, name);
            let view = match &host {
                Some(host) => union(self.add_secret(Subject::Host(target.clone(), host.clone()), acls)),
                None => union(acls),
            };
            hosts.push((name, host, view));
        }
        for (lun @ (number, disk), writable) in union(&grants.demo) {
            let lacks = |view: &View<'_>| view.get(&lun) < Some(&writable);
            let why = if demo.len() < grants.portal_groups || demo.iter().any(lacks) {
                "only some portal groups gave this access, and LUS serves a target at all portals".to_owned()
            } else if let Some((name, ..)) = hosts.iter().find(|(.., view)| lacks(view)) {
                format!("host '{name}' would get it too, although its ACL gave it less or another LUN")
            } else if !writable && self.written.contains(disk) {
                "it was read-only, while other hosts write the disk".to_owned()
            } else {
                self.add_lun(target, None, lun, writable);
                continue;
            };
            let image = self.images.get(disk).map_or("POOL/IMAGE".to_owned(), ToString::to_string);
            let map = command!(
                "lus host add {} HOST && lus lun map {} {} --lun {} --host HOST",
                target,
                target,
                image,
                number
            );
            self.plan.skip(
                format!("LUN {number} of target '{target}' for initiators without an ACL, {disk}"),
                format!(
                    "{why}; for each host that needs it: {map}{}",
                    if writable { "" } else { " --read-only" }
                ),
            );
        }
        for (_, host, view) in hosts {
            let Some(host) = host else { continue };
            view.into_iter().for_each(|(lun, writable)| self.add_lun(target, Some(&host), lun, writable));
        }
    }

    fn add_lun(&mut self, target: &Iqn, host: Option<&Iqn>, (number, disk): (u64, &str), writable: bool) {
        let Some(image) = self.images.get(disk) else {
            return self.plan.lun_without_disk(target, host, number, disk, !writable);
        };
        match host {
            _ if writable => {}
            Some(host) if self.written.contains(disk) => {
                return self.plan.read_only_lun(target, host, number, image);
            }
            _ => self.plan.disks.get_mut(image).into_iter().for_each(|disk| disk.read_only = true),
        }
        self.plan.lun(target, host, number, image);
    }

    /// Imports one secret for `subject`, and returns the grants that LIO gave to an initiator with that secret.
    fn add_secret<'g>(&mut self, subject: Subject, grants: &'g [Grant<'g>]) -> Vec<&'g Grant<'g>> {
        let stored = || grants.iter().filter_map(|grant| Some((grant, grant.auth.credentials()?)));
        let required = stored().find(|(grant, _)| grant.requires_chap);
        if let Some((_, given)) = &required {
            self.plan.add_chap(subject.clone(), given);
        } else if !grants.is_empty() && grants.iter().all(|grant| grant.requires_chap) {
            self.plan.lock_out(subject, "", "LIO required a secret but had none");
            return grants.iter().collect();
        } else if let Some((grant, given)) = stored().next() {
            // LIO accepted logins with and without this secret, and LUS must choose. A host probably uses the secret of
            // its own ACL, but nothing says that all initiators of demo mode know the shared one.
            if matches!(subject, Subject::Host(..))
                && Secret::new(grant.auth.chap_password.as_bytes()).is_ok()
            {
                self.plan.add_chap(subject.clone(), &given);
            } else {
                let set = auth_command(&subject, "set") + &command!(" --chap-name={} -i FILE", given.name);
                self.plan.skip(
                    format!("the secret of {subject}"),
                    format!("LIO did not require it. Hosts that insist on CHAP cannot log in until you require it: {set}"),
                );
            }
        }
        if grants.iter().any(|grant| !grant.requires_chap) {
            self.report_required_secret(&subject);
        }
        let secret = |grant: &Grant<'g>| (&grant.auth.chap_userid, &grant.auth.chap_password);
        let imported = required.map(|(grant, _)| secret(grant));
        let (admitted, refused): (Vec<_>, Vec<_>) =
            grants.iter().partition(|grant| !grant.requires_chap || Some(secret(grant)) == imported);
        for grant in refused {
            self.plan.skip(
                format!("the LUNs and the secret of {subject} in portal group {}", grant.tag),
                "that group required another secret, and LUS has only one; add missing LUNs with: lus lun map",
            );
        }
        admitted
    }

    /// Notes that `subject` now needs a secret, if so. LIO admitted it without one.
    fn report_required_secret(&mut self, subject: &Subject) {
        if self.plan.chap.contains_key(subject) {
            let remove = auth_command(subject, "rm");
            self.plan.skip(
                format!("a login without the secret of {subject}"),
                format!("LIO did not require the secret, but LUS does; to remove it: {remove}"),
            );
        } else if let Subject::Host(target, _) = subject
            && self.plan.chap.contains_key(&Subject::Target(target.clone()))
        {
            let why = "LIO let it log in without a secret; LUS requires the target's secret";
            self.plan.change(format!("CHAP of {subject}"), why);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::{Value, json};

    use super::*;
    use crate::config::import::plan::ChapSetting;

    const HOST: &str = "iqn.1994-05.com.redhat:web1";

    fn plan_of(groups: &[Value]) -> Plan {
        let disk = |n| json!({"name": format!("d{n}"), "plugin": "block", "dev": format!("/dev/rbd/rbd/d{n}"), "wwn": format!("{n}")});
        let target = json!({"wwn": "iqn.2022-00.com.example:t", "fabric": "iscsi", "tpgs": groups});
        super::super::plan(&json!({"storage_objects": [disk(0), disk(1)], "targets": [target]}).to_string())
            .unwrap()
    }

    /// A LIO portal group with two disks. `demo` enables demo mode, and `acl` maps disks to [`HOST`]. In both,
    /// `Some(true)` means write-protected, `Some(false)` writable, and `None` no access.
    fn group(demo: Option<bool>, acl: Option<[Option<bool>; 2]>) -> Value {
        let luns = [0, 1].map(|n| json!({"index": n, "storage_object": format!("/backstores/block/d{n}")}));
        let acls = acl.map(|disks| {
            let mapped =
                (0..2).filter_map(|n| Some(json!({"index": n, "tpg_lun": n, "write_protect": disks[n]?})));
            json!({"node_wwn": HOST, "mapped_luns": mapped.collect::<Vec<_>>()})
        });
        let attributes = json!({"authentication": 0, "generate_node_acls": demo.is_some(), "demo_mode_write_protect": demo.unwrap_or(true)});
        json!({"attributes": attributes, "luns": luns, "node_acls": Vec::from_iter(acls)})
    }

    fn with(mut group: Value, field: &str, value: Value) -> Value {
        group[field] = value;
        group
    }

    fn notes(plan: &Plan) -> String {
        format!("{:?} {:?}", plan.skipped, plan.changes)
    }

    #[test]
    fn a_disabled_portal_group_gives_no_access() {
        let plan = plan_of(&[
            group(None, Some([Some(false), None])),
            with(group(Some(false), None), "enable", json!(false)),
        ]);
        assert!(plan.luns.len() == 1 && plan.targets.values().all(|open| !open));
        assert!(notes(&plan).contains("it was disabled"));
    }

    #[test]
    fn import_reports_that_portal_addresses_change_unless_lio_listened_on_all_addresses() {
        let reported = |portals| notes(&plan_of(&[with(group(Some(false), None), "portals", portals)]));
        assert!(reported(json!([{"ip_address": "192.0.2.1"}])).contains("only at 192.0.2.1"));
        assert!(reported(json!([])).contains("no portal"));
        assert!(!reported(json!([{"ip_address": "[::0]"}])).contains("portal"));
    }

    #[test]
    fn lio_portal_group_with_no_portal_or_only_loopback_gives_remote_hosts_no_access() {
        let at = |portals| with(group(Some(false), None), "portals", portals);
        let local = at(json!([{"ip_address": "127.0.0.1"}]));
        assert!(plan_of(&[at(json!([]))]).luns.is_empty());
        assert!(plan_of(&[local.clone(), group(None, None)]).targets.values().all(|open| !open));
        assert_eq!(plan_of(&[local]).allow.len(), 1);
    }

    #[test]
    fn custom_ports_iser_and_login_parameters_are_reported_as_not_imported() {
        let iser = with(
            group(None, None),
            "portals",
            json!([{"ip_address": "0.0.0.0", "port": 3261, "iser": true}]),
        );
        let reported = notes(&plan_of(&[with(
            iser,
            "parameters",
            json!({"DataDigest": "CRC32C", "MaxConnections": "1"}),
        )]));
        assert!(reported.contains("instead of DataDigest=CRC32C, iser=true, port=3261"), "{reported}");
    }

    const SECRETS: [&str; 2] = ["the-first-secret", "the-second-secret"];

    /// Makes the LIO portal group require CHAP if `required`. If `secret` is given, sets the password of the group and
    /// of its ACL to the entry of [`SECRETS`] with that index.
    fn with_secret(mut group: Value, required: bool, secret: Option<usize>) -> Value {
        group["attributes"]["authentication"] = json!(required);
        for path in ["", "/node_acls/0"] {
            if let (Some(holder), Some(secret)) = (group.pointer_mut(path), secret) {
                holder["chap_userid"] = json!("user");
                holder["chap_password"] = json!(SECRETS[secret]);
            }
        }
        group
    }

    #[test]
    fn host_secret_is_imported_but_target_secret_is_not_if_lio_did_not_require_chap() {
        let optional = with_secret(group(Some(false), Some([Some(false); 2])), false, Some(0));
        let plan = plan_of(std::slice::from_ref(&optional));
        assert!(matches!(Vec::from_iter(plan.chap.keys())[..], [Subject::Host(..)]));
        assert!(notes(&plan).contains("lus target auth set") && notes(&plan).contains("lus host auth rm"));
        assert_eq!(plan_of(&[with(optional, "parameters", json!({"AuthMethod": "CHAP"}))]).chap.len(), 2);
    }

    #[test]
    fn omitted_lio_settings_default_to_required_chap_and_the_portal_groups_write_protection() {
        let mut group =
            with(group(None, Some([None; 2])), "attributes", json!({"prod_mode_write_protect": 1}));
        group["node_acls"][0]["mapped_luns"] =
            json!([{"index": 0, "tpg_lun": 0}, {"index": 1, "tpg_lun": 9}]);
        let plan = plan_of(&[group]);
        assert_eq!(Vec::from_iter(plan.chap.values()), [&ChapSetting::LockedOut]);
        assert!(plan.disks.values().next().unwrap().read_only && notes(&plan).contains("has no LUN 9"));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2000, failure_persistence: None, rng_seed: RngSeed::Fixed(60), ..ProptestConfig::default()
        })]

        /// Access levels are compared in this order: `None` (no LUN) < `Some(false)` (read) < `Some(true)` (write).
        #[test]
        fn import_never_widens_access_and_reports_any_loss_of_access(
            groups in prop::collection::vec(
                (any::<(Option<bool>, Option<[Option<bool>; 2]>, bool)>(), prop::option::of(0..2usize)), 1..4),
            (is_named, disk, secret) in (any::<bool>(), 0..2usize, prop::option::of(0..2usize)),
        ) {
            let json = groups.iter().map(|((demo, acl, required), secret)| with_secret(group(*demo, *acl), *required, *secret));
            let plan = plan_of(&json.collect::<Vec<_>>());
            let before = groups.iter().map(|((demo, acl, required), stored)| {
                let protected = acl.filter(|_| is_named).map_or(*demo, |disks| disks[disk])?;
                (!required || (stored.is_some() && *stored == secret)).then_some(!protected)
            });
            let (most, least) = (before.clone().max().unwrap(), before.min().unwrap());

            let (target, open) = plan.targets.first_key_value().unwrap();
            let host: Iqn = if is_named { HOST } else { "iqn.1994-05.com.redhat:other" }.parse().unwrap();
            let own = plan.chap.get(&Subject::Host(target.clone(), host.clone()));
            let is_authenticated = match own.or(plan.chap.get(&Subject::Target(target.clone()))) {
                Some(ChapSetting::Kept { initiator, .. }) => secret.is_some_and(|it| SECRETS[it].as_bytes() == initiator.secret().expose()),
                other => other.is_none(),
            };
            let is_admitted = is_authenticated && (*open || plan.hosts.contains(&(target.clone(), host.clone())));
            let seen = plan.luns.iter().filter(|((_, of, _), image)| {
                is_admitted && image.to_string() == format!("rbd/d{disk}") && of.as_ref().is_none_or(|of| *of == host)
            });
            let after = seen.map(|(key, image)| !plan.read_only_luns.contains(key) && !plan.disks[image].read_only).max();

            // An initiator without an ACL may have been able to reach only one portal group, so it must get no more
            // than the most restrictive group gave it.
            let limit = if is_named { most } else { least };
            let reported = notes(&plan);
            prop_assert!(after <= limit, "{}", reported);
            let is_named_loss = [&format!("block/d{disk}"), "another secret", "without the secret", "without a secret", "had none"]
                .iter().any(|words| reported.contains(words));
            prop_assert!(after == most || is_named_loss, "{}", reported);
        }
    }
}
