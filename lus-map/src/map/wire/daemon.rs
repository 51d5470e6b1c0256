//! The stored form of a daemon instance.

use std::net::SocketAddr;
use std::num::NonZeroU16;

use prost::Message;

use super::{Entity, addrs, bounded, message, name, networks, pb, texts};
use crate::map::key::Key;
use crate::model::{
    ADDRESSES_MAX, DOWNS_MAX, DaemonInstance, FENCED_MAX, Fenced, InstanceState, PORTALS_MAX, WEIGHT_DEFAULT,
    WEIGHT_MAX, is_line_text,
};
use crate::value::id::{ClientAddr, Epoch};
use crate::value::location::DAEMON_LOCATIONS_MAX;
use crate::value::time::Timestamp;

impl Entity for DaemonInstance {
    fn omap_key(&self) -> Key {
        Key::Daemon(self.key())
    }

    fn to_bytes(&self) -> Vec<u8> {
        let state = match self.state {
            InstanceState::Up => pb::daemon_instance::State::Up,
            InstanceState::Retired { .. } => pb::daemon_instance::State::Retired,
            InstanceState::Down { .. } => pb::daemon_instance::State::Down,
        };
        let fenced = |f: &Fenced| pb::Fenced { addr: f.addr.to_string(), osd_epoch: f.osd_epoch };
        pb::DaemonInstance {
            min_writer: self.min_writer,
            id: self.id.to_string(),
            up_from: self.up_from.0,
            state: state.into(),
            down_at: self.state.down_at().unwrap_or_default().0,
            portal_group_tag: u32::from(self.portal_group_tag.get()),
            portals: texts(&self.portals),
            hostname: self.hostname.clone(),
            version: self.version.clone(),
            registered_us: self.registered.0,
            control_addr: self.control_addr.as_ref().map(ClientAddr::to_string).unwrap_or_default(),
            data_addrs: texts(&self.data_addrs),
            to_fence: texts(&self.to_fence),
            fenced: self.fenced.iter().map(fenced).collect(),
            weight: (self.weight != WEIGHT_DEFAULT).then_some(self.weight),
            out: self.out,
            downs_us: self.downs.iter().map(|at| at.0).collect(),
            leaving: self.leaving,
            ceph_portals: texts(&self.ceph_portals),
            peer: self.peer.as_ref().map(SocketAddr::to_string).unwrap_or_default(),
            writer: self.writer,
            portal_subnets: texts(&self.portal_subnets),
            settling_subnets: texts(&self.settling_subnets),
            nvme_portals: texts(&self.nvme_portals),
            locations: self.locations.iter().map(ToString::to_string).collect(),
        }
        .encode_to_vec()
    }

    fn from_bytes(raw: &[u8]) -> Result<Self, String> {
        let daemon: pb::DaemonInstance = message(raw)?;
        let down_at = Epoch(daemon.down_at);
        let state = match (daemon.state(), daemon.down_at) {
            (pb::daemon_instance::State::Up, 0) => InstanceState::Up,
            (pb::daemon_instance::State::Retired, 1..) => InstanceState::Retired { down_at },
            (pb::daemon_instance::State::Down, 1..) => InstanceState::Down { down_at },
            (state, at) => return Err(format!("state {} ({state:?}) with down_at {at}", daemon.state)),
        };
        bounded("portals", daemon.portals.len().max(daemon.ceph_portals.len()), PORTALS_MAX)?;
        bounded("NVMe portals", daemon.nvme_portals.len(), PORTALS_MAX)?;
        bounded("locations", daemon.locations.len(), DAEMON_LOCATIONS_MAX)?;
        bounded("downs", daemon.downs_us.len(), DOWNS_MAX)?;
        bounded("fenced clients", daemon.fenced.len(), FENCED_MAX)?;
        bounded("client addresses", 1 + daemon.data_addrs.len() + daemon.to_fence.len(), ADDRESSES_MAX)?;
        if !is_line_text(&daemon.hostname) || !is_line_text(&daemon.version) {
            return Err("host name or version is too long or unprintable".to_owned());
        }
        let tag = u16::try_from(daemon.portal_group_tag).ok().and_then(NonZeroU16::new);
        let fenced = |f: &pb::Fenced| Ok(Fenced { addr: name(&f.addr)?, osd_epoch: f.osd_epoch });
        let control = Some(daemon.control_addr.as_str()).filter(|text| !text.is_empty());
        let peer = Some(daemon.peer.as_str()).filter(|text| !text.is_empty());
        Ok(Self {
            min_writer: daemon.min_writer,
            id: name(&daemon.id)?,
            up_from: Epoch(daemon.up_from),
            state,
            portal_group_tag: tag.ok_or("the portal group tag is not in the range 1 to 65535")?,
            portals: daemon.portals.iter().map(|text| portal(text)).collect::<Result<_, _>>()?,
            hostname: daemon.hostname,
            version: daemon.version,
            registered: Timestamp(daemon.registered_us),
            control_addr: control.map(name).transpose()?,
            data_addrs: addrs(&daemon.data_addrs)?,
            to_fence: addrs(&daemon.to_fence)?,
            fenced: daemon.fenced.iter().map(fenced).collect::<Result<_, String>>()?,
            weight: Some(daemon.weight.unwrap_or(WEIGHT_DEFAULT))
                .filter(|weight| *weight <= WEIGHT_MAX)
                .ok_or("the weight is above 1000000")?,
            out: daemon.out,
            downs: daemon.downs_us.into_iter().map(Timestamp).collect(),
            leaving: daemon.leaving,
            ceph_portals: daemon.ceph_portals.iter().map(|text| portal(text)).collect::<Result<_, _>>()?,
            nvme_portals: daemon.nvme_portals.iter().map(|text| portal(text)).collect::<Result<_, _>>()?,
            peer: peer.map(portal).transpose()?,
            writer: daemon.writer,
            locations: daemon.locations.iter().map(|text| name(text)).collect::<Result<_, _>>()?,
            portal_subnets: networks(&daemon.portal_subnets, crate::FLOATING_PORTALS_MAX)?,
            settling_subnets: networks(&daemon.settling_subnets, crate::FLOATING_PORTALS_MAX)?,
        })
    }
}

fn portal(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| format!("'{text}' is not a valid portal"))
}
