//! Stores an LU's identity (WWN, serial and so on) in its image on `lus lu rm --keep-image`, so that `lus lu add` can
//! restore it.
//!
//! The Ceph Dashboard renames a target by removing and re-adding its disks. Hosts recognize a re-added disk by its WWN,
//! so the disk must come back with the same block size, identifiers, access mode, limits and schedules.

use std::num::NonZeroU64;
use std::time::Duration;

use lus_map::change::lu::DiskSettings;
use lus_map::{
    Backend, BlockSize, Designators, Interval, Limits, Lu, LuId, LusMap, PhysicalBlockSize, Wwn, command,
};
use lusd_ceph::Pool;
use lusd_scsi::Naa;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Identity;
use crate::cli::error::{Failure, Result};
use crate::cluster::image;
use crate::cluster::session::Session;

/// The image metadata key under which a removed LU's identity ([`Former`]) is stored as JSON.
pub(super) const KEY: &str = "lus_identity";
/// Timeout for storing an LU's identity (WWN, serial and so on) in its image's metadata. `lus lu rm --keep-image` must
/// work even if the image's pool is unresponsive.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Each time an LU is removed and its image is kept, its identity (WWN, serial and so on) is saved in the image. This
/// many older identities with other WWNs are kept in addition to the latest one.
const EARLIER_MAX: usize = 4;

/// The identity and properties of a removed LU, as stored in its image. Readers ignore unknown fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Former {
    /// The id of the image in which these LU properties were originally stored. Copies and clones inherit the metadata
    /// but have a different id.
    image_id: String,
    id: Uuid,
    /// The stored WWN. `None` for the NAA 3 name that is derived from the LU's id.
    wwn: Option<String>,
    /// The T10 designator of a disk that was imported from tgt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    t10_id: Option<String>,
    /// The second NAA designator of a disk that was imported from tgt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    second_wwn: Option<String>,
    /// The namespace UUID of a disk that was imported from ceph-nvmeof.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    uuid: Option<Uuid>,
    serial: String,
    vendor: String,
    product: String,
    block_size: u32,
    physical_block_size: u32,
    read_only: bool,
    iops: Option<NonZeroU64>,
    bandwidth: Option<NonZeroU64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    read_iops: Option<NonZeroU64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    write_iops: Option<NonZeroU64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    read_bandwidth: Option<NonZeroU64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    write_bandwidth: Option<NonZeroU64>,
    burst_s: u32,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    detect_zeroes: bool,
    /// The interval of each snapshot schedule in seconds, and the number of snapshots that it keeps.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    schedules: Vec<(u32, u32)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    location: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pin: Option<String>,
    /// The properties of earlier LUs that used this image under other WWNs, newest first. They allow recovery after a
    /// disk was re-added without its WWN by mistake.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<Former>,
}

/// Returns the WWN that hosts see: the one that the map has `stored`, or the NAA 3 name of the LU's id.
pub(crate) fn wwn_of(id: &LuId, stored: Option<&Wwn>) -> String {
    stored.map_or_else(|| Naa::from_id(*id.0.as_bytes()).to_string(), ToString::to_string)
}

/// Returns the WWN that hosts see if an LU is added with `id` and without a WWN.
pub(crate) fn default_wwn_of(id: &LuId) -> String {
    wwn_of(id, id.default_wwn().as_ref())
}

impl Former {
    fn of(lu: &Lu, settings: &DiskSettings, image_id: &str) -> Self {
        let DiskSettings { read_only, limits, detect_zeroes, schedules, location, pin } = settings.clone();
        let Limits { iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth, burst_s } =
            limits;
        Self {
            image_id: image_id.to_owned(),
            id: lu.id.0,
            wwn: lu.wwn.as_ref().map(ToString::to_string),
            t10_id: lu.designators.as_ref().map(|it| it.t10_id().to_owned()),
            second_wwn: lu.designators.as_ref().and_then(Designators::second_wwn).map(ToString::to_string),
            uuid: lu.uuid,
            serial: lu.serial.clone(),
            vendor: lu.vendor.clone(),
            product: lu.product.clone(),
            block_size: lu.block_size.bytes(),
            physical_block_size: lu.physical_block_size.bytes(),
            read_only,
            iops,
            bandwidth,
            read_iops,
            write_iops,
            read_bandwidth,
            write_bandwidth,
            burst_s,
            detect_zeroes,
            schedules: schedules.iter().map(|(every, keep)| (every.seconds(), *keep)).collect(),
            location: location.as_ref().map(ToString::to_string),
            pin: pin.as_ref().map(|id| id.as_str().to_owned()),
            earlier: Vec::new(),
        }
    }

    /// Keeps the history of LU identities (WWN, serial and so on) when `self` overwrites the image metadata entry
    /// `stored`. Only identities of the same image that have a different WWN are kept.
    fn with_history(mut self, stored: Option<Self>) -> Self {
        if let Some(mut stored) = stored.filter(|stored| stored.is_of(&self.image_id)) {
            let (wwn, earlier) = (self.wwn(), std::mem::take(&mut stored.earlier));
            let others = [stored].into_iter().chain(earlier).filter(|other| other.wwn() != wwn);
            self.earlier = others.take(EARLIER_MAX).collect();
        }
        self
    }

    /// Reads the LU identity (WWN, serial and so on) that `lus lu rm --keep-image` stored in an image. Returns `None`
    /// if there is none or it cannot be parsed.
    pub(super) async fn read(pool: &Pool, image_id: &str) -> Result<Option<Self>> {
        let header = pool.image_header(image_id, &[KEY]).await?;
        Ok(header.metadata.get(KEY).and_then(|json| serde_json::from_str(json).ok()))
    }

    /// Returns true if these LU properties were stored in image `image_id` itself, and not inherited from a parent or
    /// the source of a copy.
    pub(super) fn is_of(&self, image_id: &str) -> bool {
        self.image_id == image_id
    }

    /// Returns true if an LU has served the image `image_id` with blocks of this size.
    pub(super) fn has_served(&self, image_id: &str, block_size: lus_map::BlockSize) -> bool {
        self.is_of(image_id) && self.block_size == block_size.bytes()
    }

    /// The id and the WWN of this LU and of the earlier ones. A namespace UUID counts as a second id.
    pub(super) fn identities(&self) -> impl Iterator<Item = (LuId, String)> {
        [self]
            .into_iter()
            .chain(&self.earlier)
            .flat_map(|it| [it.id].into_iter().chain(it.uuid).map(|id| (LuId(id), it.wwn())))
    }

    fn wwn(&self) -> String {
        self.wwn.clone().unwrap_or_else(|| wwn_of(&LuId(self.id), None))
    }

    fn designators(&self) -> Option<Designators> {
        let second_wwn = self.second_wwn.as_ref().and_then(|wwn| wwn.parse().ok());
        Designators::new(self.t10_id.as_ref()?, second_wwn).ok()
    }

    fn limits(&self) -> Limits {
        let Self { iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth, burst_s, .. } =
            *self;
        Limits { iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth, burst_s }
    }

    fn settings(&self) -> DiskSettings {
        let schedules =
            self.schedules.iter().filter_map(|(every, keep)| Some((Interval::from_seconds(*every)?, *keep)));
        DiskSettings {
            read_only: self.read_only,
            limits: self.limits(),
            detect_zeroes: self.detect_zeroes,
            schedules: schedules.collect(),
            location: self.location.as_ref().and_then(|it| it.parse().ok()),
            pin: self.pin.as_ref().and_then(|it| it.parse().ok()),
        }
    }

    /// Describes the LU's settings, where they differ from the defaults.
    fn restrictions(&self) -> Vec<String> {
        let DiskSettings { read_only, limits, detect_zeroes, schedules, location, pin } = self.settings();
        let fixed = [
            read_only.then(|| "read-only".to_owned()),
            (!limits.is_none()).then(|| format!("limited to {limits}")),
            detect_zeroes.then(|| "set to detect zeroes".to_owned()),
            location.map(|at| format!("placed at {at}")),
            pin.map(|id| format!("pinned to lus.{id} if that daemon exists")),
        ];
        let schedules =
            schedules.iter().map(|(every, keep)| format!("snapshotted every {every} (keep {keep})"));
        fixed.into_iter().flatten().chain(schedules).collect()
    }
}

/// Stores an LU's identity and properties in its image's metadata.
///
/// # Errors
/// Write errors; ETIMEDOUT. A missing image is not an error.
pub(super) async fn remember(session: &Session, lu: &Lu, settings: &DiskSettings) -> Result<()> {
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return Ok(()) };
    let write = async {
        let pool = image::pool_of(&session.cluster, lu, spec).await?;
        let former = Former::of(lu, settings, image_id).with_history(Former::read(&pool, image_id).await?);
        let json = serde_json::to_string(&former).unwrap_or_default();
        Ok::<_, Failure>(pool.set_image_metadata(image_id, KEY, Some(&json)).await?)
    };
    match tokio::time::timeout(WRITE_TIMEOUT, write).await {
        Ok(Err(failure)) if failure.errno == lusd_ceph::Errno::ENOENT => Ok(()),
        Ok(written) => written,
        Err(_) => {
            Err(Failure::new(lusd_ceph::Errno::ETIMEDOUT, format!("pool '{}' does not answer", spec.pool())))
        }
    }
}

impl Identity {
    /// Fills in the properties that the user did not give for a re-added LU from those that `lus lu rm --keep-image`
    /// stored in image `image_id`. Also returns notes for the user.
    ///
    /// If the former WWN is requested, the LU is the same disk and keeps every property that is not given. Otherwise it
    /// is a new disk that keeps only its block sizes, because its partition table depends on them.
    pub(super) fn with_former(
        &self,
        former: Option<&Former>,
        name: &lus_map::LuName,
        image_id: &str,
    ) -> (Self, Vec<String>) {
        let mut identity = self.clone();
        let asked = self.wwn.as_ref().map(ToString::to_string);
        let Some(former) = former else {
            // The image holds no saved LU properties, but the removed LU's id can be recovered from the requested
            // serial: an LU's default serial is its id, and its default WWN is derived from that id.
            let id = self.serial.as_deref().and_then(|serial| Uuid::try_parse(serial).ok()).map(LuId);
            identity.id = id.filter(|id| asked == Some(default_wwn_of(id)));
            return (identity, Vec::new());
        };
        let former = former.earlier.iter().find(|earlier| asked == Some(earlier.wwn())).unwrap_or(former);
        let mut notes = Vec::new();
        let before = BlockSize::new(former.block_size);
        identity.block_size = self.block_size.or(before);
        if identity.block_size == before {
            identity.physical_block_size =
                self.physical_block_size.or(PhysicalBlockSize::new(former.physical_block_size));
        } else {
            notes.push(format!(
                "it had blocks of {} bytes: hosts will not find its partitions",
                former.block_size
            ));
        }
        let restrictions = former.restrictions().join(" and ");
        if asked == Some(former.wwn()) {
            // When the REST API re-adds a disk, it passes the removed LU's id as the serial. Ignore that value and
            // restore the serial that was saved in the image.
            identity.serial.take_if(|serial| Uuid::try_parse(serial) == Ok(former.id));
            identity.serial.get_or_insert_with(|| former.serial.clone());
            identity.vendor.get_or_insert_with(|| former.vendor.clone());
            identity.product.get_or_insert_with(|| former.product.clone());
            identity.id = (identity.block_size == before).then_some(LuId(former.id));
            identity.uuid = identity.uuid.or(identity.id.and(former.uuid));
            identity.settings = former.settings();
            identity.designators = identity.designators.or_else(|| former.designators());
            notes.extend((!restrictions.is_empty()).then(|| format!("it is {restrictions}, as before")));
            if !former.schedules.is_empty() {
                notes.push(
                    "its earlier scheduled snapshots no longer expire; remove them with lus lu snap rm"
                        .to_owned(),
                );
            }
        } else if former.is_of(image_id) {
            let lost =
                if restrictions.is_empty() { String::new() } else { format!(", and it was {restrictions}") };
            let back =
                command!("lus lu rm {} --keep-image && lus lu add {} --wwn {}", name, name, former.wwn());
            notes.push(format!(
                "hosts see a new disk: before, it had the WWN {}{lost}; to have that disk back: {back}",
                former.wwn()
            ));
        }
        (identity, notes)
    }

    /// Drops the restored second WWN if an LU other than `name` has taken it since, and returns a note for the user.
    /// No option overrides the second WWN, so the map would otherwise refuse the disk for good.
    pub(super) fn drop_taken_second_wwn(&mut self, map: &LusMap, name: &lus_map::LuName) -> Option<String> {
        let wwn = self.designators.as_ref()?.second_wwn()?.clone();
        let holder =
            map.lus().find(|lu| lu.name() != *name && lu.assigned_wwns().any(|taken| *taken == wwn))?;
        self.designators = self.designators.take().map(Designators::without_second_wwn);
        Some(format!("{} now has its second WWN, so hosts lose the link scsi-3{wwn}", holder.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{empty, lu_id, with_lu};

    fn former() -> Former {
        let lu = with_lu(&empty(), 1).lu(&lu_id(1)).unwrap().clone();
        let limits = Limits { iops: NonZeroU64::new(500), ..Limits::default() };
        Former::of(
            &Lu { block_size: BlockSize::B4096, vendor: "LIO-ORG".into(), ..lu },
            &DiskSettings { read_only: true, limits, ..DiskSettings::default() },
            "12ab",
        )
    }

    fn add_again(identity: &Identity, former: Option<&Former>) -> (Identity, String) {
        let (identity, notes) = identity.with_former(former, &"rbd/1".parse().unwrap(), "12ab");
        (identity, notes.join("; "))
    }

    #[test]
    fn saved_settings_of_a_removed_disk_decode_from_json_despite_unknown_fields() {
        let json = r#"{"image_id":"12ab","id":"00000000-0000-0000-0000-000000000001","wwn":null,
            "serial":"00000000000000000000000000000001","vendor":"LIO-ORG","product":"LUS","block_size":4096,"physical_block_size":4096,
            "read_only":true,"iops":500,"bandwidth":null,"burst_s":0,"of_a_newer_version":1}"#;
        assert_eq!(serde_json::from_str::<Former>(json).unwrap(), former());
    }

    #[test]
    fn every_setting_is_stored_in_the_released_format_and_returns() {
        let stored = concat!(
            r#""read_only":true,"iops":1,"bandwidth":2,"read_iops":3,"write_iops":4,"read_bandwidth":5,"#,
            r#""write_bandwidth":6,"burst_s":7,"detect_zeroes":true,"schedules":[[3600,8]],"location":"datacenter=east","pin":"a"}"#
        );
        let [iops, bandwidth, read_iops, write_iops, read_bandwidth, write_bandwidth] =
            [1, 2, 3, 4, 5, 6].map(NonZeroU64::new);
        let settings = DiskSettings {
            read_only: true,
            limits: Limits {
                iops,
                bandwidth,
                read_iops,
                write_iops,
                read_bandwidth,
                write_bandwidth,
                burst_s: 7,
            },
            detect_zeroes: true,
            schedules: vec![(Interval::from_seconds(3600).unwrap(), 8)],
            location: Some("datacenter=east".parse().unwrap()),
            pin: Some("a".parse().unwrap()),
        };
        let former = Former::of(with_lu(&empty(), 1).lu(&lu_id(1)).unwrap(), &settings, "12ab");
        let json = serde_json::to_string(&former).unwrap();
        assert!(json.ends_with(stored), "{json}");
        assert_eq!(serde_json::from_str::<Former>(&json).unwrap().settings(), settings);
    }

    #[test]
    fn disk_re_added_with_its_old_wwn_regains_its_id_vendor_block_size_read_only_and_limits() {
        let (identity, notes) =
            add_again(&Identity::known(former().wwn().parse().unwrap(), None), Some(&former()));
        assert_eq!(
            (identity.id, identity.block_size, identity.settings.read_only),
            (Some(lu_id(1)), Some(BlockSize::B4096), true)
        );
        assert_eq!(
            (identity.vendor.as_deref(), identity.settings.limits),
            (Some("LIO-ORG"), former().limits())
        );
        assert!(notes.starts_with("it is read-only and limited to"), "{notes}");
    }

    #[test]
    fn re_added_disk_regains_its_vpd_designators_only_if_given_its_old_wwn() {
        let designators = Designators::new("IET     00010001", "3000000100000001".parse().ok()).ok();
        let lu =
            Lu { designators: designators.clone(), ..with_lu(&empty(), 1).lu(&lu_id(1)).unwrap().clone() };
        let json = serde_json::to_string(&Former::of(&lu, &DiskSettings::default(), "12ab")).unwrap();
        let stored: Former = serde_json::from_str(&json).unwrap();
        assert_eq!(add_again(&Identity::default(), Some(&stored)).0.designators, None);
        let (mut identity, _) =
            add_again(&Identity::known(stored.wwn().parse().unwrap(), None), Some(&stored));
        let request = identity.add_request(lu.backend.clone());
        assert!(designators.is_some() && request.designators == designators);

        let added = lus_map::change::lu::add(&empty(), &crate::testing::origin(), &request).unwrap();
        let lus_map::Change::Make { increment, .. } = added else { panic!("the LU was not added") };
        let map = empty().apply(&increment).unwrap();
        assert_eq!(identity.drop_taken_second_wwn(&map, &lu.name()), None);
        assert!(identity.drop_taken_second_wwn(&map, &"rbd/other".parse().unwrap()).is_some());
        assert_eq!(identity.designators, designators.map(Designators::without_second_wwn));
    }

    #[test]
    fn disk_re_added_without_its_old_wwn_regains_only_its_block_size() {
        let (identity, notes) = add_again(&Identity::default(), Some(&former()));
        assert_eq!(
            (identity.id, identity.block_size, identity.settings.read_only),
            (None, Some(BlockSize::B4096), false)
        );
        assert!(notes.contains("it was read-only") && notes.ends_with("--wwn 3000000000000001"), "{notes}");
    }

    #[test]
    fn new_disk_gets_an_naa_6_name_and_a_re_added_one_keeps_its_name() {
        let name_of = |identity: &Identity| {
            let request =
                identity.add_request(Backend::Null { name: "a".parse().unwrap(), size_bytes: 4096 });
            wwn_of(&request.id, request.stored_wwn().as_ref())
        };
        assert!(name_of(&Identity::default()).starts_with("6024c550"));
        let new_id = LuId::from_random(Uuid::from_u128(1 << 64));
        // LUS 0.6 gives an NAA 3 name to every id that a spec lists without a WWN.
        for (id, stored) in [(lu_id(1), None), (new_id, new_id.default_wwn()), (new_id, None)] {
            let before = Former { id: id.0, wwn: stored.map(|wwn| wwn.to_string()), ..former() };
            let (again, _) = add_again(&Identity::known(before.wwn().parse().unwrap(), None), Some(&before));
            assert_eq!((again.id, name_of(&again)), (Some(id), before.wwn()));
        }
        let by_id = |id| name_of(&Identity { id: Some(id), ..Identity::default() });
        assert_eq!(by_id(lu_id(1)), "3000000000000001");
        assert_eq!(by_id(new_id), "6024c550000000000000000100000000");
    }

    #[test]
    fn re_added_disk_regains_its_lu_id_if_given_the_wwn_and_serial_derived_from_that_id() {
        let known = |serial: &str| Identity::known(former().wwn().parse().unwrap(), Some(serial.to_owned()));
        assert_eq!(add_again(&known(&former().serial), None).0.id, Some(lu_id(1)));
        assert_eq!(add_again(&known(&"2".repeat(32)), None).0.id, None);
    }
}
