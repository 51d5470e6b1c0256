//! Stores the shared key with which daemons authenticate each other. The first daemon to need the key creates its RADOS
//! object.

use std::sync::Arc;

use bytes::Bytes;
use lus_map::peer::{PEERS_BYTES_MAX, PEERS_OBJECT, PeerKey};

use crate::error::StoreError;
use crate::objects::{Objects, Read, Write};

/// Maximum attempts to read or create the RADOS object that holds the daemons' shared key.
const ATTEMPTS: u32 = 16;

/// Returns the shared peer key, storing `new` if no key exists yet. `objects` must be in the namespace
/// [`SECRETS_NAMESPACE`](lus_map::secrets::SECRETS_NAMESPACE).
///
/// # Errors
/// [`StoreError::Record`] if the stored key is corrupt, [`StoreError::Unstable`], [`StoreError::Ceph`].
pub async fn peer_key(objects: &Arc<dyn Objects>, new: PeerKey) -> Result<PeerKey, StoreError> {
    for _ in 0..ATTEMPTS {
        let read = Read { data: Some(PEERS_BYTES_MAX), ..Read::default() };
        match objects.read(PEERS_OBJECT, read).await {
            Ok(reply) => {
                let corrupt = |source| StoreError::Record { object: PEERS_OBJECT.to_owned(), source };
                return PeerKey::decode(&reply.data).map_err(corrupt);
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error.into()),
        }
        let write = Write { create: true, data: Some(Bytes::from(new.encode())), ..Write::default() };
        match objects.write(PEERS_OBJECT, write).await {
            // Another daemon may have stored its own key first, so always read back the stored key.
            Ok(()) => {}
            Err(error) if error.is_exists() || error.is_unknown_outcome() => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(StoreError::Unstable { object: PEERS_OBJECT.to_owned(), attempts: ATTEMPTS })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Memory, WriteFault};

    #[tokio::test]
    async fn first_stored_peer_key_is_kept_and_returned_to_later_callers() {
        let memory = Memory::default();
        memory.fail_writes([WriteFault::DroppedTimeout, WriteFault::AppliedTimeout]);
        let objects: Arc<dyn Objects> = Arc::new(memory.clone());
        let (first, second) = (PeerKey::new([1; 32]), PeerKey::new([2; 32]));
        assert_eq!(peer_key(&objects, first).await.unwrap(), first);
        assert_eq!(peer_key(&objects, second).await.unwrap(), first);
        memory.edit(PEERS_OBJECT, |object| object.data = Bytes::from_static(b"x"));
        assert!(matches!(peer_key(&objects, second).await, Err(StoreError::Record { .. })));
    }
}
