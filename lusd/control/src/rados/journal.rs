//! Reports a served image whose journal can tear a sector. Unlike the other unsafe options, this never keeps a disk from being
//! served, because earlier versions have served such images.

use lus_map::{ImageSpec, advice};
use lusd_ceph::{Image, ImageLocation, Pool, Result, TearingJournal};
use lusd_scsi::MAX_TRANSFER_BYTES;
use tracing::debug;

/// Calls `report` once the journal is unsafe. It then stays so until the image is closed, because librbd keeps the settings
/// with which it has opened the journal.
pub(super) async fn watch(image: &Image, pool: &Pool, report: impl FnOnce(String)) {
    // Journaling can be enabled while the image is open.
    let mut updates = image.watch_update();
    loop {
        match describe(image, pool).await {
            Ok(Some(text)) => return report(text),
            Ok(None) => {}
            Err(error) => debug!(%error, "cannot check the settings of the journal"),
        }
        if updates.next().await.is_none() {
            return;
        }
    }
}

async fn describe(image: &Image, pool: &Pool) -> Result<Option<String>> {
    let level = match image.tearing_journal(pool, MAX_TRANSFER_BYTES).await? {
        None => return Ok(None),
        Some(TearingJournal::Payload(level)) => Some(level),
        Some(TearingJournal::ObjectSize) => None,
    };
    let Some(ImageLocation::Named(name)) = pool.find_images(&[image.id().to_owned()]).await?.pop() else {
        return Ok(None);
    };
    let spec = ImageSpec::new(pool.name(), pool.namespace(), &name);
    Ok(spec.ok().map(|spec| advice::tearing_journal(&spec, level)))
}
