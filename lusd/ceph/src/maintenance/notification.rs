//! Decodes the notifications that librbd's clients send through an image's header (`WatchNotifyTypes.h`).

use crate::rbd::header::Decoder;

/// librbd's `NOTIFY_OP_ASYNC_COMPLETE`.
const COMPLETE: u32 = 5;
/// librbd's `NOTIFY_OP_SNAP_CREATE`.
const CREATE_SNAPSHOT: u32 = 8;
/// librbd's `SNAPSHOT_NAMESPACE_TYPE_MIRROR`.
const MIRROR_NAMESPACE: u32 = 3;
/// A notification that every watcher acknowledges, and that has no effect. librbd has the opcode -1 for unknown ones. An
/// empty notification would cause a refresh.
pub(crate) const PROBE: &[u8] = &[7, 1, 4, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];

/// A long operation that a client has asked the holder of the exclusive lock to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Maintenance {
    /// `rbd flatten`.
    Flatten,
    /// `rbd object-map rebuild`.
    Rebuild,
    /// `rbd resize`.
    Resize,
    /// `rbd migration execute`.
    Migrate,
    /// `rbd sparsify`.
    Sparsify,
}

/// librbd's `AsyncRequestId`. A client keeps it when it repeats a request, but usually not after it has lost its watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RequestId {
    /// The requester's [global ID](crate::Cluster::instance_id).
    pub(crate) client: u64,
    watch: u64,
    number: u64,
}

/// A notification that concerns the owner of an LU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notification {
    HeaderUpdate,
    Request(Maintenance, RequestId),
    MirrorSnapshotRequest(RequestId),
    /// A request for any other operation, such as a user snapshot or a change of metadata.
    ShortRequest(RequestId),
    /// The holder has ended the operation. After an interruption (ERESTART), the requester asks the next holder.
    Complete {
        id: RequestId,
        /// Zero or a negated errno.
        result: i32,
    },
    Quiesce(RequestId),
    Unquiesce(RequestId),
}

impl Notification {
    /// Returns `None` for other and for truncated messages.
    pub(crate) fn decode(message: &[u8]) -> Option<Self> {
        let (_, _, mut body) = Decoder(message).versioned()?;
        let id = |body: &mut Decoder<'_>| {
            Some(RequestId { client: body.u64()?, watch: body.u64()?, number: body.u64()? })
        };
        Some(match u32::from_le_bytes(body.array()?) {
            3 => Self::HeaderUpdate,
            COMPLETE => Self::Complete { id: id(&mut body)?, result: i32::from_le_bytes(body.array()?) },
            6 => Self::Request(Maintenance::Flatten, id(&mut body)?),
            7 => {
                let _size = body.u64()?;
                Self::Request(Maintenance::Resize, id(&mut body)?)
            }
            // These create, remove, rename, protect and unprotect a snapshot.
            op @ (CREATE_SNAPSHOT | 9 | 11..=13) => {
                let _renamed_id = body.bytes(if op == 11 { 8 } else { 0 })?;
                let (_name, (_, _, mut namespace)) = (body.sized()?, body.versioned()?);
                match (op, u32::from_le_bytes(namespace.array()?)) {
                    (CREATE_SNAPSHOT, MIRROR_NAMESPACE) => Self::MirrorSnapshotRequest(id(&mut body)?),
                    _ => Self::ShortRequest(id(&mut body)?),
                }
            }
            10 => Self::Request(Maintenance::Rebuild, id(&mut body)?),
            14 => {
                let _image_name = body.sized()?;
                Self::ShortRequest(id(&mut body)?)
            }
            15 => {
                let (_features, [_are_enabled]) = (body.u64()?, body.array()?);
                Self::ShortRequest(id(&mut body)?)
            }
            16 => Self::Request(Maintenance::Migrate, id(&mut body)?),
            17 => Self::Request(Maintenance::Sparsify, id(&mut body)?),
            18 => Self::Quiesce(id(&mut body)?),
            19 => Self::Unquiesce(id(&mut body)?),
            20 => {
                let (_key, [has_value]) = (body.sized()?, body.array()?);
                if has_value != 0 {
                    body.sized()?;
                }
                Self::ShortRequest(id(&mut body)?)
            }
            _ => return None,
        })
    }
}

/// Encodes the notification that the request `id` has succeeded.
pub(crate) fn success(id: RequestId) -> Vec<u8> {
    let id = [id.client, id.watch, id.number].map(u64::to_le_bytes).concat();
    let body = [&COMPLETE.to_le_bytes()[..], &id, &0i32.to_le_bytes()].concat();
    [&[7, 1][..], &(body.len() as u32).to_le_bytes(), &body].concat()
}

/// Encodes librbd's `ResponseMessage`. `result` is zero or a negated errno.
pub(crate) fn response(result: i32) -> Vec<u8> {
    [&[1, 1, 4, 0, 0, 0][..], &result.to_le_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notification_is_decoded_unless_truncated() {
        let (id, raw) =
            (RequestId { client: 1, watch: 2, number: 3 }, [1, 2, 3].map(u64::to_le_bytes).concat());
        let ended = |result: i32| [&raw[..], &result.to_le_bytes()].concat();
        let (name, namespace) = (&b"\x02\0\0\0ab"[..], &[1, 1, 4, 0, 0, 0, 0, 0, 0, 0][..]);
        let mirror = &[1, 1, 5, 0, 0, 0, 3, 0, 0, 0, 0][..];
        let short = Notification::ShortRequest(id);
        for (op, payload, expected) in [
            (3u32, Vec::new(), Notification::HeaderUpdate),
            (5, ended(-85), Notification::Complete { id, result: -85 }),
            (6, raw.clone(), Notification::Request(Maintenance::Flatten, id)),
            (7, [&[9; 8][..], &raw].concat(), Notification::Request(Maintenance::Resize, id)),
            (8, [name, namespace, &raw].concat(), short),
            (8, [name, mirror, &raw].concat(), Notification::MirrorSnapshotRequest(id)),
            (9, [name, namespace, &raw].concat(), short),
            (9, [name, mirror, &raw].concat(), short),
            (10, raw.clone(), Notification::Request(Maintenance::Rebuild, id)),
            (11, [&[9; 8], name, namespace, &raw].concat(), short),
            (12, [name, namespace, &raw].concat(), short),
            (13, [name, namespace, &raw].concat(), short),
            (14, [name, &raw].concat(), short),
            (15, [&[9; 8][..], &[1], &raw].concat(), short),
            (16, raw.clone(), Notification::Request(Maintenance::Migrate, id)),
            (17, raw.clone(), Notification::Request(Maintenance::Sparsify, id)),
            (18, raw.clone(), Notification::Quiesce(id)),
            (19, raw.clone(), Notification::Unquiesce(id)),
            (20, [name, &[0], &raw].concat(), short),
            (20, [name, &[1], name, &raw].concat(), short),
        ] {
            let len = (4 + payload.len() as u32).to_le_bytes();
            let message = [&[7, 1][..], &len, &op.to_le_bytes(), &payload].concat();
            assert_eq!(Notification::decode(&message), Some(expected));
            assert!((0..message.len()).all(|len| Notification::decode(&message[..len]).is_none()));
        }
    }
}
