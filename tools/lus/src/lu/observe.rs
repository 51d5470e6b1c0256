//! Reads from the image headers whether an image, its parents or its clones are being migrated or flattened. The check
//! for conflicting operations needs this information, and the map does not have it.

use lus_map::operation::{Observed, Operation, Relation, State};
use lus_map::{Backend, Lu, LusMap};
use lusd_ceph::{Errno, ImageHeader};

use super::family::{self, Relative};
use super::migrate;
use crate::cli::error::Result;
use crate::cluster::image;
use crate::cluster::session::Session;

/// Image metadata key that marks a flatten in progress. Used only during a LUS upgrade, when the map does not list
/// running operations. The value is the image's id, so that a clone that inherits the key does not count as marked.
pub(super) const FLATTENING: &str = "lus_flattening";

/// Reads the migration and flatten states of the LU's image, parents and clones, as far as they can conflict with
/// `operation`. A missing image or pool is ignored here; the command reports it later.
///
/// # Errors
/// Any other error of a read.
pub(super) async fn observe(
    session: &Session,
    map: &LusMap,
    lu: &Lu,
    operation: Operation,
) -> Result<Observed> {
    use Operation::{Detach, Reacquire, Remove, Restore};
    let mut observed = Observed::default();
    if lu.migration.is_some() && matches!(operation, Reacquire | Restore | Remove | Detach) {
        observed.migration_is_lost = migrate::is_lost(session, lu).await?;
    }
    let rule = operation.rule();
    if rule.disk.contains(&State::RbdMigration) || !rule.ancestors.is_empty() {
        match read_images(session, map, lu, operation, &mut observed).await {
            Err(failure) if failure.errno == Errno::ENOENT => {}
            read => read?,
        }
    }
    Ok(observed)
}

async fn read_images(
    session: &Session,
    map: &LusMap,
    lu: &Lu,
    operation: Operation,
    observed: &mut Observed,
) -> Result<()> {
    let Backend::Rbd { image: spec, image_id } = &lu.backend else { return Ok(()) };
    let pool = image::pool_of(&session.cluster, lu, spec).await?;
    let chain = pool.image_chain(image_id, &[FLATTENING]).await?;
    if chain.missing.is_some() {
        return Ok(());
    }
    if let Some(state) = state_of(&chain.header, image_id, Some(lu)).filter(|_| !observed.migration_is_lost) {
        observed.states.push((Relation::Itself, spec.to_string(), state));
    }
    let rule = operation.rule();
    let mut relatives = Vec::new();
    for ancestor in chain.ancestors.iter().filter(|_| !rule.ancestors.is_empty()) {
        let ancestor = Relative::parent(session, &ancestor.link).await?;
        observed.ancestors.extend(ancestor.lu(map).map(|lu| lu.id));
        relatives.push((Relation::Ancestor, ancestor));
    }
    if !rule.descendants.is_empty() {
        let descendants = family::descendants(session, &pool, image_id).await?;
        relatives.extend(descendants.into_iter().map(|descendant| (Relation::Descendant, descendant)));
    }
    for (relation, relative) in relatives {
        let header = match relative.pool.image_header(&relative.id, &[FLATTENING]).await {
            Err(error) if error.is_not_found() => continue,
            header => header?,
        };
        let lu = relative.lu(map);
        let name = lu.map_or_else(|| relative.name.clone(), |lu| lu.name().to_string());
        observed.states.extend(state_of(&header, &relative.id, lu).map(|state| (relation, name, state)));
    }
    Ok(())
}

fn state_of(header: &ImageHeader, image_id: &str, lu: Option<&Lu>) -> Option<State> {
    if header.migration.is_some() {
        return Some(if lu.is_some_and(|lu| lu.migration.is_some()) {
            State::Migrating
        } else {
            State::RbdMigration
        });
    }
    let is_marked = header.metadata.get(FLATTENING).is_some_and(|mark| mark == image_id);
    (is_marked && header.head_parent().is_some()).then_some(State::Busy(Operation::Flatten))
}
