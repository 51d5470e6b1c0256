//! Decides whether a spec plainly asks for a widening of access. It does so with an entry or a value, but not by
//! omitting one.

use lus_map::{Iqn, LuId, LuName, LusMap};
use lus_spec::model::{Mapping, Spec};

use crate::access::widening::{Gain, Widening};

/// Whether `spec`, which turns the map `before` into `after`, asks for `widening`.
pub(super) fn is_asked(spec: &Spec, (before, after): (&LusMap, &LusMap), widening: &Widening) -> bool {
    let listed = |name: &Iqn| spec.targets.iter().find(|it| it.name == *name);
    let is_disk = |name: &LuName, id: &LuId| {
        after.lu(id).is_some_and(|lu| lu.name() == *name || lu.former_names.contains(name))
    };
    let (target, host, gain) = match widening {
        Widening::Opened(target) => return listed(target).is_some_and(|it| it.open == Some(true)),
        Widening::TargetSources(target, _) => return listed(target).is_some_and(|it| it.allow.is_some()),
        Widening::DiskWritable(disk) => {
            let mut writable = spec.disks.iter().filter(|it| it.read_only == Some(false));
            return writable.any(|it| it.id == Some(disk.id) || is_disk(&it.name, &disk.id));
        }
        Widening::Host { target, host, gain } => (target, host.as_ref(), gain),
    };
    let Some(target) = listed(target) else { return false };
    let entry = || target.hosts.iter().find(|it| Some(&it.name) == host);
    let group = || {
        let name = after.host(&target.name, host?)?.group.as_ref()?;
        target.groups.iter().find(|it| it.name == *name)
    };
    match gain {
        // No omission adds a host, a LUN or a key, or removes a secret that is in use.
        Gain::Admission(_) | Gain::Disks(_) | Gain::Key | Gain::NoAuthentication => true,
        Gain::Sources(_) => entry().is_some_and(|it| it.allow.is_some()),
        Gain::PlainText => entry().is_some_and(|it| it.tls == Some(false)),
        Gain::Portals(_) => {
            let old = host.and_then(|host| before.host(&target.name, host));
            let had_own = old.is_some_and(|it| !it.portals.is_empty() && !it.portals_of_group);
            // An empty list, which export writes for each member of a group, only ends the host's own rule.
            entry().and_then(|it| it.portals.as_ref()).is_some_and(|portals| had_own || !portals.is_empty())
                || (!had_own && group().is_some_and(|it| it.portals.is_some()))
        }
        Gain::Writes(disk) => {
            let asks = |luns: &[Mapping]| {
                luns.iter().any(|it| it.read_only == Some(false) && is_disk(&it.disk, &disk.id))
            };
            asks(&target.luns)
                || entry().is_some_and(|it| asks(&it.luns))
                || group().is_some_and(|it| asks(&it.luns))
        }
    }
}
