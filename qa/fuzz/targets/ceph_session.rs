//! Fuzzes the sessions of lusd-rados with monitors and OSDs: banners, frames, cephx and all messages.
//!
//! The input is a list of records. Each has one byte for its kind and three segments with 16-bit lengths. A kind from
//! 0xf8 on is an action, and any other is the tag of a frame, which gets valid checksums. The corpus started from the
//! recorded dialogues in lusd/rados/tests, so the addresses, keys and seeds here are the same as there.

#![no_main]

use libfuzzer_sys::fuzz_target;
use lusd_rados::address::{AddressType, EntityAddress};
use lusd_rados::cephx::{Key, Method, Tickets};
use lusd_rados::encoding::{DecodeError, Decoder};
use lusd_rados::msgr::Mode;
use lusd_rados::{monitor, osd};

const KEYS: [&str; 2] = [
    "AQAAAAAAAAAAABAAAAECAwQFBgcICQoLDA0ODw==",
    "AgAAAAAAAAAAACAAAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=",
];

/// Connects to a monitor or an OSD. The first segment has the port, the nonce, the key type and the mode.
const MONITOR: u8 = 0xf8;
const OSD: u8 = 0xf9;
const RENEW: u8 = 0xfa;
/// Delivers the first segment as it is.
const RAW: u8 = 0xfb;

fn frame(tag: u8, [first, front, data]: [&[u8]; 3]) -> Vec<u8> {
    let crc = |bytes| (!crc32c::crc32c(bytes)).to_le_bytes();
    let segments = [first, front, &[], data];
    let count = segments.iter().rposition(|segment| !segment.is_empty()).map_or(1, |last| last + 1);
    let mut out = vec![tag, count as u8];
    for segment in &segments[..count] {
        out.extend((segment.len() as u32).to_le_bytes());
        out.extend([8, 0]);
    }
    out.resize(28, 0);
    out.extend((!crc32c::crc32c_append(!0, &out)).to_le_bytes());
    if !first.is_empty() {
        out.extend([first, &crc(first)].concat());
    }
    if count > 1 {
        out.extend([front, data, &[0x0e], &crc(front), &crc(&[]), &crc(data)].concat());
    }
    out
}

/// Runs the records, feeding the sessions pieces of `chunk` bytes. Appends each event, error and output to `log`.
fn run(data: &[u8], chunk: usize, log: &mut Vec<String>) -> Result<(), DecodeError> {
    let mut input = Decoder::new(data);
    let (mut to_monitor, mut to_osd) = (None::<monitor::Session>, None::<osd::Session>);
    let mut tickets = Tickets::unauthenticated("client.test", 1);
    loop {
        let kind = input.u8()?;
        let mut segment = || input.u16().and_then(|len| input.take(len.into()));
        let segments = [segment()?, segment()?, segment()?];
        let wire = match kind {
            MONITOR | OSD => {
                let mut fields = Decoder::new(segments[0]);
                let socket = Some(([127, 0, 0, 1], fields.u16()?).into());
                let peer = EntityAddress { kind: AddressType::MSGR2, nonce: fields.u32()?, socket };
                let key = Key::from_base64(KEYS[usize::from(fields.bool()?)]).ok();
                let modes = vec![if fields.bool()? { Mode::Secure } else { Mode::Crc }];
                let (global_seq, random) = (1, [0; 32]);
                if kind == OSD {
                    let (own_addresses, tickets) = ([peer; 2], tickets.clone());
                    let params =
                        osd::Params { peer, osd: 0, own_addresses, global_seq, modes, tickets, random };
                    to_osd = Some(osd::Session::new(params));
                } else {
                    let (name, methods) = ("client.test".into(), vec![Method::Cephx, Method::None]);
                    let (previous, nonce) = (to_monitor.and_then(|session| session.identity()), 1);
                    let params = monitor::Params {
                        peer,
                        name,
                        key,
                        methods,
                        modes,
                        previous,
                        nonce,
                        global_seq,
                        random,
                    };
                    (to_monitor, to_osd) = (Some(monitor::Session::new(params)), None);
                }
                continue;
            }
            RENEW => {
                to_monitor.iter_mut().for_each(monitor::Session::renew_tickets);
                continue;
            }
            RAW.. => segments[0].to_vec(),
            tag => frame(tag, segments),
        };
        if let Some(session) = &mut to_osd {
            let result = wire
                .chunks(chunk)
                .try_for_each(|piece| session.receive(piece, |event| log.push(format!("{event:?}"))));
            assert!(result.is_ok() || !session.is_ready());
            log.push(format!("{result:?} {}", crc32c::crc32c(session.output())));
            session.consume_output(session.output().len());
        } else if let Some(session) = &mut to_monitor {
            let result = wire.chunks(chunk).try_for_each(|piece| {
                session.receive(piece, |event| {
                    log.push(format!("{event:?}"));
                    if let monitor::Event::Tickets { tickets: new, .. } = event {
                        tickets = new;
                    }
                })
            });
            assert!(result.is_ok() || !session.is_ready());
            log.push(format!("{result:?} {}", crc32c::crc32c(session.output())));
            session.consume_output(session.output().len());
        }
    }
}

fuzz_target!(|data: &[u8]| {
    let Some((&chunk, records)) = data.split_first() else { return };
    let (mut whole, mut split) = (Vec::new(), Vec::new());
    let _ = run(records, usize::MAX, &mut whole);
    let _ = run(records, usize::from(chunk) + 1, &mut split);
    assert_eq!(whole, split, "the outcome depends on how the input is split");
});
