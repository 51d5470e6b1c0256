//! `lus lun pv`: prints the Kubernetes objects with which the kubelet's own iSCSI support attaches a disk.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use lus_map::{Backend, GroupName, Iqn, Lu, LuName, Refusal};
use serde_json::{Map, Value, json};

use super::attachment::Attachment;
use crate::access::target::no_such_target;
use crate::cli::error::Result;
use crate::cli::output::Reply;
use crate::cluster::image;
use crate::cluster::session::Session;

/// Maximum length of a DNS label, and so of a namespace.
const NAME_BYTES_MAX: usize = 63;

pub(super) const EXAMPLES: &str = "\
Examples:
    lus lun pv iqn.2026-11.com.example:k8s rbd/web1 --fs-type ext4 --with-secret | kubectl apply -f -
    lus lun pv iqn.2026-11.com.example:k8s rbd/quorum --shared --namespace vms

The volume lists the floating portals that its hosts may use, or else the daemons' own portals. All hosts of the disk need the same \
LUN, access and CHAP secret. Deleting the claim or the volume keeps the disk and its data.";

/// Arguments of `lus lun pv`.
#[derive(Debug, Args)]
pub(crate) struct Volume {
    /// Target IQN
    #[arg(value_name = "IQN")]
    target: Iqn,
    /// Logical unit name
    #[arg(value_name = "LU")]
    pub(crate) lu: LuName,
    /// Name of the claim; by default that of the logical unit, as in rbd-web1
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    claim: Option<String>,
    /// Kubernetes namespace of the claim
    #[arg(long, value_name = "NAME", default_value = "default", value_parser = parse_name)]
    namespace: String,
    /// Mount a file system, which the kubelet creates on an empty disk; by default pods get a block device
    #[arg(long, value_name = "TYPE", value_parser = ["ext4", "xfs"])]
    fs_type: Option<String>,
    /// Let several nodes attach the block device at once (ReadWriteMany)
    #[arg(long, conflicts_with = "fs_type")]
    shared: bool,
    /// The host group of the Kubernetes nodes, if other hosts have the disk too
    #[arg(long, value_name = "GROUP")]
    group: Option<GroupName>,
    /// Also print the Secret, which reveals the CHAP secrets
    #[arg(long)]
    with_secret: bool,
    /// Kubernetes namespace of the Secret
    #[arg(long, value_name = "NAME", default_value = "kube-system", value_parser = parse_name)]
    secret_namespace: String,
}

impl Volume {
    pub(super) async fn run(&self, session: &Session) -> Result<Reply> {
        let map = session.map_if_any().await?.filter(|map| map.target(&self.target).is_some());
        let map = map.ok_or_else(|| no_such_target(&self.target))?;
        let lu = map.lu_named(&self.lu).ok_or_else(|| Refusal::NoSuchLu(self.lu.clone()))?;
        let secrets = session.secrets().await?;
        let attachment = Attachment::find(&map, secrets.as_ref(), &self.target, lu, self.group.as_ref())?;
        let size = match &lu.backend {
            Backend::Rbd { image: spec, image_id } => {
                image::size(&image::pool_of(&session.cluster, lu, spec).await?, image_id).await?
            }
            Backend::Ram { size_bytes, .. } | Backend::Null { size_bytes, .. } => *size_bytes,
        };
        let has_chap = !attachment.chap.is_empty();
        let secret = (has_chap && self.with_secret).then(|| self.secret(&attachment));
        let objects: Vec<Value> =
            secret.into_iter().chain(self.volume_and_claim(lu, size, &attachment)).collect();
        let text: Vec<String> =
            objects.iter().map(|object| lus_spec::to_yaml(object).replace("\n\n", "\n")).collect();
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        let mut reply = Reply::file(format!("---\n{}", text.join("---\n")), list);
        if has_chap && !self.with_secret {
            let (namespace, name) = (&self.secret_namespace, self.secret_name(&attachment));
            reply = reply
                .note(format!("the volume needs the Secret {namespace}/{name}, which --with-secret prints"));
        }
        Ok(reply)
    }

    /// The volumes of a target share their Secret, unless hosts have their own. The hash keeps similar names apart.
    fn secret_name(&self, attachment: &Attachment) -> String {
        let group = self.group.as_ref().map_or("", |group| group.as_str());
        let host = attachment.chap_host.as_ref().map(|host| format!(" {host}")).unwrap_or_default();
        let hash =
            ring::digest::digest(&ring::digest::SHA256, format!("{} {group}{host}", self.target).as_bytes());
        let hash = hash.as_ref().iter().take(4).fold(0, |sum, byte| (sum << 8) | u32::from(*byte));
        let suffix = self.target.as_str().rsplit(':').next().unwrap_or_default();
        format!("lus-{}-{hash:08x}", to_name(suffix))
    }

    fn secret_reference(&self, attachment: &Attachment) -> Value {
        json!({"name": self.secret_name(attachment), "namespace": self.secret_namespace})
    }

    fn secret(&self, attachment: &Attachment) -> Value {
        let data: Map<String, Value> =
            attachment.chap.iter().map(|(key, value)| (key.clone(), STANDARD.encode(value).into())).collect();
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": self.secret_reference(attachment),
            "type": "kubernetes.io/iscsi-chap",
            "data": data,
        })
    }

    /// The source has no `initiatorName`, with which all nodes would be one host.
    fn source(&self, attachment: &Attachment) -> Value {
        let mut source =
            json!({"iqn": self.target, "lun": attachment.lun, "targetPortal": attachment.portals[0]});
        if attachment.portals.len() > 1 {
            source["portals"] = json!(attachment.portals[1..]);
        }
        if let Some(fs_type) = &self.fs_type {
            source["fsType"] = json!(fs_type);
        }
        if attachment.read_only {
            source["readOnly"] = json!(true);
        }
        for (field, prefix) in [("chapAuthDiscovery", "discovery."), ("chapAuthSession", "node.")] {
            if attachment.chap.keys().any(|key| key.starts_with(prefix)) {
                source[field] = json!(true);
                source["secretRef"] = self.secret_reference(attachment);
            }
        }
        source
    }

    fn volume_and_claim(&self, lu: &Lu, size: u64, attachment: &Attachment) -> [Value; 2] {
        // One name for each disk, so that a second volume cannot defeat ReadWriteOnce.
        let name = format!("lus-{}", lu.id);
        let claim_name = self.claim.clone().unwrap_or_else(|| to_name(&lu.name().to_string()));
        let claim = json!({"name": claim_name, "namespace": self.namespace});
        let access = match (attachment.read_only, self.shared) {
            (true, _) => "ReadOnlyMany",
            (false, true) => "ReadWriteMany",
            (false, false) => "ReadWriteOnce",
        };
        let mode = if self.fs_type.is_some() { "Filesystem" } else { "Block" };
        let storage = json!({"storage": quantity(size)});
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "spec": {
                "capacity": storage,
                "accessModes": [access],
                "volumeMode": mode,
                "persistentVolumeReclaimPolicy": "Retain",
                "claimRef": claim,
                "iscsi": self.source(attachment),
            },
        });
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": claim,
            "spec": {
                "resources": {"requests": storage},
                "accessModes": [access],
                "volumeMode": mode,
                "storageClassName": "",
                "volumeName": name,
            },
        });
        [volume, claim]
    }
}

/// Converts `text` to a DNS label, which is empty if `text` has no ASCII letter or digit.
fn to_name(text: &str) -> String {
    let words: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).collect();
    let mut name = words.join("-").trim_start_matches('-').to_ascii_lowercase();
    name.truncate(NAME_BYTES_MAX);
    name.trim_end_matches('-').to_owned()
}

fn parse_name(text: &str) -> std::result::Result<String, String> {
    if text.is_empty() || to_name(text) != text {
        return Err(format!(
            "expected up to {NAME_BYTES_MAX} lower-case letters and digits, with dashes between them"
        ));
    }
    Ok(text.to_owned())
}

/// Formats a size with the largest of Kubernetes' binary suffixes that divides it.
fn quantity(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    let (shift, unit) =
        units.into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift).unwrap_or((0, ""));
    format!("{}{unit}", bytes >> shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_sizes_follow_the_rules_of_kubernetes() {
        assert_eq!(to_name(".rbd/Web_1."), "rbd-web-1");
        assert_eq!(to_name(&format!("{}/b", "a".repeat(62))), "a".repeat(62));
        assert!(parse_name("web-1").is_ok());
        assert!(["", "Web", "-a", "a\nb"].into_iter().all(|text| parse_name(text).is_err()));
        assert_eq!([1536, 1536 << 20, 1 << 40].map(quantity), ["1536", "1536Mi", "1Ti"]);
    }
}
