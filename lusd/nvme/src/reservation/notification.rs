//! A controller's Reservation Notification log, which is fed by SCSI's unit attentions.

use std::collections::{BTreeMap, VecDeque};

/// Maximum number of unread notifications. Further ones leave a gap in the count.
const UNREAD_MAX: usize = 64;
/// The namespace identifier that stands for all namespaces.
const ALL_NAMESPACES: u32 = u32::MAX;

/// Reservation Notification Log Page Type. The value is also the type's bit number in the mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    RegistrationPreempted = 1,
    ReservationReleased = 2,
    ReservationPreempted = 3,
}

/// The notifications that a host has not read yet, and its masks.
#[derive(Debug, Default)]
pub struct Notifications {
    /// Each notification's number, type and namespace, oldest first.
    unread: VecDeque<(u64, Kind, u32)>,
    count: u64,
    masks: BTreeMap<u32, u32>,
    /// True from an event until the host reads the log.
    is_announced: bool,
}

impl Notifications {
    /// Log identifier of Reservation Notification.
    pub const LOG: u8 = 0x80;
    /// Feature identifier of Reservation Notification Mask.
    pub const MASK_FEATURE: u8 = 0x82;
    /// Result of an Asynchronous Event Request for Reservation Log Page Available.
    pub const EVENT: u64 = 0x80_00_06;

    /// Records a unit attention if it concerns reservations. Each queue reports the same one, so an unread
    /// notification is not repeated.
    pub fn record(&mut self, nsid: u32, asc: u8, ascq: u8) {
        let kind = match (asc, ascq) {
            (0x2a, 0x03) => Kind::ReservationPreempted,
            (0x2a, 0x04) => Kind::ReservationReleased,
            (0x2a, 0x05) => Kind::RegistrationPreempted,
            _ => return,
        };
        let is_unread = self.unread.iter().any(|(_, other, of)| (*other, *of) == (kind, nsid));
        if is_unread || self.mask(nsid) & (1 << kind as u8) != 0 {
            return;
        }
        self.count += 1;
        if self.unread.len() < UNREAD_MAX {
            self.unread.push_back((self.count, kind, nsid));
        }
    }

    /// Returns true if the caller must send [`Self::EVENT`] now.
    pub fn take_event(&mut self) -> bool {
        !self.unread.is_empty() && !std::mem::replace(&mut self.is_announced, true)
    }

    /// Removes the oldest notification and returns its log page, or the empty page.
    pub fn read(&mut self, retain_event: bool) -> Vec<u8> {
        self.is_announced &= retain_event;
        let mut page = vec![0; 64];
        if let Some((count, kind, nsid)) = self.unread.pop_front() {
            page[..8].copy_from_slice(&count.to_le_bytes());
            page[8..10].copy_from_slice(&[kind as u8, self.unread.len() as u8]);
            page[12..16].copy_from_slice(&nsid.to_le_bytes());
        }
        page
    }

    /// The mask of a namespace.
    pub fn mask(&self, nsid: u32) -> u32 {
        self.masks.get(&nsid).or(self.masks.get(&ALL_NAMESPACES)).copied().unwrap_or(0)
    }

    /// Sets the mask of an active namespace, or of all namespaces.
    pub fn set_mask(&mut self, nsid: u32, mask: u32) {
        if nsid == ALL_NAMESPACES {
            self.masks.clear();
        }
        self.masks.insert(nsid, mask & 0b1110);
    }
}
