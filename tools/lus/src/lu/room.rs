//! Checks that a pool has room before a command starts to copy data into it. A full pool fails the writes of all its disks.

use lusd_ceph::{Counted, Errno, Image, Pool};

use crate::error::{Failure, Result};
use crate::session::Session;
use crate::size::Size;

/// The bytes that a pool can still take; `None` if this user may not ask the monitors.
async fn available(session: &Session, pool: &Pool) -> Result<Option<u64>> {
    match session.cluster.pool_usage().await {
        Ok(usage) => Ok(usage.get(&pool.id()).map(|usage| usage.available_bytes)),
        Err(error) if error.is_permission_denied() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn no_room(pool: &Pool, what: &str, needed: u64, available: u64) -> Failure {
    let (name, needed, available) = (pool.name(), Size(needed), Size(available));
    let why = format!(
        "{what} needs about {needed} in pool '{name}', which has room for {available}; add OSDs, raise its quota or remove data"
    );
    Failure::new(Errno::ENOSPC, why)
}

/// Checks that `pool` can take `needed` bytes.
///
/// # Errors
/// ENOSPC.
pub(super) async fn require(session: &Session, pool: &Pool, what: &str, needed: u64) -> Result<()> {
    match available(session, pool).await? {
        Some(available) if available == 0 || needed > available => {
            Err(no_room(pool, what, needed, available))
        }
        _ => Ok(()),
    }
}

/// Checks that `pool` can take the `counted` data of `image`, without the data in `except`.
///
/// # Errors
/// ENOSPC; what counting gives.
pub(super) async fn require_for(
    session: &Session,
    pool: &Pool,
    what: &str,
    image: &Image,
    (counted, except): (Counted, Option<Counted>),
) -> Result<()> {
    let Some(available) = available(session, pool).await? else { return Ok(()) };
    // The size costs nothing, whole objects little, and exact extents a request for each object.
    let mut needed = image.size();
    for exact in [false, true] {
        if needed <= available && available > 0 {
            return Ok(());
        }
        needed = image.count_bytes(&counted, exact).await?;
        if let Some(except) = &except {
            needed = needed.saturating_sub(image.count_bytes(except, exact).await?);
        }
    }
    if needed <= available && available > 0 { Ok(()) } else { Err(no_room(pool, what, needed, available)) }
}
