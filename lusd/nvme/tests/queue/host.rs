//! A host that builds and checks PDUs without the crate's codec. The fuzz target `nvme` includes this file.

use std::io::IoSlice;
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use lusd_nvme::{Config, Event, NamespaceLimits, Queue, Status};

pub(crate) const WRITE: u8 = 1;
pub(crate) const READ: u8 = 2;
pub(crate) const COMPARE: u8 = 5;
pub(crate) const COPY: u8 = 0x19;
pub(crate) const LARGE_BLOCK_NSID: u32 = 7;
pub(crate) const INACTIVE_NSID: u32 = 8;
pub(crate) const INACCESSIBLE_NSID: u32 = 9;
pub(crate) const LIMITS: NamespaceLimits = NamespaceLimits {
    disk: 1,
    block_bytes: 512,
    write_zeroes_blocks_max: 1 << 16,
    deallocate_blocks_max: 1 << 30,
};
/// The default of a connection's buffer memory.
const MEMORY_BYTES: usize = 32 << 20;

pub(crate) fn limits(nsid: u32) -> Result<NamespaceLimits, Status> {
    let block_bytes = if nsid == LARGE_BLOCK_NSID { 4096 } else { 512 };
    match nsid {
        INACTIVE_NSID => Err(Status::INVALID_NAMESPACE),
        INACCESSIBLE_NSID => Err(Status::ANA_INACCESSIBLE),
        _ => Ok(NamespaceLimits { disk: nsid.into(), block_bytes, ..LIMITS }),
    }
}

/// Encodes the source ranges of a Copy, each given as a namespace, a first block and a number of blocks.
pub(crate) fn copy_entries(sources: &[(u32, u64, u32)]) -> Vec<u8> {
    let encode = |&(nsid, lba, blocks): &(u32, u64, u32)| [nsid.into(), lba, u64::from(blocks - 1), 0];
    sources.iter().flat_map(encode).flat_map(u64::to_le_bytes).collect()
}

#[derive(Clone, Copy)]
pub(crate) struct Command(pub [u8; 64]);

impl Command {
    /// A command for namespace 1 with a buffer of `len` bytes.
    pub(crate) fn new(opcode: u8, cid: u16, len: u32) -> Self {
        let first = u32::from(cid) << 16 | 0x4000 | u32::from(opcode);
        Self([0; 64]).dword(0, first).dword(1, 1).dword(8, len).dword(9, 0x5a << 24)
    }

    /// A transfer of 512-byte blocks from LBA 7.
    pub(crate) fn io(opcode: u8, cid: u16, blocks: u32) -> Self {
        Self::new(opcode, cid, blocks * 512).dword(10, 7).dword(12, blocks - 1)
    }

    /// A Copy of `ranges` source ranges to `lba`.
    pub(crate) fn copy(cid: u16, format: u32, lba: u64, ranges: usize) -> Self {
        let command =
            Self::new(COPY, cid, 32 * ranges as u32).dword(10, lba as u32).dword(11, (lba >> 32) as u32);
        command.dword(12, format << 8 | (ranges as u32 - 1))
    }

    pub(crate) fn connect(queue_id: u32) -> Self {
        Self::new(0x7f, 0, 1024).dword(10, queue_id << 16).dword(11, 127)
    }

    pub(crate) fn dword(mut self, index: usize, value: u32) -> Self {
        self.0[4 * index..][..4].copy_from_slice(&value.to_le_bytes());
        self
    }

    pub(crate) fn fuse(mut self, fuse: u8) -> Self {
        self.0[1] |= fuse;
        self
    }
}

pub(crate) fn connect_data(host: &str) -> Vec<u8> {
    let mut data = vec![0; 1024];
    data[256..261].copy_from_slice(b"nqn.s");
    data[512..][..host.len()].copy_from_slice(host.as_bytes());
    data
}

pub(crate) fn ic_req(digests: u8, hpda: u8) -> Vec<u8> {
    [&[0, 0, 128, 0, 128, 0, 0, 0, 0, 0, hpda, digests][..], &[0; 116]].concat()
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Initialized,
    Terminated(u16, u32),
    Completed(u16, Status),
    Data { cid: u16, data: Vec<u8>, completes: bool },
    R2t { cid: u16, tag: u16, len: u32 },
}

pub(crate) struct Host {
    pub queue: Queue,
    pub unread: BytesMut,
    /// The most bytes that one socket call transfers.
    pub chunk: usize,
    /// Result and submission queue head of the latest completion.
    pub completion: (u64, u16),
    now: Instant,
    digests: u8,
    alignment: usize,
}

impl Host {
    /// A host whose ICReq is still unread. Bit 0 of `digests` is for headers, and bit 1 for data.
    pub(crate) fn new(digests: u8, hpda: u8) -> Self {
        let now = Instant::now();
        let mut queue = Queue::new(Config::default(), now);
        queue.allow_copy(true, MEMORY_BYTES);
        Self {
            queue,
            unread: ic_req(digests, hpda)[..].into(),
            chunk: usize::MAX,
            completion: (0, 0),
            now,
            digests,
            alignment: 4 * (usize::from(hpda) + 1),
        }
    }

    pub(crate) fn connect(mut self, connect: Command) -> Self {
        self.send(connect, &connect_data("nqn.h"));
        assert!(matches!(self.poll(), Some(Event::Connect(_))));
        self.queue.accept_connect(5, false);
        assert_eq!(self.replies(), [Reply::Initialized, Reply::Completed(0, Status::SUCCESS)]);
        assert_eq!(self.completion.0, 5);
        self
    }

    pub(crate) fn send_pdu(&mut self, kind: u8, specific: &[u8], data: &[u8]) {
        let flags = self.digests & if data.is_empty() { 1 } else { 3 };
        let header_len = 8 + specific.len() as u8;
        let start = header_len + 4 * (flags & 1);
        let total = u32::from(start + 2 * (flags & 2)) + data.len() as u32;
        let common = [kind, flags, header_len, if data.is_empty() { 0 } else { start }];
        let header = [&common[..], &total.to_le_bytes(), specific].concat();
        for (part, digest) in [(&header[..], 1), (data, 2)] {
            self.unread.extend_from_slice(part);
            if flags & digest != 0 {
                self.unread.extend(crc32c::crc32c(part).to_le_bytes());
            }
        }
    }

    pub(crate) fn send(&mut self, command: Command, in_capsule: &[u8]) {
        let command = if in_capsule.is_empty() { command } else { command.dword(9, 1 << 24) };
        self.send_pdu(4, &command.0, in_capsule);
    }

    pub(crate) fn send_data(&mut self, cid: u16, tag: u16, offset: usize, data: &[u8]) {
        let fields = [u32::from(tag) << 16 | u32::from(cid), offset as u32, data.len() as u32, 0];
        self.send_pdu(6, fields.map(u32::to_le_bytes).as_flattened(), data);
    }

    pub(crate) fn advance_ms(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        if self.queue.next_timeout().is_some_and(|due| due <= self.now) {
            self.queue.handle_timeout(self.now);
        }
    }

    /// Lets the queue read until it has an event or takes no more input.
    pub(crate) fn poll(&mut self) -> Option<Event> {
        loop {
            if let Some(event) = self.queue.poll(self.now, limits) {
                return Some(event);
            }
            let target = self.queue.read_target();
            assert!(target.limit <= target.buf.capacity() - target.buf.len());
            let n = target.limit.min(self.chunk).min(self.unread.len());
            if n == 0 {
                return None;
            }
            target.buf.extend_from_slice(&self.unread.split_to(n));
            self.queue.received(n);
        }
    }

    /// Takes and parses all output.
    pub(crate) fn replies(&mut self) -> Vec<Reply> {
        let mut bytes = BytesMut::new();
        while self.queue.output_len() > 0 {
            let (mut slices, mut sent) = ([IoSlice::new(&[]); 3], 0);
            let filled = self.queue.fill_io_slices(&mut slices);
            for slice in &slices[..filled] {
                let n = slice.len().min(self.chunk - sent);
                bytes.extend_from_slice(&slice[..n]);
                sent += n;
            }
            assert!(sent > 0);
            self.queue.sent(sent);
        }
        let mut replies = Vec::new();
        while !bytes.is_empty() {
            let len = (&bytes[4..]).get_u32_le();
            replies.push(self.parse(&bytes.split_to(len as usize)));
        }
        replies
    }

    fn parse(&mut self, pdu: &[u8]) -> Reply {
        let word = |at: usize| (&pdu[at..]).get_u16_le();
        let dword = |at: usize| (&pdu[at..]).get_u32_le();
        let flags = match pdu[0] {
            1 | 3 => 0,
            7 => self.digests | 4,
            _ => self.digests & 1,
        };
        assert_eq!(pdu[1] & 7, flags);
        assert!(flags & 1 == 0 || dword(24) == crc32c::crc32c(&pdu[..24]));
        let header_len = 24 + usize::from(4 * (flags & 1));
        match (pdu[0], pdu[2]) {
            (1, 128) if pdu[11] == self.digests => Reply::Initialized,
            (3, 24) if (32..=152).contains(&pdu.len()) => Reply::Terminated(word(8), dword(10)),
            (5, 24) if pdu.len() == header_len => {
                self.completion = ((&pdu[8..]).get_u64_le(), word(16));
                Reply::Completed(word(20), Status(word(22) >> 1))
            }
            (7, 24) if dword(12) == 0 && dword(16) > 0 => {
                assert_eq!(usize::from(pdu[3]), header_len.next_multiple_of(self.alignment));
                let (data, digest) = pdu[pdu[3].into()..].split_at(dword(16) as usize);
                assert_eq!(digest, &crc32c::crc32c(data).to_le_bytes()[..usize::from(2 * (flags & 2))]);
                Reply::Data { cid: word(8), data: data.to_vec(), completes: pdu[1] & 8 != 0 }
            }
            (9, 24) if pdu.len() == header_len && dword(12) == 0 => {
                Reply::R2t { cid: word(8), tag: word(10), len: dword(16) }
            }
            _ => panic!("malformed PDU {:x?}", &pdu[..24]),
        }
    }
}
