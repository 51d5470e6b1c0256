//! `lus lun pv`. `qa/checks/pod-disks` gives its output to a real Kubernetes.

use serde_json::{Value, json};

use crate::support::{CommandOutput, Fixture};

const ENOENT: i32 = 2;
const EINVAL: i32 = 22;
const TARGET: &str = "iqn.2026-11.io.lus:k8s";

/// Runs a command in which `T` stands for the target.
fn lus(f: &Fixture, line: &str) -> CommandOutput {
    f.lus(&line.replace(" T", &format!(" {TARGET}")))
}

/// A target with the host `T-1` in the group `nodes`, and the host `T-2`.
fn site() -> Fixture {
    let f = Fixture::new();
    for line in [
        "target create T",
        "lu create null:a 1M",
        "host add T T-1",
        "host add T T-2",
        "host group add T nodes T-1",
    ] {
        lus(&f, line).data();
    }
    f.confirm_as(&f.register("a", "127.0.0.1:0/1", &[]));
    f
}

fn objects(f: &Fixture, options: &str) -> Value {
    lus(f, &format!("lun pv T null:a -f json {options}")).json()["items"].take()
}

#[test]
fn volume_is_bound_to_its_claim_and_reveals_secrets_only_on_request() {
    let f = site();
    lus(&f, "lun map T null:a --lun 7").data();
    let plain = objects(&f, "--shared --namespace vms");
    let (volume, claim) = (&plain[0]["spec"], &plain[1]);
    let portal = &f.lus("daemon ls -f json").json()[0]["portals"][0];
    assert_eq!(volume["iscsi"], json!({"iqn": TARGET, "lun": 7, "targetPortal": portal}));
    assert_eq!(volume["accessModes"], json!(["ReadWriteMany"]));
    assert_eq!(volume["claimRef"], json!({"name": "null-a", "namespace": "vms"}));
    assert_eq!(claim["spec"]["volumeName"], plain[0]["metadata"]["name"]);

    lus(&f, "target auth set T --mutual").data();
    let hidden = lus(&f, "lun pv T null:a");
    assert!(!hidden.data().contains("password") && hidden.stderr.contains("--with-secret"), "{hidden:?}");
    let shown = objects(&f, "--with-secret");
    assert_eq!(shown[0]["data"].as_object().unwrap().len(), 4);
    assert_eq!(shown[1]["spec"]["iscsi"]["secretRef"], shown[0]["metadata"]);

    lus(&f, "lun map T null:a --replace --read-only").data();
    assert_eq!(objects(&f, "")[0]["spec"]["accessModes"], json!(["ReadOnlyMany"]));
}

#[test]
fn hosts_with_their_own_chap_secrets_get_different_secrets() {
    let f = site();
    lus(&f, "host add T T-3").data();
    let [one, other] = ["T-2", "T-3"].map(|host| {
        lus(&f, &format!("host auth set T {host}")).data();
        lus(&f, &format!("lun map T null:a --host {host}")).data();
        let shown = objects(&f, "--with-secret");
        lus(&f, &format!("lun unmap T null:a --host {host}")).data();
        shown
    });
    assert_ne!(one[0]["metadata"]["name"], other[0]["metadata"]["name"]);
}

#[test]
fn volume_that_would_not_work_on_every_node_is_refused() {
    let f = site();
    let refuses = |arguments: &str, code, reason| {
        let done = lus(&f, &format!("lun pv {arguments}"));
        assert!(done.failure(code).contains(reason), "{done:?}");
    };
    refuses("T null:a", ENOENT, "no host of");
    lus(&f, "lun map T null:a --group nodes --lun 1").data();
    lus(&f, "host auth set T T-2").data();
    for (options, reason) in [
        ("--lun 1", "different CHAP"),
        ("--lun 1 --read-only", "different access"),
        ("--lun 2", "different LUNs"),
    ] {
        lus(&f, &format!("lun map T null:a --host T-2 {options}")).data();
        refuses("T null:a", EINVAL, reason);
        assert_eq!(objects(&f, "--group nodes")[0]["spec"]["iscsi"]["lun"], 1);
        lus(&f, "lun unmap T null:a --host T-2").data();
    }
    refuses("T null:a --group other", ENOENT, "no host group");
    refuses("T null:a --shared --fs-type ext4", EINVAL, "--fs-type");
    for line in ["lu create null:b 1M", "lun map T null:b --group nodes --lun 256", "target create nqn.s"] {
        lus(&f, line).data();
    }
    refuses("T null:b", EINVAL, "at most 255");
    refuses("nqn.s null:a", EINVAL, "only iSCSI");
}
