//! Builds NVMe commands.

use bytes::Bytes;

use super::put;

/// Opcodes of I/O commands, followed by those of admin commands.
#[expect(missing_docs, reason = "the names are the specification's")]
pub mod op {
    pub const FLUSH: u8 = 0x00;
    pub const WRITE: u8 = 0x01;
    pub const READ: u8 = 0x02;
    pub const COMPARE: u8 = 0x05;
    pub const WRITE_ZEROES: u8 = 0x08;
    pub const DATASET_MANAGEMENT: u8 = 0x09;
    pub const COPY: u8 = 0x19;

    pub const GET_LOG_PAGE: u8 = 0x02;
    pub const IDENTIFY: u8 = 0x06;
    pub const ABORT: u8 = 0x08;
    pub const SET_FEATURES: u8 = 0x09;
    pub const ASYNC_EVENT_REQUEST: u8 = 0x0c;
    pub const KEEP_ALIVE: u8 = 0x18;
    pub const FABRICS: u8 = 0x7f;
}

/// A command with its data.
#[derive(Clone, Debug)]
pub struct Request {
    /// The submission queue entry. The queue fills in the command id and the data pointer.
    pub entry: [u8; 64],
    /// Data for the controller.
    pub write_data: Bytes,
    /// The number of bytes expected from the controller.
    pub read_len: u32,
    /// Whether the data read is returned instead of being discarded.
    pub keeps_data: bool,
}

impl Request {
    /// Creates a command without data.
    #[must_use]
    pub fn new(opcode: u8, namespace: u32) -> Self {
        const USES_SGL: u32 = 0x4000;
        let request = Self { entry: [0; 64], write_data: Bytes::new(), read_len: 0, keeps_data: true };
        request.dword(0, USES_SGL | u32::from(opcode)).dword(1, namespace)
    }

    /// Sets a command dword.
    #[must_use]
    pub fn dword(mut self, index: usize, value: u32) -> Self {
        put(&mut self.entry, 4 * index, &value.to_le_bytes());
        self
    }

    /// Expects `read_len` bytes from the controller.
    #[must_use]
    pub fn reading(self, read_len: u32) -> Self {
        Self { read_len, ..self }
    }

    /// Sends `data` to the controller.
    #[must_use]
    pub fn writing(self, data: impl Into<Bytes>) -> Self {
        Self { write_data: data.into(), ..self }
    }

    /// Creates an I/O command for a range of at least one block.
    #[must_use]
    pub fn blocks(opcode: u8, namespace: u32, lba: u64, count: u32) -> Self {
        Self::new(opcode, namespace).dword(10, lba as u32).dword(11, (lba >> 32) as u32).dword(12, count - 1)
    }

    /// Creates a Copy to `lba` in the format 2. Each source range is a namespace, a first block and a number of blocks.
    #[must_use]
    pub fn copy(namespace: u32, lba: u64, sources: &[(u32, u64, u32)]) -> Self {
        const FORMAT: u32 = 2 << 8;
        let entry =
            |&(namespace, lba, count): &(u32, u64, u32)| [namespace.into(), lba, u64::from(count - 1), 0];
        let entries = Vec::from_iter(sources.iter().flat_map(entry).flat_map(u64::to_le_bytes));
        Self::blocks(op::COPY, namespace, lba, 1)
            .dword(12, FORMAT | (sources.len() as u32 - 1))
            .writing(entries)
    }

    /// Creates a Fabrics command. The command type has the place of the namespace id.
    #[must_use]
    pub fn fabrics(command_type: u8) -> Self {
        Self::new(op::FABRICS, command_type.into())
    }

    /// Creates a Property Set for a property of four bytes.
    #[must_use]
    pub fn set_property(offset: u32, value: u32) -> Self {
        Self::fabrics(0).dword(11, offset).dword(12, value)
    }

    /// Creates a Property Get for a property of four or eight bytes.
    #[must_use]
    pub fn get_property(offset: u32, len: u32) -> Self {
        Self::fabrics(4).dword(10, len / 8).dword(11, offset)
    }

    /// Creates an Identify.
    #[must_use]
    pub fn identify(cns: u8, namespace: u32) -> Self {
        Self::new(op::IDENTIFY, namespace).dword(10, cns.into()).reading(4096)
    }

    /// Creates a Get Log Page for the first `len` bytes of a log.
    #[must_use]
    pub fn get_log(log: u8, len: u32) -> Self {
        let dwords = len / 4 - 1;
        let request = Self::new(op::GET_LOG_PAGE, u32::MAX).reading(len);
        request.dword(10, dwords << 16 | u32::from(log)).dword(11, dwords >> 16)
    }

    /// Creates a Set Features.
    #[must_use]
    pub fn set_feature(feature: u8, value: u32) -> Self {
        Self::new(op::SET_FEATURES, 0).dword(10, feature.into()).dword(11, value)
    }
}
