//! Answers the polls of `lus host test`.

use lus_map::LuId;
use lus_map::host_test::{Observations, SilenceRequest, is_scratch_name};

use crate::owner::Shared;

/// Reports the commands for the scratch disk `lu`, and executes `silence`. Only a host that has the disk is silenced.
pub(super) fn answer(shared: &Shared, lu: LuId, silence: Option<SilenceRequest>) -> Observations {
    let silence = silence.and_then(|mut request| {
        let map = shared.maps.borrow().clone();
        let (target, host) = (request.target.parse().ok()?, request.host.parse().ok()?);
        request.ends |=
            !map.view(&target, &host).any(|(_, it)| it.id == lu && is_scratch_name(&it.name().to_string()));
        let is_here = request.daemon == shared.me.id.as_str() && request.up_from == shared.me.up_from.0;
        shared.sessions.silence(lu, &request, is_here)
    });
    let commands = shared.service.stats.scratch_disks.observations(lu, lusd_common::clock::now());
    Observations { can_silence: true, silence, ..commands }
}
