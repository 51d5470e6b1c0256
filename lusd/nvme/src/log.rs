//! Log pages (NVMe 1.4, 5.14; NVMe over Fabrics 1.1, 5.3).

use std::net::SocketAddr;

use crate::command::{admin, io};
use crate::wire::{put, put_text, put_u16, put_u32, put_u64};
use crate::{DISCOVERY_NQN, Status, identify};

/// Log page identifiers.
#[expect(missing_docs, reason = "the names are the specification's")]
pub mod id {
    pub const ERROR: u8 = 0x01;
    pub const SMART: u8 = 0x02;
    pub const FIRMWARE: u8 = 0x03;
    pub const CHANGED_NAMESPACES: u8 = 0x04;
    pub const EFFECTS: u8 = 0x05;
    pub const ANA: u8 = 0x0c;
    pub const DISCOVERY: u8 = 0x70;
}

/// A Get Log Page command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRequest {
    /// The page.
    pub id: u8,
    /// The namespace.
    pub nsid: u32,
    /// The Log Specific Field. For the ANA log, bit 0 asks for the groups only.
    pub specific: u8,
    /// Reading the page does not clear its asynchronous event.
    pub retain_event: bool,
    /// The first byte to return.
    pub offset: u64,
    /// Number of bytes to return.
    pub length: u32,
}

impl LogRequest {
    /// Returns the requested part of a page.
    pub fn window(&self, mut page: Vec<u8>) -> Result<Vec<u8>, Status> {
        // Hosts read these two in pieces, up to a size that the page may have had or could have.
        let varies = matches!(self.id, id::ANA | id::DISCOVERY);
        if !self.offset.is_multiple_of(4) || self.offset > page.len() as u64 && !varies {
            return Err(Status::INVALID_FIELD);
        }
        page.drain(..self.offset.min(page.len() as u64) as usize);
        page.truncate(self.length as usize);
        Ok(page)
    }
}

/// Returns the Error Information log, whose one entry is unused: no completion refers to it.
#[must_use]
pub fn error() -> Vec<u8> {
    vec![0; 64]
}

/// Returns the SMART log of a device without wear, sensors or lifetime counters.
#[must_use]
pub fn smart() -> Vec<u8> {
    let mut page = vec![0; 512];
    page[3] = 100; // Available Spare, in percent
    page
}

/// Returns the Firmware Slot Information log, with one active slot.
#[must_use]
pub fn firmware(revision: &str) -> Vec<u8> {
    let mut page = vec![0; 512];
    page[0] = 1;
    put_text(&mut page[8..16], revision, b' ');
    page
}

/// Returns the Commands Supported and Effects log.
#[must_use]
pub fn effects(has_copy: bool) -> Vec<u8> {
    use crate::reservation::{ACQUIRE, REGISTER, RELEASE, REPORT};
    use admin::{ABORT, ASYNC_EVENT, GET_FEATURES, GET_LOG_PAGE, IDENTIFY, KEEP_ALIVE, SET_FEATURES};
    const SUPPORTED: u8 = 1;
    const CHANGES_BLOCKS: u8 = 2;
    const IO_TABLE: usize = 1024;
    let mut page = vec![0; 4096];
    let mut list = |table: usize, effects: u8, opcodes: &[u8]| {
        for opcode in opcodes {
            page[table + 4 * usize::from(*opcode)] = effects;
        }
    };
    list(0, SUPPORTED, &[GET_LOG_PAGE, IDENTIFY, ABORT, SET_FEATURES, GET_FEATURES, ASYNC_EVENT, KEEP_ALIVE]);
    list(IO_TABLE, SUPPORTED, &[io::FLUSH, io::READ, io::COMPARE, REGISTER, REPORT, ACQUIRE, RELEASE]);
    list(IO_TABLE, SUPPORTED | CHANGES_BLOCKS, &[io::WRITE, io::WRITE_ZEROES, io::DATASET_MANAGEMENT]);
    if has_copy {
        list(IO_TABLE, SUPPORTED | CHANGES_BLOCKS, &[io::COPY]);
    }
    page
}

/// Returns the Changed Namespace List. More than 1,024 ids are reported as the single id FFFFFFFFh.
#[must_use]
pub fn changed_namespaces(ids: impl IntoIterator<Item = u32>) -> Vec<u8> {
    let ids: Vec<_> = ids.into_iter().collect();
    identify::active_namespaces(0, if ids.len() > identify::LEN / 4 { vec![u32::MAX] } else { ids })
}

/// The access that a controller has to the namespaces of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are the specification's")]
pub enum AnaState {
    Optimized = 1,
    NonOptimized = 2,
    Inaccessible = 3,
}

/// A descriptor of the ANA log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnaGroup {
    /// The group id, from 1.
    pub id: u32,
    /// The group's state at this controller.
    pub state: AnaState,
    /// The namespace ids, in any order.
    pub namespaces: Vec<u32>,
}

/// Returns the Asymmetric Namespace Access log.
#[must_use]
pub fn ana(change_count: u64, groups: &[AnaGroup], groups_only: bool) -> Vec<u8> {
    let mut page = vec![0; 16];
    put_u64(&mut page, 0, change_count);
    put_u16(&mut page, 8, groups.len() as u16);
    for group in groups {
        let mut ids = if groups_only { Vec::new() } else { group.namespaces.clone() };
        ids.sort_unstable();
        let mut descriptor = [0; 32];
        put_u32(&mut descriptor, 0, group.id);
        put_u32(&mut descriptor, 4, ids.len() as u32);
        put_u64(&mut descriptor, 8, change_count);
        descriptor[16] = group.state as u8;
        page.extend(descriptor);
        page.extend(ids.into_iter().flat_map(u32::to_le_bytes));
    }
    page
}

/// One path to a subsystem. An entry with the [`DISCOVERY_NQN`] describes the discovery controller that returns the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiscoveryEntry<'a> {
    /// The subsystem's NQN.
    pub subsystem: &'a str,
    /// The portal.
    pub address: SocketAddr,
    /// The port of the subsystem.
    pub port_id: u16,
    /// Whether the host must connect with TLS.
    pub requires_tls: bool,
}

/// Returns the discovery log.
#[must_use]
pub fn discovery(generation: u64, entries: &[DiscoveryEntry<'_>]) -> Vec<u8> {
    const RECORD_LEN: usize = 1024;
    const TCP: u8 = 3;
    const NVM_SUBSYSTEM: u8 = 2;
    const CURRENT_DISCOVERY_SUBSYSTEM: u8 = 3;
    /// Keeps hosts from following the entry to read the same log again.
    const DUPLICATE_INFORMATION: u16 = 1;
    /// Without this flag, newer hosts poll the log instead of staying connected for change notices.
    const PERSISTENT_CONNECTIONS: u16 = 1 << 1;
    const FLOW_CONTROL_OPTIONAL: u8 = 1 << 2;
    const SECURE_CHANNEL_REQUIRED: u8 = 1;
    const TLS_1_3: u8 = 2;
    let mut page = vec![0; RECORD_LEN * (1 + entries.len())];
    put_u64(&mut page, 0, generation);
    put_u64(&mut page, 8, entries.len() as u64);
    for (record, entry) in page.chunks_mut(RECORD_LEN).skip(1).zip(entries) {
        let ip = entry.address.ip().to_canonical();
        let family = if ip.is_ipv4() { 1 } else { 2 };
        put(record, 0, [TCP, family, NVM_SUBSYSTEM, FLOW_CONTROL_OPTIONAL]);
        if entry.subsystem == DISCOVERY_NQN {
            record[2] = CURRENT_DISCOVERY_SUBSYSTEM;
            put_u16(record, 10, DUPLICATE_INFORMATION | PERSISTENT_CONNECTIONS); // EFLAGS
        }
        // Otherwise TREQ stays "not specified": libnvme takes "not required" as a reason to try TLS.
        if entry.requires_tls {
            record[3] |= SECURE_CHANNEL_REQUIRED;
            record[768] = TLS_1_3; // TSAS: SECTYPE
        }
        put_u16(record, 4, entry.port_id);
        put_u16(record, 6, u16::MAX); // CNTLID: dynamic controllers
        put_u16(record, 8, 32); // ASQSZ
        put_text(&mut record[32..64], &entry.address.port().to_string(), b' ');
        put_text(&mut record[256..512], entry.subsystem, 0);
        put_text(&mut record[512..768], &ip.to_string(), b' ');
    }
    page
}
