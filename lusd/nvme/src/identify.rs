//! The data structures of Identify (NVMe 1.4, 5.15). Comments give the specification's name of each field.

use crate::config::VERSION;
use crate::wire::{put, put_text, put_u16, put_u32, put_u64};
use crate::{Config, DISCOVERY_NQN, NSID_MAX, Notice, TRANSFER_BYTES_MAX, copy};

/// Values of the CNS field, which selects the structure.
#[expect(missing_docs, reason = "the names are the specification's")]
pub mod cns {
    pub const NAMESPACE: u8 = 0;
    pub const CONTROLLER: u8 = 1;
    pub const ACTIVE_NAMESPACES: u8 = 2;
    pub const DESCRIPTORS: u8 = 3;
    pub const COMMAND_SET_NAMESPACE: u8 = 5;
    pub const COMMAND_SET_CONTROLLER: u8 = 6;
}

/// Length of every structure in bytes.
pub(crate) const LEN: usize = 4096;
/// Number of Abort commands that a host may have outstanding.
const ABORTS_MAX: u8 = 4;
/// The unit of size limits (CAP.MPSMIN).
const PAGE_BYTES: u32 = 4096;
/// The largest Write Zeroes in bytes, unless a namespace has a lower limit.
const WRITE_ZEROES_BYTES_MAX: u32 = 16 << 20;
/// The most blocks that one command should deallocate, unless a namespace has a lower limit.
const DEALLOCATE_BLOCKS_MAX: u32 = 1 << 20;
/// Milliseconds for which a host should wait before it repeats the commands of a lost controller. The time exceeds the
/// stall bound.
const QUIESCE_MS: u16 = 5000;

/// Encodes a size limit as a power of two of pages. The exponent 0 would mean no limit.
fn size_limit(bytes: u32) -> u8 {
    (bytes / PAGE_BYTES).max(2).ilog2() as u8
}

/// The variable part of Identify Controller.
#[derive(Clone, Copy, Debug)]
pub struct Controller<'a> {
    /// The controller id.
    pub id: u16,
    /// The subsystem's NQN. [`DISCOVERY_NQN`] makes this a discovery controller.
    pub subsystem: &'a str,
    /// The serial number, of at most 20 bytes.
    pub serial: &'a str,
    /// The model number, of at most 40 bytes.
    pub model: &'a str,
    /// The firmware revision, of at most 8 bytes.
    pub firmware: &'a str,
    /// The highest ANA group id.
    pub ana_groups: u32,
    /// The most namespaces that the ANA log can list. Linux sizes its buffer by this number.
    pub namespaces_max: u32,
    /// True if the subsystem offers Copy.
    pub has_copy: bool,
}

impl Controller<'_> {
    /// Returns the Identify Controller structure.
    #[must_use]
    pub fn encode(&self, config: &Config) -> Vec<u8> {
        let mut page = vec![0; LEN];
        put_text(&mut page[4..24], self.serial, b' ');
        put_text(&mut page[24..64], self.model, b' ');
        put_text(&mut page[64..72], self.firmware, b' ');
        page[77] = size_limit(TRANSFER_BYTES_MAX); // MDTS
        put_u16(&mut page, 78, self.id); // CNTLID
        put_u32(&mut page, 80, VERSION); // VER
        page[261] = 0b100; // LPA: offsets
        put_u16(&mut page, 320, 1); // KAS, in 100 ms
        put_u16(&mut page, 514, config.queue_entries); // MAXCMD
        put_u32(&mut page, 536, 0x30_0001); // SGLS: offsets and transport data blocks
        put_text(&mut page[768..1024], self.subsystem, 0);
        page[1803] = 1; // MSDBD
        if self.subsystem == DISCOVERY_NQN {
            put_u32(&mut page, 92, Notice::DiscoveryChanged.mask()); // OAES
            page[111] = 2; // CNTRLTYPE
        } else {
            self.encode_io_fields(&mut page, config);
        }
        page
    }

    /// AERL, ACWU and AWUPF stay 0, which means one request or block.
    fn encode_io_fields(&self, page: &mut [u8], config: &Config) {
        page[76] = 0b1011; // CMIC: several ports, several controllers, ANA
        put_u32(page, 92, Notice::NamespaceChanged.mask() | Notice::AnaChange.mask()); // OAES
        put_u32(page, 96, 1); // CTRATT: 128-bit host identifiers
        page[111] = 1; // CNTRLTYPE
        page[258] = ABORTS_MAX - 1; // ACL
        page[260] = 0b11; // FRMW: one read-only slot
        page[261] |= 0b10; // LPA: the effects log
        page[342] = 10; // ANATT, in seconds
        page[343] = 0b111; // ANACAP: optimized, non-optimized, inaccessible
        put_u32(page, 344, self.ana_groups); // ANAGRPMAX
        put_u32(page, 348, self.ana_groups); // NANAGRPID
        put_u16(page, 386, QUIESCE_MS); // CQT
        put(page, 512, [0x66, 0x44]); // SQES, CQES
        put_u32(page, 516, NSID_MAX); // NN
        put_u16(page, 520, 0b11_1101); // ONCS: Compare, Dataset Management, Write Zeroes, Select, reservations
        if self.has_copy {
            page[521] |= 0b11; // ONCS: Copy, whose destination is written as atomically as by one Write
            put_u16(page, 534, copy::FORMATS); // OCFS
        }
        put_u16(page, 522, 1); // FUSES: Compare and Write
        page[525] = 0b100; // VWC: no cache, and no Flush of all namespaces
        put_u32(page, 540, self.namespaces_max.clamp(1, NSID_MAX)); // MNAN
        put_u32(page, 1792, (64 + config.in_capsule_bytes) / 16); // IOCCSZ
        put_u32(page, 1796, 1); // IORCSZ
    }
}

/// Returns the controller structure of the NVM command set, with the limits of commands that transfer no blocks.
/// Each limit applies to all namespaces, so it is the lowest among them. Larger commands work too, but take longer.
#[must_use]
pub fn command_set_controller(namespaces: impl IntoIterator<Item = Namespace>) -> Vec<u8> {
    let (mut zeroes_bytes, mut blocks) = (WRITE_ZEROES_BYTES_MAX, DEALLOCATE_BLOCKS_MAX);
    for namespace in namespaces {
        zeroes_bytes = namespace.write_zeroes_bytes_max.min(zeroes_bytes.into()) as u32;
        blocks =
            (namespace.deallocate_bytes_max / u64::from(namespace.block_bytes)).min(blocks.into()) as u32;
    }
    let mut page = vec![0; LEN];
    page[1] = size_limit(zeroes_bytes); // WZSL
    page[3] = u8::MAX; // DMRL
    put_u32(&mut page, 4, blocks); // DMRSL
    put_u64(&mut page, 8, blocks.into()); // DMSL
    page
}

/// The variable part of Identify Namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// The capacity.
    pub blocks: u64,
    /// The block size, a power of two.
    pub block_bytes: u32,
    /// The physical block size, a power of two.
    pub physical_block_bytes: u64,
    /// The longest write that is not split within an object.
    pub unsplit_bytes_max: u64,
    /// The preferred granularity and alignment of writes.
    pub granularity_bytes: u64,
    /// The preferred size of writes.
    pub optimal_bytes: u64,
    /// The size of a RADOS object, which is the unit of deallocation.
    pub object_bytes: u64,
    /// The largest Write Zeroes.
    pub write_zeroes_bytes_max: u64,
    /// The most that one command deallocates.
    pub deallocate_bytes_max: u64,
    /// True if the host may not write.
    pub read_only: bool,
    /// True if the subsystem offers Copy.
    pub has_copy: bool,
    /// The ANA group id.
    pub ana_group: u32,
    /// The UUID, which is also the NGUID.
    pub uuid: [u8; 16],
}

impl Namespace {
    /// Returns the Identify Namespace structure.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let last_block = |bytes: u64| ((bytes / u64::from(self.block_bytes)).clamp(1, 1 << 16) - 1) as u16;
        let mut page = vec![0; LEN];
        put_u64(&mut page, 0, self.blocks); // NSZE
        put_u64(&mut page, 8, self.blocks); // NCAP
        put_u64(&mut page, 16, self.blocks); // NUSE
        page[24] = 0b1_0010; // NSFEAT: NAWUN to NACWU and NPWG to NOWS are valid
        page[30] = 1; // NMIC: shared
        page[31] = crate::reservation::RESCAP;
        page[33] = 0b1001; // DLFEAT: deallocated blocks read as zeroes, and Write Zeroes can deallocate
        // Linux and SPDK take the lower of NAWUPF and NPWG for the physical block size, and Linux takes NPWG for the minimum I/O
        // size. Announcing the LU's whole atomic unit would change one of those, so that needs a larger physical block.
        let boundary_bytes = 1 << self.object_bytes.trailing_zeros();
        let atomic = last_block(
            self.physical_block_bytes.min(boundary_bytes).min(1 << self.unsplit_bytes_max.max(1).ilog2()),
        );
        put_u16(&mut page, 34, atomic); // NAWUN
        put_u16(&mut page, 36, atomic); // NAWUPF
        put_u16(&mut page, 40, last_block(boundary_bytes)); // NABSN
        put_u16(&mut page, 44, last_block(boundary_bytes)); // NABSPF
        put_u16(&mut page, 64, last_block(self.granularity_bytes)); // NPWG
        put_u16(&mut page, 66, last_block(self.granularity_bytes)); // NPWA
        put_u16(&mut page, 68, last_block(self.object_bytes)); // NPDG
        put_u16(&mut page, 70, last_block(self.object_bytes)); // NPDA
        put_u16(&mut page, 72, last_block(self.optimal_bytes)); // NOWS
        if self.has_copy {
            let blocks_max = copy::BYTES_MAX / self.block_bytes;
            put_u16(&mut page, 74, blocks_max as u16); // MSSRL
            put_u32(&mut page, 76, blocks_max); // MCL
            page[80] = (copy::RANGES_MAX - 1) as u8; // MSRC
        }
        put_u32(&mut page, 92, self.ana_group); // ANAGRPID
        page[99] = self.read_only.into(); // NSATTR
        put(&mut page, 104, self.uuid); // NGUID
        page[130] = self.block_bytes.ilog2() as u8; // LBADS of format 0
        page
    }
}

/// Returns the namespace identification descriptors: NGUID, UUID and command set, each after its type and length.
#[must_use]
pub fn descriptors(uuid: &[u8; 16]) -> Vec<u8> {
    [&[2, 16, 0, 0][..], uuid, &[3, 16, 0, 0], uuid, &[4, 1, 0, 0], &[0]].concat()
}

/// Returns the list of the first 1,024 namespace ids above `after`.
#[must_use]
pub fn active_namespaces(after: u32, ids: impl IntoIterator<Item = u32>) -> Vec<u8> {
    let mut ids: Vec<_> = ids.into_iter().filter(|id| *id > after).collect();
    ids.sort_unstable();
    let mut page: Vec<_> = ids.into_iter().flat_map(u32::to_le_bytes).collect();
    page.resize(LEN, 0);
    page
}
