//! Raw PDUs, opcodes and task management function codes.

/// Opcodes of the PDUs that a target sends (RFC 7143).
pub(crate) mod op {
    pub(crate) const NOP_IN: u8 = 0x20;
    pub(crate) const SCSI_RESPONSE: u8 = 0x21;
    pub(crate) const TASK_MANAGEMENT_RESPONSE: u8 = 0x22;
    pub(crate) const LOGIN_RESPONSE: u8 = 0x23;
    pub(crate) const TEXT_RESPONSE: u8 = 0x24;
    pub(crate) const DATA_IN: u8 = 0x25;
    pub(crate) const LOGOUT_RESPONSE: u8 = 0x26;
    pub(crate) const R2T: u8 = 0x31;
    pub(crate) const ASYNC_MESSAGE: u8 = 0x32;
}

/// Codes of the task management functions (RFC 7143 11.5.1).
pub(crate) mod tmf {
    pub(crate) const ABORT_TASK: u8 = 1;
    pub(crate) const ABORT_TASK_SET: u8 = 2;
    pub(crate) const CLEAR_TASK_SET: u8 = 4;
    pub(crate) const LOGICAL_UNIT_RESET: u8 = 5;
    pub(crate) const TARGET_WARM_RESET: u8 = 6;
    pub(crate) const TARGET_COLD_RESET: u8 = 7;
    pub(crate) const TASK_REASSIGN: u8 = 8;
    /// This function and the following ones are defined in RFC 7144.
    pub(crate) const QUERY_TASK: u8 = 9;
    pub(crate) const QUERY_TASK_SET: u8 = 10;
    pub(crate) const I_T_NEXUS_RESET: u8 = 11;
    pub(crate) const QUERY_ASYNCHRONOUS_EVENT: u8 = 12;
}

/// A PDU header with its data.
#[derive(Clone)]
pub(crate) struct Pdu {
    pub bhs: [u8; 48],
    pub data: Vec<u8>,
}

impl std::fmt::Debug for Pdu {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pdu({:02x?}, {} bytes)", self.bhs, self.data.len())
    }
}

impl Pdu {
    pub(crate) fn new(opcode: u8, flags: u8) -> Self {
        let mut bhs = [0; 48];
        (bhs[0], bhs[1]) = (opcode, flags);
        Self { bhs, data: Vec::new() }
    }

    pub(crate) fn put(mut self, at: usize, bytes: &[u8]) -> Self {
        self.bhs[at..at + bytes.len()].copy_from_slice(bytes);
        self
    }

    pub(crate) fn put_u32(self, at: usize, value: u32) -> Self {
        self.put(at, &value.to_be_bytes())
    }

    pub(crate) fn lun(self, lun: u16) -> Self {
        assert!(lun < 256, "the peripheral device form holds a byte");
        self.put(8, &[0, lun as u8])
    }

    pub(crate) fn with(mut self, data: &[u8]) -> Self {
        self.data = data.to_vec();
        self
    }

    pub(crate) fn opcode(&self) -> u8 {
        self.bhs[0] & 0x3f
    }

    pub(crate) fn u32_at(&self, at: usize) -> u32 {
        u32::from_be_bytes(self.bhs[at..at + 4].try_into().unwrap())
    }

    pub(crate) fn tag(&self) -> u32 {
        self.u32_at(16)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.bhs.to_vec();
        bytes[5..8].copy_from_slice(&(self.data.len() as u32).to_be_bytes()[1..]);
        bytes.extend_from_slice(&self.data);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    /// The `key=value` pairs in the data segment.
    pub(crate) fn text(&self) -> Vec<String> {
        let pairs = self.data.split(|byte| *byte == 0).filter(|pair| !pair.is_empty());
        pairs.map(|pair| String::from_utf8(pair.to_vec()).unwrap()).collect()
    }
}
