//! Finds the images of a map that comes from another cluster.

use lus_map::change::lu::FoundImage;
use lus_map::{Backend, ImageSpec, Lu, LusMap};
use lusd_ceph::{Errno, Features, MirrorState};

use super::mirror_ids;
use crate::cli::error::{Failure, Result};
use crate::cluster::image;
use crate::cluster::session::Session;
use crate::lu::found_in;

/// The result of looking up the RBD images of a restored map's LUs in this cluster: by name, or by mirror ID if no
/// image has the name.
#[derive(Default)]
pub(crate) struct Images {
    pub(crate) found: Vec<FoundImage>,
    pub(super) missing: Vec<String>,
    /// Names that another image has taken since the backup. Their LUs are not in `found`.
    pub(super) replaced: Vec<String>,
    /// Names of the found images that are non-primary RBD mirror copies.
    pub(super) copies: Vec<String>,
    /// Names of the found images that were mirrored at the time of the backup, and are not now.
    pub(super) unmirrored: Vec<String>,
    /// Describes each found image that was renamed after the backup.
    pub(super) renamed: Vec<String>,
    /// The errors of the images that could not be read.
    pub(super) unreadable: Vec<Failure>,
}

impl Images {
    pub(super) fn describe_replaced(&self) -> String {
        format!(
            "these images have other mirror IDs than in the backup, so they may hold other disks' data: {}",
            self.replaced.join(", ")
        )
    }

    /// The reasons why some LUs could not be served.
    pub(super) fn obstacles(&self) -> Vec<Failure> {
        let replaced = self.describe_replaced() + "; restore a newer backup, or undo the renames";
        let missing = format!(
            "there is no image {}; copy {} to this cluster first",
            self.missing.join(", "),
            if self.missing.len() == 1 { "it" } else { "them" },
        );
        let copies = format!(
            "these images are non-primary mirror copies: {}; first run lus map promote, which says why if it cannot promote one",
            self.copies.join(", "),
        );
        [
            (&self.replaced, Errno::EPERM, replaced),
            (&self.missing, Errno::ENOENT, missing),
            (&self.copies, Errno::EROFS, copies),
        ]
        .into_iter()
        .filter(|(names, ..)| !names.is_empty())
        .map(|(_, errno, why)| Failure::new(errno, why))
        .collect()
    }
}

/// Looks up the images of all LUs, and fails if one cannot be read.
pub(crate) async fn resolve_images(session: &Session, map: &LusMap) -> Result<Images> {
    let mut images = resolve_selected(session, map, |_| true).await?;
    images.unreadable.pop().map_or(Ok(images), Err)
}

/// Looks up the images of some LUs, so that a pool which hangs need not hold up the others.
pub(super) async fn resolve_selected(
    session: &Session,
    map: &LusMap,
    is_selected: impl Fn(&Lu) -> bool,
) -> Result<Images> {
    let (mut images, mut local) = (Images::default(), mirror_ids::LocalIds::default());
    let recorded = mirror_ids::load(session, map).await?;
    for (lu, spec) in named(map).filter(|(lu, _)| is_selected(lu)) {
        let wanted = mirror_ids::of_disk(&recorded, &lu.id);
        let wanted = (!wanted.is_empty()).then_some(&wanted[..]);
        let found = async {
            let pool = image::pool(&session.cluster, spec).await?;
            let mut name = spec.clone();
            if let Some(wanted) = wanted
                && pool.image_id(spec.image()).await?.is_none()
            {
                name = local.name_of(&pool, wanted).await?.unwrap_or(name);
            }
            let open = image::open_read_only(&pool, &name).await?;
            let found = found_in(&pool, lu, name, open.id().to_owned());
            let (mirror, features) = (open.mirror_state().await, open.features().await);
            open.close().await?;
            if let Some(wanted) = wanted
                && local.is_other_image(&pool, &found.image_id, wanted).await?
            {
                return Ok(None);
            }
            // An interrupted promotion can leave the feature on a primary image.
            let mirror = mirror?;
            let is_copy = mirror == MirrorState::NonPrimary || features?.contains(Features::NON_PRIMARY);
            Ok::<_, Failure>(Some((found, is_copy, mirror)))
        };
        match found.await {
            Ok(None) => images.replaced.push(spec.to_string()),
            Ok(Some((found, copy, mirror))) => {
                let name = &found.image;
                let is_mirrored = matches!(mirror, MirrorState::Primary | MirrorState::NonPrimary);
                images.copies.extend(copy.then(|| name.to_string()));
                images.unmirrored.extend((wanted.is_some() && !is_mirrored).then(|| name.to_string()));
                images.renamed.extend((name != spec).then(|| {
                    format!("the image of {spec} was renamed to {name} after the backup, and the disk takes that name")
                }));
                images.found.push(found);
            }
            Err(failure) if failure.errno == Errno::ENOENT => images.missing.push(spec.to_string()),
            Err(failure) => {
                images.unreadable.push(Failure::new(failure.errno, format!("{spec}: {}", failure.message)))
            }
        }
    }
    Ok(images)
}

/// The RBD-backed LUs whose images can be looked up by name. Trashed LUs are skipped, because another image may have
/// taken the name.
fn named(map: &LusMap) -> impl Iterator<Item = (&Lu, &ImageSpec)> {
    map.lus().filter(|lu| lu.trashed.is_none()).filter_map(|lu| match &lu.backend {
        Backend::Rbd { image, .. } => Some((lu, image)),
        Backend::Ram { .. } | Backend::Null { .. } => None,
    })
}

#[cfg(test)]
mod tests {
    use lus_map::change;

    use super::*;
    use crate::testing::{empty, then, with_lu};

    #[test]
    fn image_of_a_trashed_lu_is_not_looked_up_by_name() {
        let map = with_lu(&with_lu(&empty(), 1), 2);
        let one = "rbd/1".parse().unwrap();
        let map = then(&map, |map, origin| change::lu::trash(map, origin, &one, false));
        let found: Vec<String> = named(&map).map(|(_, image)| image.to_string()).collect();
        assert_eq!(found, ["rbd/2"]);
    }

    #[test]
    fn refusal_of_enable_names_everything_that_the_flag_confirms() {
        let [replaced, missing, copies] = ["rbd/a", "rbd/b", "rbd/c"].map(|name| vec![name.to_owned()]);
        let refusal = Failure::all(Images { missing, replaced, copies, ..Images::default() }.obstacles(), "")
            .unwrap_err();
        assert_eq!(refusal.errno, Errno::EPERM);
        assert!(["rbd/a", "rbd/b", "rbd/c"].iter().all(|name| refusal.message.contains(name)), "{refusal}");
    }
}
