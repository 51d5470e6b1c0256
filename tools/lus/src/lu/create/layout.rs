//! Converts between the layout of an image and its keys in a spec.

use lus_spec::model::Layout;
use lusd_ceph::{CreateOptions, Features, ImageHeader};

use crate::cli::error::{Failure, Result};

/// The features of `rbd_default_features` as Ceph ships it. An export omits exactly this set.
const USUAL: [Features; 5] = [
    Features::LAYERING,
    Features::EXCLUSIVE_LOCK,
    Features::OBJECT_MAP,
    Features::FAST_DIFF,
    Features::DEEP_FLATTEN,
];

/// The features that a user chooses. librbd derives the others from the layout or the image's state.
fn selectable() -> impl Iterator<Item = Features> {
    USUAL.into_iter().chain([Features::JOURNALING])
}

/// Describes the image with this header. `data_pool` is the name of its data pool.
pub(super) fn describe(header: &ImageHeader, data_pool: Option<String>) -> Layout {
    let lusd_ceph::Layout { object_size, stripe_unit, stripe_count } = header.layout;
    let features: Vec<_> = selectable().filter(|feature| header.features.contains(*feature)).collect();
    Layout {
        data_pool,
        object_size: Some(object_size),
        striping: Some((stripe_unit, stripe_count)).filter(|striping| *striping != (object_size, 1)),
        features: (features != USUAL).then(|| features.iter().map(ToString::to_string).collect()),
    }
}

/// The options that create an image with `layout`.
///
/// # Errors
/// EINVAL for an unknown feature.
pub(super) fn options(layout: &Layout) -> Result<CreateOptions> {
    let add = |all: Features, name: &String| match selectable().find(|it| it.to_string() == *name) {
        Some(Features::FAST_DIFF) => Ok(all | Features::FAST_DIFF | Features::OBJECT_MAP),
        Some(feature) => Ok(all | feature),
        None => {
            let known = selectable().fold(Features(0), |all, feature| all | feature);
            Err(Failure::invalid(format!("features: '{name}' is not one of {known}")))
        }
    };
    let features = layout.features.as_ref().map(|names| names.iter().try_fold(Features::EXCLUSIVE_LOCK, add));
    let (stripe_unit, stripe_count) = layout.striping.unzip();
    Ok(CreateOptions {
        object_size: layout.object_size,
        features: features.transpose()?,
        stripe_unit,
        stripe_count,
        data_pool: layout.data_pool.clone(),
    })
}

/// The keys for which `wanted` has another value than `actual`, the result of [`describe`].
pub(crate) fn differences(wanted: &Layout, actual: &Layout) -> Result<Vec<&'static str>> {
    let features = options(actual)?.features.or(USUAL.into_iter().reduce(|all, feature| all | feature));
    let striping = actual.striping.or(actual.object_size.zip(Some(1)));
    let keys = [
        ("data_pool", wanted.data_pool.is_some() && wanted.data_pool != actual.data_pool),
        ("object_size", wanted.object_size.is_some() && wanted.object_size != actual.object_size),
        ("striping", wanted.striping.is_some() && wanted.striping != striping),
        ("features", wanted.features.is_some() && options(wanted)?.features != features),
    ];
    Ok(keys.into_iter().filter_map(|(key, differs)| differs.then_some(key)).collect())
}
