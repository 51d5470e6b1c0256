//! Tracks the links that have only just come back. A switch port has a carrier long before it forwards.

use std::collections::BTreeMap;
use std::time::Duration;

use lus_map::Network;
use tokio::time::Instant;

/// How long a link settles. Spanning tree (IEEE 802.1D) blocks a port for 30 to 50 s.
const SETTLE_TIME: Duration = Duration::from_secs(60);

/// The subnets that were unusable, each with the time since which it has been usable again.
#[derive(Debug, Default)]
pub(super) struct SettlingLinks(BTreeMap<Network, Option<Instant>>);

impl SettlingLinks {
    /// Records which of `all` subnets of floating portals are `usable`, and returns the usable ones that are settling.
    pub(super) fn update(
        &mut self,
        all: impl Iterator<Item = Network>,
        usable: &[Network],
        now: Instant,
    ) -> Vec<Network> {
        self.0
            .retain(|subnet, since| usable.contains(subnet) && now < *since.get_or_insert(now) + SETTLE_TIME);
        let settling = self.0.keys().copied().collect();
        self.0.extend(all.filter(|subnet| !usable.contains(subnet)).map(|subnet| (subnet, None)));
        settling
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnet_is_listed_as_settling_for_60_s_each_time_its_link_comes_back() {
        let all: [Network; 2] = ["10.0.0.0/24", "fd00::/64"].map(|text| text.parse().unwrap());
        let (mut links, start) = (SettlingLinks::default(), Instant::now());
        for (seconds, usable, is_settling) in [
            (0, 2, false),
            (1, 1, false),
            (100, 2, true),
            (130, 1, false),
            (131, 2, true),
            (190, 2, true),
            (191, 2, false),
        ] {
            let settling =
                links.update(all.into_iter(), &all[..usable], start + Duration::from_secs(seconds));
            assert_eq!(settling, Vec::from_iter(is_settling.then_some(all[1])), "after {seconds} s");
        }
    }
}
