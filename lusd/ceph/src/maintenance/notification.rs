//! Decodes the notifications that librbd's clients send through an image's header (`WatchNotifyTypes.h`).

use crate::rbd::header::Decoder;

/// A long operation that a client has asked the holder of the exclusive lock to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Maintenance {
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
    /// An operation of unknown kind, which a release of the lock has interrupted.
    Interrupted,
}

/// librbd's `AsyncRequestId`. A client keeps it when it repeats a request.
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
    Progress(RequestId),
    /// The holder has ended the operation. After an interruption, the requester asks the next holder.
    Complete {
        id: RequestId,
        is_interrupted: bool,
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
            4 => Self::Progress(id(&mut body)?),
            5 => Self::Complete {
                id: id(&mut body)?,
                is_interrupted: i32::from_le_bytes(body.array()?) == -libc::ERESTART,
            },
            6 => Self::Request(Maintenance::Flatten, id(&mut body)?),
            7 => {
                let _size = body.u64()?;
                Self::Request(Maintenance::Resize, id(&mut body)?)
            }
            10 => Self::Request(Maintenance::Rebuild, id(&mut body)?),
            16 => Self::Request(Maintenance::Migrate, id(&mut body)?),
            17 => Self::Request(Maintenance::Sparsify, id(&mut body)?),
            18 => Self::Quiesce(id(&mut body)?),
            19 => Self::Unquiesce(id(&mut body)?),
            _ => return None,
        })
    }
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
        for (op, payload, expected) in [
            (3u32, Vec::new(), Notification::HeaderUpdate),
            (4, raw.clone(), Notification::Progress(id)),
            (5, ended(-85), Notification::Complete { id, is_interrupted: true }),
            (5, ended(-22), Notification::Complete { id, is_interrupted: false }),
            (6, raw.clone(), Notification::Request(Maintenance::Flatten, id)),
            (7, [&[9; 8][..], &raw].concat(), Notification::Request(Maintenance::Resize, id)),
            (10, raw.clone(), Notification::Request(Maintenance::Rebuild, id)),
            (16, raw.clone(), Notification::Request(Maintenance::Migrate, id)),
            (17, raw.clone(), Notification::Request(Maintenance::Sparsify, id)),
            (18, raw.clone(), Notification::Quiesce(id)),
            (19, raw.clone(), Notification::Unquiesce(id)),
        ] {
            let len = (4 + payload.len() as u32).to_le_bytes();
            let message = [&[7, 1][..], &len, &op.to_le_bytes(), &payload].concat();
            assert_eq!(Notification::decode(&message), Some(expected));
            assert!((0..message.len()).all(|len| Notification::decode(&message[..len]).is_none()));
        }
    }
}
