//! The map's floating portals: queries and the stored form.

use std::net::IpAddr;
use std::num::NonZeroU16;

use prost::Message;

use crate::map::LusMap;
use crate::map::key::Key;
use crate::map::wire::{
    Entity, decode_instance, decode_reason, encode_instance, encode_reason, message, name, pb,
};
use crate::model::portal::{FloatingPortal, PortalKey};
use crate::model::{DaemonInstance, REFUSED_MAX};
use crate::value::id::Epoch;
use crate::value::time::Timestamp;

impl LusMap {
    /// All floating portals.
    pub fn floating_portals(&self) -> impl Iterator<Item = &FloatingPortal> {
        self.portals.iter().map(|(_, portal)| &***portal)
    }

    /// Looks up a floating portal by its IP address.
    pub fn floating_portal(&self, ip: IpAddr) -> Option<&FloatingPortal> {
        self.portals.get(&PortalKey(ip)).map(|portal| &***portal)
    }

    /// The daemon instance that holds `portal`, if that instance is up.
    pub fn portal_holder(&self, portal: &FloatingPortal) -> Option<&DaemonInstance> {
        let holder = portal.holder.as_ref()?;
        self.instance(&holder.id, holder.up_from).filter(|daemon| daemon.state.is_up())
    }

    /// Whether the holder of `portal` is up and has configured the address.
    pub fn is_portal_active(&self, portal: &FloatingPortal) -> bool {
        portal.activated == portal.since && self.portal_holder(portal).is_some()
    }
}

impl Entity for FloatingPortal {
    fn omap_key(&self) -> Key {
        Key::Portal(PortalKey(self.ip()))
    }

    fn to_bytes(&self) -> Vec<u8> {
        pb::FloatingPortal {
            min_writer: self.min_writer,
            address: self.address.to_string(),
            port: self.port.get().into(),
            portal_group_tag: self.portal_group_tag.get().into(),
            created_us: self.created.0,
            prefer: self.prefer.as_ref().map(ToString::to_string).unwrap_or_default(),
            location: self.location.as_ref().map(ToString::to_string).unwrap_or_default(),
            holder: self.holder.as_ref().map(encode_instance),
            since: self.since.0,
            moved_us: self.moved.0,
            reason: encode_reason(self.reason),
            activated: self.activated.0,
            refused: self.refused.iter().map(encode_instance).collect(),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let portal: pb::FloatingPortal = message(raw)?;
        let number = |what: &str, number: u32| {
            let number = u16::try_from(number).ok().and_then(NonZeroU16::new);
            number.ok_or_else(|| format!("the {what} is not in the range 1 to 65535"))
        };
        let prefer = Some(portal.prefer.as_str()).filter(|text| !text.is_empty());
        Ok(Self {
            min_writer: portal.min_writer,
            address: name(&portal.address)?,
            port: number("port", portal.port)?,
            portal_group_tag: number("portal group tag", portal.portal_group_tag)?,
            created: Timestamp(portal.created_us),
            prefer: prefer.map(name).transpose()?,
            location: (!portal.location.is_empty()).then(|| name(&portal.location)).transpose()?,
            holder: portal.holder.as_ref().map(decode_instance).transpose()?,
            since: Epoch(portal.since),
            moved: Timestamp(portal.moved_us),
            reason: decode_reason(portal.reason),
            activated: Epoch(portal.activated),
            refused: portal
                .refused
                .iter()
                .take(REFUSED_MAX)
                .map(decode_instance)
                .collect::<Result<_, _>>()?,
        })
    }
}
