//! The image layout options of `lus lu create`, including `--like`.

use clap::Args;
use lus_map::change::lu::DiskSettings;
use lus_map::{Backend, LuName};
use lusd_ceph::{CreateOptions, OpenMode};

use super::Identity;
use super::disk::{Disk, no_such_lu};
use crate::cli::error::{Failure, Result};
use crate::cli::size::Size;
use crate::cluster::session::Session;

/// The object sizes that librbd accepts, in bytes.
const OBJECT_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=32 << 20;

/// Options that control the layout of a new image.
#[derive(Debug, Default, Args)]
pub(crate) struct Shape {
    /// RADOS object size: a power of two from 4K to 32M [default: the rbd default, usually 4M]
    #[arg(long, value_name = "SIZE", value_parser = object_size)]
    object_size: Option<Size>,
    /// Separate pool for the image's data, such as an erasure-coded pool
    #[arg(long, value_name = "POOL")]
    data_pool: Option<String>,
    /// Copy the block sizes, vendor, product, zero detection, object size and data pool from this logical unit, unless set by other
    /// options
    #[arg(long, value_name = "LU")]
    pub(super) like: Option<LuName>,
}

/// Parses the value of `--object-size`.
pub(super) fn object_size(text: &str) -> std::result::Result<Size, String> {
    let size: Size = text.parse().map_err(|error: crate::cli::size::BadSize| error.to_string())?;
    match size.0.is_power_of_two() && OBJECT_BYTES.contains(&size.0) {
        true => Ok(size),
        false => Err(format!("invalid object size '{text}': must be a power of two from 4K to 32M")),
    }
}

impl Shape {
    /// Returns true if no option is set that applies only to RBD images.
    fn is_plain(&self) -> bool {
        self.object_size.is_none() && self.data_pool.is_none()
    }

    /// Returns the image creation options and the new LU's identity. Unset values are copied from the LU that `--like`
    /// names.
    ///
    /// # Errors
    /// EINVAL if layout options are given for an LU without an image; ENOENT for a missing LU or data pool.
    pub(super) async fn resolve(
        &self,
        session: &Session,
        of: &LuName,
        identity: &Identity,
    ) -> Result<(CreateOptions, Identity)> {
        if !self.is_plain() && !matches!(of, LuName::Rbd(_)) {
            return Err(Failure::invalid(format!(
                "{of} is not an image: it has no objects and no data pool"
            )));
        }
        let mut options = CreateOptions {
            object_size: self.object_size.map(|size| size.0),
            data_pool: self.data_pool.clone(),
            ..CreateOptions::default()
        };
        let mut identity = identity.clone();
        if let Some(model) = &self.like {
            let map = session.map_if_any().await?.ok_or_else(|| no_such_lu(model))?;
            let lu = map.lu_named(model).ok_or_else(|| no_such_lu(model))?;
            identity = identity.or_like(lu);
            if matches!((&lu.backend, of), (Backend::Rbd { .. }, LuName::Rbd(_))) {
                identity.settings = DiskSettings::of(&map, lu).inherited();
                self.take_layout(session, model, &mut options).await?;
            }
        }
        if let Some(pool) = &options.data_pool {
            session.cluster.pool(pool, None).await.map_err(|error| match error.is_not_found() {
                true => Failure::not_found(format!("unrecognized pool '{pool}'")),
                false => error.into(),
            })?;
        }
        Ok((options, identity))
    }

    async fn take_layout(
        &self,
        session: &Session,
        model: &LuName,
        options: &mut CreateOptions,
    ) -> Result<()> {
        let disk = Disk::find(session, model).await?;
        let seen =
            disk.with(OpenMode::ReadOnly, async |image| Ok((image.layout(), image.data_pool_id()))).await?;
        let (layout, data_pool) = seen;
        if options.object_size.is_none() {
            options.object_size = Some(layout.object_size);
            if layout.stripe_count > 1 {
                (options.stripe_unit, options.stripe_count) =
                    (Some(layout.stripe_unit), Some(layout.stripe_count));
            }
        }
        if let (None, Some(id)) = (&options.data_pool, data_pool.filter(|id| *id != disk.pool.id())) {
            options.data_pool = Some(session.cluster.pool_by_id(id, None).await?.name().to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::object_size;

    #[test]
    fn object_size_is_a_power_of_two_from_4k_to_32m() {
        let read = |text| object_size(text).ok().map(|size| size.0);
        assert_eq!([read("4K"), read("4M"), read("32M")], [Some(4096), Some(4 << 20), Some(32 << 20)]);
        assert_eq!([read("2K"), read("3M"), read("64M"), read("")], [None; 4]);
    }
}
