//! The table of mode pages, with their contents and changeable bits, used by MODE SENSE and MODE SELECT. Saving is not
//! supported, and all nexuses share the pages.

use crate::LogicalUnit;

/// PAGE CODE of "all pages".
pub(crate) const ALL_PAGES: u8 = 0x3f;
/// SUBPAGE CODE of "all subpages".
pub(crate) const ALL_SUBPAGES: u8 = 0xff;

/// D_SENSE in byte 2 of the Control page.
const D_SENSE: u8 = 0x04;
/// SWP in byte 4 of the Control page.
const SWP: u8 = 0x08;
/// TAS in byte 5 of the Control page.
const TAS: u8 = 0x40;

/// Header lengths of the page_0 and sub_page formats.
const PAGE_0_HEADER: usize = 2;
const SUB_PAGE_HEADER: usize = 4;
/// SPF in byte 0.
const SUB_PAGE_FORMAT: u8 = 0x40;

/// The supported values of the PC (page control) field (SPC-4). Saved values are not supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageControl {
    Current,
    Changeable,
    Default,
}

/// The mode parameters of a logical unit that MODE SELECT can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ModeParameters {
    /// D_SENSE: descriptor format sense data.
    pub(crate) descriptor_sense: bool,
    /// SWP: software write protect.
    pub(crate) software_write_protect: bool,
    /// TAS: a task aborted by another nexus completes with TASK ABORTED status.
    pub(crate) task_aborted_status: bool,
}

impl Default for ModeParameters {
    /// TAS is set. Otherwise a host would wait for its timeout after another host's reset, and then reset the LU in turn.
    fn default() -> ModeParameters {
        ModeParameters { descriptor_sense: false, software_write_protect: false, task_aborted_status: true }
    }
}

/// The stored bits for D_SENSE set, SWP set and TAS clear. Before 0.6, TAS was clear by default, and bit 2 set it.
const STORED_BITS: [u32; 3] = [0, 1, 3];

/// Definition of a mode page: its codes, length and contents.
pub(crate) struct ModePage {
    pub(crate) code: u8,
    pub(crate) subcode: u8,
    /// Page length in bytes, including the header.
    len: usize,
    /// Whether a given logical unit supports this page.
    is_supported: fn(&LogicalUnit) -> bool,
    /// Writes the page's fields into a zeroed buffer, except for the header.
    fill: fn(&mut [u8], &LogicalUnit, ModeParameters),
    /// The bits that MODE SELECT may change, as (byte offset, mask) pairs.
    changeable: &'static [(usize, u8)],
}

/// All pages, by page code and subpage code.
static PAGES: [ModePage; 6] = [
    ModePage { code: 0x01, subcode: 0, len: 12, is_supported: always, fill: error_recovery, changeable: &[] },
    ModePage { code: 0x08, subcode: 0, len: 20, is_supported: always, fill: caching, changeable: &[] },
    ModePage {
        code: 0x0a,
        subcode: 0,
        len: 12,
        is_supported: always,
        fill: control,
        changeable: &[(2, D_SENSE), (4, SWP), (5, TAS)],
    },
    ModePage {
        code: 0x0a,
        subcode: 1,
        len: 32,
        is_supported: always,
        fill: control_extension,
        changeable: &[],
    },
    ModePage {
        code: 0x1c,
        subcode: 0,
        len: 12,
        is_supported: always,
        fill: informational_exceptions,
        changeable: &[],
    },
    ModePage {
        code: 0x1c,
        subcode: 2,
        len: 24,
        is_supported: has_thresholds,
        fill: provisioning,
        changeable: &[],
    },
];

/// Read-Write Error Recovery page (SBC-3). AWRE and ARRE are set because OSDs repair unreadable data from replicas and
/// relocate unwritable blocks automatically. Hosts cannot configure retry counts.
fn error_recovery(page: &mut [u8], _: &LogicalUnit, _: ModeParameters) {
    const AWRE: u8 = 0x80;
    const ARRE: u8 = 0x40;
    page[2] = AWRE | ARRE;
}

/// Caching page (SBC-3). Read caching (RCD=0) and prefetching are left to the backend.
fn caching(page: &mut [u8], lu: &LogicalUnit, _: ModeParameters) {
    const WCE: u8 = 0x04;
    if lu.has_write_cache() {
        page[2] = WCE;
    }
}

/// Control (SPC-4).
fn control(page: &mut [u8], _: &LogicalUnit, parameters: ModeParameters) {
    // Each nexus has its own task set, SIMPLE commands may be reordered, and log parameters are never saved.
    const TST_PER_NEXUS: u8 = 0x20;
    const GLTSD: u8 = 0x02;
    const UNRESTRICTED_REORDERING: u8 = 0x10;
    page[2] = TST_PER_NEXUS | GLTSD;
    page[3] = UNRESTRICTED_REORDERING;
    if parameters.descriptor_sense {
        page[2] |= D_SENSE;
    }
    if parameters.software_write_protect {
        page[4] |= SWP;
    }
    if parameters.task_aborted_status {
        page[5] |= TAS;
    }
}

/// Control Extension page (SPC-4). Sets IALUAE (implicit ALUA enabled) if the LU has target port groups.
fn control_extension(page: &mut [u8], lu: &LogicalUnit, _: ModeParameters) {
    const IALUAE: u8 = 0x01;
    if lu.is_asymmetric() {
        page[4] = IALUAE;
    }
}

/// Informational Exceptions Control page (SPC-4). Exceptions are disabled, because Ceph reports cluster health itself.
fn informational_exceptions(page: &mut [u8], _: &LogicalUnit, _: ModeParameters) {
    const DEXCPT: u8 = 0x08;
    page[2] = DEXCPT;
}

fn always(_: &LogicalUnit) -> bool {
    true
}

fn has_thresholds(lu: &LogicalUnit) -> bool {
    lu.soft_threshold_percent().is_some()
}

/// Offset of the only threshold descriptor in the Logical Block Provisioning mode page.
pub(crate) const THRESHOLD_DESCRIPTOR_AT: u64 = 16;

/// Fills in the Logical Block Provisioning mode page (SBC-4). The page describes one soft threshold, which triggers
/// when free space drops to a percentage (armed decreasing) and is reported to every nexus (SITUA=0). Only the
/// administrator can change the threshold; MODE SELECT cannot.
fn provisioning(page: &mut [u8], lu: &LogicalUnit, _: ModeParameters) {
    const ENABLED: u8 = 0x80;
    const PERCENTAGE: u8 = 0b001 << 3;
    const ARMED_DECREASING: u8 = 0b000;
    /// Code of the log parameter: Available Provisioning Resource Percentage.
    const AVAILABLE_PERCENTAGE: u8 = 0x03;
    let percent = lu.soft_threshold_percent().unwrap_or(0);
    let descriptor = &mut page[THRESHOLD_DESCRIPTOR_AT as usize..];
    descriptor[0] = PERCENTAGE | ARMED_DECREASING | if percent > 0 { ENABLED } else { 0 };
    descriptor[1] = AVAILABLE_PERCENTAGE;
    descriptor[7] = percent; // THRESHOLD COUNT, the last of 4 bytes
}

/// The mode pages that a logical unit may have, by page code and subpage code.
pub(crate) fn pages() -> impl Iterator<Item = (u8, u8)> {
    PAGES.iter().map(|page| (page.code, page.subcode))
}

/// The mode pages that `lu` supports.
pub(crate) fn pages_of(lu: &LogicalUnit) -> impl Iterator<Item = &'static ModePage> {
    PAGES.iter().filter(move |page| (page.is_supported)(lu))
}

impl ModePage {
    /// Looks up the mode page with this page code and subpage code, if `lu` supports it.
    pub(crate) fn find(lu: &LogicalUnit, code: u8, subcode: u8) -> Option<&'static ModePage> {
        pages_of(lu).find(|page| page.code == code && page.subcode == subcode)
    }

    /// Bytes of the page's header.
    pub(crate) fn header_len(&self) -> usize {
        if self.subcode == 0 { PAGE_0_HEADER } else { SUB_PAGE_HEADER }
    }

    /// Encodes the page with its current, changeable or default values, as `control` selects. The PS (parameters
    /// saveable) bit is always 0.
    pub(crate) fn bytes(&self, lu: &LogicalUnit, control: PageControl) -> Vec<u8> {
        let mut page = vec![0; self.len];
        match control {
            PageControl::Current => (self.fill)(&mut page, lu, ModeParameters::current(lu)),
            PageControl::Default => (self.fill)(&mut page, lu, ModeParameters::default()),
            PageControl::Changeable => {
                for (at, mask) in self.changeable {
                    page[*at] = *mask;
                }
            }
        }
        page[0] = self.code;
        if self.subcode == 0 {
            page[1] = (self.len - PAGE_0_HEADER) as u8;
        } else {
            page[0] |= SUB_PAGE_FORMAT;
            page[1] = self.subcode;
            page[2..4].copy_from_slice(&((self.len - SUB_PAGE_HEADER) as u16).to_be_bytes());
        }
        page
    }
}

impl ModeParameters {
    pub(crate) fn current(lu: &LogicalUnit) -> ModeParameters {
        ModeParameters {
            descriptor_sense: lu.sense_format() == crate::SenseFormat::Descriptor,
            software_write_protect: lu.software_write_protect(),
            task_aborted_status: lu.task_aborted_status(),
        }
    }

    /// Copies the changeable bits from a page received in MODE SELECT.
    pub(crate) fn update_from(&mut self, page: &ModePage, bytes: &[u8]) {
        if (page.code, page.subcode) == (0x0a, 0) {
            self.descriptor_sense = bytes[2] & D_SENSE != 0;
            self.software_write_protect = bytes[4] & SWP != 0;
            self.task_aborted_status = bytes[5] & TAS != 0;
        }
    }

    /// Encodes the parameters as a bit mask for storage. The defaults are zero.
    pub(crate) fn to_bits(self) -> u32 {
        let bits = [self.descriptor_sense, self.software_write_protect, !self.task_aborted_status];
        bits.iter().zip(STORED_BITS).map(|(on, bit)| u32::from(*on) << bit).sum()
    }

    /// Decodes a stored bit mask. Unknown bits from newer versions are ignored.
    pub(crate) fn from_bits(bits: u32) -> ModeParameters {
        let [descriptor_sense, software_write_protect, is_tas_clear] =
            STORED_BITS.map(|bit| bits >> bit & 1 == 1);
        ModeParameters { descriptor_sense, software_write_protect, task_aborted_status: !is_tas_clear }
    }

    pub(crate) fn apply(self, lu: &LogicalUnit) {
        lu.set_descriptor_sense(self.descriptor_sense);
        lu.set_software_write_protect(self.software_write_protect);
        lu.set_task_aborted_status(self.task_aborted_status);
    }
}

/// The mode parameter header format: short for the 6-byte commands, long for the 10-byte commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderForm {
    Short,
    Long,
}

impl HeaderForm {
    pub(crate) const fn bytes(self) -> usize {
        match self {
            HeaderForm::Short => 4,
            HeaderForm::Long => 8,
        }
    }
}

/// Bytes of the short and the long LBA mode parameter block descriptor (SBC-3).
pub(crate) const SHORT_DESCRIPTOR_BYTES: usize = 8;
pub(crate) const LONG_DESCRIPTOR_BYTES: usize = 16;

/// Builds the short LBA mode parameter block descriptor. A block count that exceeds 32 bits is reported as FFFFFFFFh.
pub(crate) fn short_descriptor(lu: &LogicalUnit) -> [u8; SHORT_DESCRIPTOR_BYTES] {
    let blocks = u32::try_from(lu.blocks()).unwrap_or(u32::MAX);
    // LOGICAL BLOCK LENGTH has 24 bits; byte 4 in front of it is reserved.
    let length = lu.block_size().bytes();
    (u64::from(blocks) << 32 | length).to_be_bytes()
}

/// The long LBA block descriptor.
pub(crate) fn long_descriptor(lu: &LogicalUnit) -> [u8; LONG_DESCRIPTOR_BYTES] {
    (u128::from(lu.blocks()) << 64 | u128::from(lu.block_size().bytes())).to_be_bytes()
}
