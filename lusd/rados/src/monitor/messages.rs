//! The encodings of the messages between a client and a monitor.

use bytes::{BufMut, Bytes};

use super::Event;
use crate::address::{AddressType, EntityAddress};
use crate::cephx::Method;
use crate::encoding::{DecodeError, Decoder, put_bytes};
use crate::msgr::{Error, Message, MessageType, Sender};

pub(super) const MON_MAP: u16 = 4;
pub(super) const AUTH_REPLY: u16 = 18;
pub(super) const VERSION_REPLY: u16 = 20;
pub(super) const OSD_MAP: u16 = 41;

/// Ceph's default priority.
const PRIORITY: u16 = 127;
const SUBSCRIBE: MessageType = MessageType { kind: 15, version: 3, oldest_compatible: 1, priority: PRIORITY };
const AUTH: MessageType = MessageType { kind: 17, version: 1, oldest_compatible: 1, priority: PRIORITY };
const GET_VERSION: MessageType =
    MessageType { kind: 19, version: 1, oldest_compatible: 1, priority: PRIORITY };

/// The most maps of one kind in a message. Ceph's default is 40.
const MAPS_PER_MESSAGE_MAX: usize = 100_000;

pub(super) fn subscribe(sender: &mut Sender, map: &str, start_epoch: u32) {
    let (count, continuous, hostname) = (1, 0, b"");
    let mut out = Vec::new();
    out.put_u32_le(count);
    put_bytes(&mut out, map.as_bytes());
    out.put_u64_le(start_epoch.into());
    out.put_u8(continuous);
    put_bytes(&mut out, hostname);
    sender.send(SUBSCRIBE, &out);
}

pub(super) fn request_version(sender: &mut Sender, request: u64) {
    let mut out = request.to_le_bytes().to_vec();
    put_bytes(&mut out, b"osdmap");
    sender.send(GET_VERSION, &out);
}

pub(super) fn request_tickets(sender: &mut Sender, request: &[u8]) {
    // The first three fields are common to all requests for a monitor's services, and are unused here.
    let (service_version, session_monitor, session_tid, monmap_epoch) = (0, -1, 0, 0);
    let mut out = Vec::new();
    out.put_u64_le(service_version);
    out.put_i16_le(session_monitor);
    out.put_u64_le(session_tid);
    out.put_u32_le(Method::Cephx as u32);
    put_bytes(&mut out, request);
    out.put_u32_le(monmap_epoch);
    sender.send(AUTH, &out);
}

/// Returns the global ID and the cephx payload.
pub(super) fn decode_auth_reply<'a>(message: &Message<'a>) -> Result<(u64, &'a [u8]), Error> {
    let mut input = Decoder::new(message.fields("an authentication reply", 0..=1)?);
    let (_method, result) = (input.u32()?, input.i32()?);
    if result != 0 {
        return Err(Error::Refused(result));
    }
    Ok((input.u64()?, input.bytes()?))
}

/// Returns the request's number and the newest epoch.
pub(super) fn decode_version(message: &Message<'_>) -> Result<(u64, u32), Error> {
    let mut input = Decoder::new(message.fields("a version reply", 1..=2)?);
    Ok((input.u64()?, input.u64()?.try_into().map_err(|_| DecodeError::Invalid("epoch"))?))
}

pub(super) fn decode_maps(message: &Message<'_>) -> Result<Event, Error> {
    fn maps(input: &mut Decoder<'_>) -> Result<Vec<(u32, Bytes)>, DecodeError> {
        if input.clone().count()? > MAPS_PER_MESSAGE_MAX {
            return Err(DecodeError::Invalid("number of maps"));
        }
        input.list(|map| Ok((map.u32()?, Bytes::copy_from_slice(map.bytes()?))))
    }
    let mut input = Decoder::new(message.fields("an OSD map message", 3..=4)?);
    let (fsid, increments, full) = (input.array()?, maps(&mut input)?, maps(&mut input)?);
    let (_oldest, newest) = (input.u32()?, input.u32()?);
    Ok(Event::Maps { fsid, full, increments, newest })
}

fn skip_strings(input: &mut Decoder<'_>) -> Result<(), DecodeError> {
    input.list(|item| item.bytes().map(drop))
}

pub(super) fn decode_monmap(message: &Message<'_>) -> Result<Event, Error> {
    const NAME: &str = "monitor map";
    let encoded = Decoder::new(message.fields("a monitor map message", 0..=1)?).bytes()?;
    let (version, mut map) = Decoder::new(encoded).versioned(NAME, 10)?;
    // Version 6 came with msgr2.
    if version < 6 {
        return Err(DecodeError::Version { name: NAME, version }.into());
    }
    let (fsid, epoch, _changed, _created) = (map.array()?, map.u32()?, map.u64()?, map.u64()?);
    let _features =
        (map.versioned("monitor features", u8::MAX)?, map.versioned("monitor features", u8::MAX)?);
    let mut addresses = Vec::new();
    for _ in 0..map.count()? {
        let (_name, (_, mut monitor)) = (map.bytes()?, map.versioned("monitor", 6)?);
        let _name = monitor.bytes()?;
        let all = EntityAddress::decode_vector(&mut monitor)?;
        addresses.extend(all.into_iter().filter(|address| address.kind == AddressType::MSGR2));
    }
    let auth_epoch = if version >= 10 {
        let (_ranks, _oldest_release) = (skip_strings(&mut map)?, map.u8()?);
        let _removed_ranks: () = map.list(|rank| rank.i32().map(drop))?;
        let (_election_strategy, _disallowed_leaders) = (map.u8()?, skip_strings(&mut map)?);
        let (_stretched, _tiebreaker, _marked_down) = (map.bool()?, map.bytes()?, skip_strings(&mut map)?);
        map.u32()?
    } else {
        0
    };
    Ok(Event::MonMap { fsid, epoch, auth_epoch, addresses })
}
