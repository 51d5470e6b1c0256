//! The designators (VPD 83h) that a disk had on another target in addition to its WWN.

use serde::Serialize;

use crate::value::id::{InvalidName, Wwn};

/// Maximum length of a T10 vendor ID based designator in bytes: the length of tgt's `scsi_id`.
pub const T10_ID_BYTES_MAX: usize = 36;
/// Writer level (map format version) needed to modify an LU with [`Designators`], which older versions of LUS would
/// drop when rewriting the entry.
pub(crate) const DESIGNATORS_WRITER: u32 = 7;

/// Designators that an LU reports in addition to its WWN. udev creates a link in `/dev/disk/by-id` for each one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Designators {
    t10_id: String,
    second_wwn: Option<Wwn>,
}

impl Designators {
    /// Creates the designators of an LU.
    ///
    /// # Errors
    /// `t10_id` is not 1 to [`T10_ID_BYTES_MAX`] printable ASCII characters.
    pub fn new(t10_id: &str, second_wwn: Option<Wwn>) -> Result<Self, InvalidName> {
        if !is_scsi_text(t10_id, T10_ID_BYTES_MAX) {
            return Err(InvalidName::new("T10 ID", t10_id, "expected 1 to 36 printable ASCII characters"));
        }
        Ok(Self { t10_id: t10_id.to_owned(), second_wwn })
    }

    /// The T10 vendor ID based designator. Replaces the default one, which consists of vendor, product and serial.
    pub fn t10_id(&self) -> &str {
        &self.t10_id
    }

    /// A second NAA designator. No other LU may report it, because EXTENDED COPY selects a disk by any designator.
    pub fn second_wwn(&self) -> Option<&Wwn> {
        self.second_wwn.as_ref()
    }

    /// Returns these designators without the second NAA designator.
    #[must_use]
    pub fn without_second_wwn(self) -> Self {
        Self { second_wwn: None, ..self }
    }
}

/// Whether `text` is valid for a SCSI ASCII field: 1 to `bytes_max` printable ASCII characters.
pub(crate) fn is_scsi_text(text: &str, bytes_max: usize) -> bool {
    !text.is_empty() && text.len() <= bytes_max && text.bytes().all(|b| (0x20..=0x7e).contains(&b))
}
