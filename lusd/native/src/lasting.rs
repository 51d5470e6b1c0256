//! The reasons that keep reads with librbd until a setting or a version changes. `lus status` shows them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::counters::Reason;
use crate::service::Service;

/// The interval at which the counters are sampled.
const SAMPLE: Duration = Duration::from_secs(2);
/// How long a reason is shown after its last read.
pub(crate) const SHOWN_FOR: Duration = Duration::from_secs(300);
/// The lasting reasons that only a read reveals.
const COUNTED: [Reason; 3] = [Reason::ImageUnsupported, Reason::ImageQos, Reason::PoolUnsupported];

impl Service {
    /// Returns the name and a description of each lasting reason why reads are not native.
    pub fn lasting_reasons(&self) -> BTreeMap<&'static str, String> {
        let describe = |reason: &Reason| (reason.name(), reason.description().to_owned());
        let unproven = self.proof_obstacle().map(|obstacle| (Reason::OsdUnsupported.name(), obstacle.text));
        let diagnostics = self.diagnostics.lock();
        match &diagnostics.monitor_error {
            _ if !self.is_enabled() => [describe(&Reason::Disabled)].into(),
            Some(error) if diagnostics.is_cluster_unsupported => {
                [(Reason::NoMap.name(), error.clone())].into()
            }
            _ if self.clocks.check() == Err(Reason::ClockSkew) => [describe(&Reason::ClockSkew)].into(),
            _ => diagnostics.lasting.iter().map(describe).chain(unproven).collect(),
        }
    }

    /// Follows the counters. Never returns.
    pub(crate) async fn sample_lasting_reasons(&self) {
        let mut seen = COUNTED.map(|reason| (reason, 0, Instant::now()));
        loop {
            tokio::time::sleep(SAMPLE).await;
            let (counts, now) = (self.counts(), Instant::now());
            for (reason, count, shown_until) in &mut seen {
                let (_, current) = counts.librbd[*reason as usize];
                if current != *count {
                    (*count, *shown_until) = (current, now + SHOWN_FOR);
                }
            }
            let shown = seen.iter().filter(|(.., until)| now < *until).map(|(reason, ..)| *reason);
            self.diagnostics.lock().lasting = shown.collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_lasting_reasons_are_shown_and_they_expire() {
        let service = Service::new(true, 1, 1, 100);
        let sampled = service.clone();
        tokio::spawn(async move { sampled.sample_lasting_reasons().await });
        let shown_after = async |seconds| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Vec::from_iter(service.lasting_reasons().into_keys())
        };
        service.counters[0].count_librbd(Reason::RecentWrite);
        service.counters[0].count_librbd(Reason::ImageQos);
        assert_eq!(shown_after(200).await, ["image_qos"]);
        service.diagnostics.lock().monitor_error = Some("no msgr2 address".to_owned());
        assert!(shown_after(200).await.is_empty());
        service.diagnostics.lock().is_cluster_unsupported = true;
        assert_eq!(shown_after(0).await, ["no_map"]);
        service.set_enabled(false);
        assert_eq!(shown_after(0).await, ["disabled"]);
    }
}
