//! Renders the LUS map and the CHAP secrets in ceph-iscsi's configuration format, version 11.

use std::net::IpAddr;

use lus_map::{
    Backend, Chap, GroupName, HostGroup, ImageSpec, Iqn, Lu, LuId, Lun, LusMap, Secrets, Subject, Target,
};
use serde_json::{Map, Value, json};

use super::gateway::{GATEWAY, addresses, ip_list};
use super::mappings::{is_placeholder, target_luns};
use super::settings::{BACKSTORE, CONFIG_VERSION};

/// The complete configuration, as returned by `api/config`.
pub(super) fn config(map: &LusMap, secrets: Option<&Secrets>) -> Value {
    let addresses = addresses(map);
    let disks: Map<String, Value> =
        rbd_lus(map).map(|(lu, image)| (image.to_string(), disk(lu, image))).collect();
    let targets: Map<String, Value> = iscsi_targets(map)
        .map(|found| (found.iqn.to_string(), target(map, secrets, found, &addresses)))
        .collect();
    let gateway =
        json!({"active_luns": disks.len(), "created": map.meta().created, "updated": map.modified()});
    json!({
        "version": CONFIG_VERSION,
        "epoch": map.epoch(),
        "created": map.meta().created,
        "updated": map.modified(),
        "discovery_auth": auth(secrets, &Subject::Discovery),
        "gateways": {GATEWAY: gateway},
        "disks": disks,
        "targets": targets,
    })
}

/// The targets without the NVMe subsystems, which the clients of this API would treat as iSCSI targets.
fn iscsi_targets(map: &LusMap) -> impl Iterator<Item = &Target> {
    map.targets().filter(|target| !target.iqn.is_nqn())
}

/// The RBD-backed LUs, each with its image.
pub(super) fn rbd_lus(map: &LusMap) -> impl Iterator<Item = (&Lu, &ImageSpec)> {
    map.lus().filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, .. } => Some((lu, image)),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    })
}

/// Renders one LU in ceph-iscsi's configuration format. For an image in a namespace, the `image` field is
/// `NAMESPACE/IMAGE`, so that prefixing the pool gives the full image spec.
pub(super) fn disk(lu: &Lu, image: &ImageSpec) -> Value {
    let name = match image.namespace() {
        "" => image.image().to_owned(),
        namespace => format!("{namespace}/{}", image.image()),
    };
    json!({
        "allocating_host": GATEWAY,
        "backstore": BACKSTORE,
        "backstore_object_name": image.to_string(),
        "controls": {},
        "created": lu.created,
        "image": name,
        "owner": GATEWAY,
        "pool": image.pool(),
        "pool_id": lu.pool_id,
        "updated": lu.created,
        "wwn": wwn(lu),
    })
}

/// The value of a disk's `wwn` field, with which an API client can recreate the LU with the same SCSI identity: the
/// LU's id if its WWN is not stored and follows from that id, otherwise the WWN.
fn wwn(lu: &Lu) -> String {
    match (&lu.wwn, lu.id.default_wwn()) {
        (None, None) => lu.id.to_string(),
        (stored, _) => crate::lu::wwn_of(&lu.id, stored.as_ref()),
    }
}

fn target(map: &LusMap, secrets: Option<&Secrets>, target: &Target, addresses: &[IpAddr]) -> Value {
    let iqn = &target.iqn;
    let hosts = map.hosts(iqn).filter(|host| !is_placeholder(&host.initiator));
    let clients: Map<String, Value> = hosts
        .map(|host| {
            let luns = client_luns(map, iqn, &host.initiator);
            let group = host.group.as_ref().map_or("", GroupName::as_str);
            let auth = auth(secrets, &Subject::Host(iqn.clone(), host.initiator.clone()));
            (host.initiator.to_string(), json!({"auth": auth, "group_name": group, "luns": luns}))
        })
        .collect();
    let groups: Map<String, Value> =
        map.groups(iqn).map(|found| (found.name.to_string(), group(map, found))).collect();
    json!({
        "acl_enabled": !target.open,
        "auth": auth(secrets, &Subject::Target(iqn.clone())),
        "clients": clients,
        "controls": {},
        "created": target.created,
        "disks": luns(map, target_luns(map, iqn).into_iter()),
        "groups": groups,
        "ip_list": ip_list(map, iqn),
        "portals": portals(addresses),
        "updated": target.created,
    })
}

/// The LUs that a host sees, with their LUNs.
pub(super) fn client_luns(map: &LusMap, target: &Iqn, host: &Iqn) -> Map<String, Value> {
    luns(map, map.view(target, host).map(|(lun, lu)| (lu.id, lun)))
}

/// The configuration entry of a host group.
pub(super) fn group(map: &LusMap, group: &HostGroup) -> Value {
    let disks = luns(map, group.luns.iter().map(|it| (it.lu, it.lun)));
    let members = map.members(&group.target, &group.name).filter(|host| !is_placeholder(&host.initiator));
    let members: Vec<&Iqn> = members.map(|host| &host.initiator).collect();
    json!({"members": members, "disks": disks, "created": group.created})
}

/// Renders a target's `portals` entry in ceph-iscsi's configuration format, in which the whole LUS cluster appears as
/// one gateway with all portal addresses.
pub(super) fn portals(addresses: &[IpAddr]) -> Value {
    json!({GATEWAY: {
        "gateway_ip_list": addresses,
        "inactive_portal_ips": [],
        "portal_ip_addresses": addresses,
        "tpgs": 1,
    }})
}

/// Builds an object that maps image names to LUNs. LUs without an RBD image are omitted.
fn luns(map: &LusMap, numbers: impl Iterator<Item = (LuId, Lun)>) -> Map<String, Value> {
    let named = numbers.filter_map(|(id, lun)| match &map.lu(&id)?.backend {
        Backend::Rbd { image, .. } => Some((image.to_string(), json!({"lun_id": lun, "owner": GATEWAY}))),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    });
    named.collect()
}

/// The CHAP names and secrets of `subject` (a host, a target or discovery). Unset values are empty strings.
fn auth(secrets: Option<&Secrets>, subject: &Subject) -> Value {
    let chap = secrets.and_then(|secrets| secrets.chap(subject));
    let text = |credentials: Option<&lus_map::Credentials>| {
        let secret = credentials.map(|it| String::from_utf8_lossy(it.secret().expose()).into_owned());
        (credentials.map_or("", |it| it.name()).to_owned(), secret.unwrap_or_default())
    };
    let (name, secret) = text(chap.map(|chap: &Chap| &chap.initiator));
    let (own_name, own_secret) = text(chap.and_then(|chap| chap.target.as_ref()));
    json!({
        "username": name,
        "password": secret,
        "password_encryption_enabled": false,
        "mutual_username": own_name,
        "mutual_password": own_secret,
        "mutual_password_encryption_enabled": false,
    })
}

/// The IQNs of all targets.
pub(super) fn target_names(map: &LusMap) -> Vec<Iqn> {
    iscsi_targets(map).map(|target| target.iqn.clone()).collect()
}

#[cfg(test)]
mod tests {
    use lus_map::change::lun::MapLun;
    use lus_map::{Credentials, Logins, Secret, Timestamp, change};

    use super::super::mappings;
    use super::*;
    use crate::testing::{empty, then, with_daemon, with_lu};

    const TARGET: &str = "iqn.2026-11.com.example:store";
    const WEB: &str = "iqn.1994-05.com.redhat:web1";

    fn sample() -> LusMap {
        let (target, web): (Iqn, Iqn) = (TARGET.parse().unwrap(), WEB.parse().unwrap());
        let map = with_lu(&with_lu(&with_daemon(&empty(), "a", 1), 1), 2);
        let map = then(&map, |map, origin| change::target::create(map, origin, &target, false));
        let map = then(&map, |map, origin| change::host::add(map, origin, &target, &web));
        let request = MapLun {
            target: target.clone(),
            lu: "rbd/1".parse().unwrap(),
            lun: Lun::new(5),
            host: Some(web),
            deleted: false,
            read_only: false,
        };
        let map = then(&map, |map, origin| change::lun::map(map, origin, &request, &Logins::default()));
        let other = "rbd/2".parse().unwrap();
        then(&map, |map, origin| {
            mappings::add_to_target(map, origin, &target, &other, Lun::new(7), &Logins::default())
        })
    }

    #[test]
    fn api_config_lists_disks_portals_clients_luns_and_chap_in_ceph_iscsi_format() {
        let secret = |text: &[u8]| Secret::new(text).unwrap();
        let chap = Chap {
            initiator: Credentials::new("web-host-1", secret(b"secret-of-web1")).unwrap(),
            target: Some(Credentials::new("the-target", secret(b"secret-of-disk")).unwrap()),
            changed: Timestamp(0),
        };
        let subject = Subject::Host(TARGET.parse().unwrap(), WEB.parse().unwrap());
        let secrets = Secrets::new([0; 32]).set(&subject, chap).unwrap();
        let config = config(&sample(), Some(&secrets));
        assert_eq!(config["version"], 11);
        assert_eq!(config["disks"]["rbd/1"]["image"], "1");
        assert_eq!(config["disks"]["rbd/1"]["wwn"], "00000000-0000-0000-0000-000000000001");
        let target = &config["targets"][TARGET];
        assert_eq!(target["acl_enabled"], true);
        assert_eq!(target["ip_list"], json!(["192.0.2.1"]));
        assert_eq!(target["portals"][GATEWAY]["portal_ip_addresses"], json!(["192.0.2.1"]));
        assert_eq!(
            (&target["disks"]["rbd/1"]["lun_id"], &target["disks"]["rbd/2"]["lun_id"]),
            (&json!(5), &json!(7))
        );
        assert_eq!(
            target["clients"].as_object().unwrap().keys().collect::<Vec<_>>(),
            [WEB],
            "the placeholder host is hidden"
        );
        let client = &target["clients"][WEB];
        assert_eq!(client["luns"], json!({"rbd/1": {"lun_id": 5, "owner": GATEWAY}}));
        assert_eq!(
            (&client["auth"]["username"], &client["auth"]["password"]),
            (&json!("web-host-1"), &json!("secret-of-web1"))
        );
        assert_eq!(client["auth"]["mutual_password"], "secret-of-disk");
        assert_eq!((&client["group_name"], &target["groups"]), (&json!(""), &json!({})));
        assert_eq!(
            (&target["auth"]["username"], &config["discovery_auth"]["password"]),
            (&json!(""), &json!(""))
        );
    }

    #[test]
    fn rest_api_config_lists_the_hosts_and_luns_of_a_host_group() {
        let (target, web): (Iqn, Iqn) = (TARGET.parse().unwrap(), WEB.parse().unwrap());
        let (name, units) = ("esx".parse().unwrap(), ["rbd/1".parse().unwrap(), "rbd/2".parse().unwrap()]);
        let map = then(&sample(), |map, origin| {
            mappings::add_to_group(
                map,
                origin,
                (&target, &name),
                std::slice::from_ref(&web),
                &units,
                &Logins::default(),
            )
        });
        let config = config(&map, None);
        let target = &config["targets"][TARGET];
        let group = &target["groups"]["esx"];
        assert_eq!(group["members"], json!([WEB]));
        assert_eq!(
            (&group["disks"]["rbd/1"]["lun_id"], &group["disks"]["rbd/2"]["lun_id"]),
            (&json!(5), &json!(7))
        );
        assert_eq!(target["clients"][WEB]["group_name"], "esx");
        assert_eq!(target["clients"][WEB]["luns"].as_object().unwrap().len(), 2);
    }

    #[test]
    fn api_config_of_an_empty_map_lists_the_cluster_as_a_gateway_but_no_disks_or_targets() {
        let config = config(&empty(), None);
        assert_eq!((&config["disks"], &config["targets"]), (&json!({}), &json!({})));
        assert!(config["gateways"][GATEWAY].is_object());
    }
}
