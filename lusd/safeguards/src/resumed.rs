//! Detects a transfer that rbd-mirror may have resumed.
//!
//! rbd-mirror stores how many objects it has copied, but resumes as if that were the index of the last one
//! (`snapshot::Replayer::copy_image`). So it skips one object, and no later transfer repairs that. It resumes after a
//! crash, a kill or an error, whereas an orderly stop finishes the transfer. Nothing in the copy shows a resumption.
//!
//! * The owner follows which rbd-mirror has the image open. If another one appears before the first was seen to finish or
//!   to stop, the owner [marks](crate::resync) the image.
//! * A mark reaches the copy only with a later snapshot, so the owner [takes](send_marks) one at once.
//! * The owner may be gone by then. Each snapshot therefore carries [the time](WATCHED_KEY) before which no transfer was cut
//!   off, and a promotion doubts a copy that a new rbd-mirror has taken over since then.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;
use std::time::{Duration, SystemTime};

use lusd_ceph::{Image, ImageHeader, OwnerNote, Pool, Result};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::protection::linked_since_promotion;
use crate::resync::{RESYNC_KEY, mark_for_resync, resync_mark};

/// The metadata key of a time, in microseconds since the Unix epoch. An rbd-mirror that got the image before that time has
/// resumed no transfer, or the image is marked.
pub(crate) const WATCHED_KEY: &str = "lus_mirror_watched";
const CAUSE: &str = "a restart of rbd-mirror that may have cut off a transfer";
/// Half of the time for which the OSDs list a killed client as a watcher.
const IDLE_POLL: Duration = Duration::from_secs(15);
/// An orderly stop is visible only until the successor reports, which takes several seconds.
const BUSY_POLL: Duration = Duration::from_secs(1);
/// The report of a stop follows the end of the watch within this time.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// The progress of the other sites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// All have the newest mirror snapshot.
    Idle,
    /// A transfer may be unfinished.
    Busy,
    /// A transfer has ended with an error, and will be resumed.
    Failed,
}

/// The value of [`OwnerNote::Replayers`]. Its text is `GLOBAL_ID IDLE_AT ADDRESS...`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Note {
    global_id: String,
    /// The newest mirror snapshot if the other sites had it, or 0.
    idle_at: u64,
    /// The rbd-mirror daemons that have had the image open since no transfer was last known to be unfinished.
    replayers: BTreeSet<String>,
}

/// The verdict of one observation on the transfers so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Whole,
    Open,
    Resumed,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.global_id, self.idle_at)?;
        self.replayers.iter().try_for_each(|address| write!(f, " {address}"))
    }
}

impl Note {
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let (global_id, idle_at) = (words.next()?.to_owned(), words.next()?.parse().ok()?);
        Some(Self { global_id, idle_at, replayers: words.map(str::to_owned).collect() })
    }

    /// Takes in an observation. `newest` is the newest mirror snapshot, and `attached` have the image open.
    fn update(
        &mut self,
        progress: Progress,
        newest: u64,
        attached: BTreeSet<String>,
        has_stopped: impl Fn(&str) -> bool,
    ) -> Verdict {
        self.replayers.retain(|replayer| attached.contains(replayer) || !has_stopped(replayer));
        let was_open = !self.replayers.is_empty() && self.idle_at != newest;
        let verdict = match progress {
            Progress::Failed => Verdict::Resumed,
            _ if was_open && !attached.is_subset(&self.replayers) => Verdict::Resumed,
            Progress::Busy if was_open => Verdict::Open,
            // A successor may have finished the transfer, and left again, while the image had no owner.
            Progress::Idle if was_open && attached.is_empty() => Verdict::Open,
            Progress::Idle | Progress::Busy => Verdict::Whole,
        };
        self.idle_at = if progress == Progress::Idle && verdict != Verdict::Open { newest } else { 0 };
        if verdict != Verdict::Open {
            self.replayers = attached;
        }
        verdict
    }
}

/// Follows the rbd-mirror daemons of one image, for its owner.
pub(crate) struct ReplayerWatch<'a> {
    pool: &'a Pool,
    image_id: &'a str,
    /// Whether an rbd-mirror may be in a transfer, or may be about to report its stop.
    is_busy: bool,
    /// The watchers of the header, and when they last changed.
    watchers: (Vec<String>, Instant),
    observed: Instant,
    /// Whether the image has a mark for a resumed transfer.
    is_marked: watch::Sender<bool>,
}

impl<'a> ReplayerWatch<'a> {
    pub(crate) fn new(pool: &'a Pool, image_id: &'a str) -> Self {
        let now = Instant::now();
        Self {
            pool,
            image_id,
            is_busy: true,
            watchers: (Vec::new(), now),
            observed: now,
            is_marked: watch::Sender::new(false),
        }
    }

    /// Returns the argument of [`send_marks`].
    pub(crate) fn marks(&self) -> watch::Receiver<bool> {
        self.is_marked.subscribe()
    }

    fn note_mark(&self, is_marked: bool) {
        self.is_marked.send_if_modified(|old| std::mem::replace(old, is_marked) != is_marked);
    }

    /// Observes the image until the future is dropped.
    pub(crate) async fn follow(&mut self) -> Infallible {
        loop {
            sleep(if self.is_busy { BUSY_POLL } else { IDLE_POLL }).await;
            if let Err(error) = self.poll().await {
                tracing::debug!(%error, "cannot check on rbd-mirror");
            }
        }
    }

    /// Observes the image if that is due. During a transfer, most calls only list its watchers.
    async fn poll(&mut self) -> Result<()> {
        if self.is_busy {
            let watchers = self.pool.list_watchers(&Image::header_object_of(self.image_id)).await?;
            if watchers != self.watchers.0 {
                self.watchers = (watchers, Instant::now());
            }
            if self.watchers.1.elapsed() > REPORT_DELAY && self.observed.elapsed() < IDLE_POLL {
                return Ok(());
            }
        }
        self.observe(false).await
    }

    /// Updates the note, and marks the image or renews [`WATCHED_KEY`].
    pub(crate) async fn observe(&mut self, is_before_snapshot: bool) -> Result<()> {
        let (pool, id) = (self.pool, self.image_id);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let (global_id, entries, notes) =
            tokio::try_join!(pool.mirror_id(id), pool.snapshot_entries(id), pool.owner_notes(id))?;
        self.observed = Instant::now();
        let linked = linked_since_promotion(&entries);
        let (Some(global_id), Some(newest)) = (global_id, linked.last()) else {
            self.is_busy = false;
            self.note_mark(false);
            return Ok(());
        };
        let reports = pool.last_peer_reports(&global_id).await?;
        let progress = match () {
            () if reports.show_failed_transfer() => Progress::Failed,
            () if linked.len() == 1 && reports.show_complete_copies(newest.mirror_peers.len()) => {
                Progress::Idle
            }
            () => Progress::Busy,
        };
        // The watchers are read last, so that they include whoever has made the progress.
        let attached = BTreeSet::from_iter(pool.mirror_watchers(id).await?);
        let is_present = !attached.is_empty() || self.watchers.1.elapsed() <= REPORT_DELAY;
        let old =
            notes.get(OwnerNote::Replayers).and_then(Note::parse).filter(|it| it.global_id == global_id);
        let old = old.unwrap_or(Note { global_id, ..Note::default() });
        let mut note = old.clone();
        match note.update(progress, newest.id, attached, |replayer| reports.show_orderly_stop(replayer)) {
            Verdict::Resumed => {
                if note != old {
                    tracing::warn!(
                        "rbd-mirror may have been interrupted in a transfer, so the copy may lack an object"
                    );
                }
                mark_for_resync(pool, id, CAUSE).await?;
            }
            Verdict::Whole if is_before_snapshot || note.replayers != old.replayers => {
                pool.set_image_metadata(id, WATCHED_KEY, Some(&now.as_micros().to_string())).await?;
            }
            Verdict::Whole | Verdict::Open => {}
        }
        let header = pool.image_header(id, &[RESYNC_KEY]).await?;
        self.note_mark(
            resync_mark(&header, &note.global_id).is_some_and(|it| it.image_id == id && it.cause == CAUSE),
        );
        if note != old {
            pool.set_owner_note(id, OwnerNote::Replayers, &note.to_string()).await?;
        }
        self.is_busy = is_present && !note.replayers.is_empty() && (is_before_snapshot || note.idle_at == 0);
        Ok(())
    }
}

/// Takes a mirror snapshot for each new mark, and for one that the previous owner may not have sent.
pub(crate) async fn send_marks(image: &Image, pool: &Pool, mut is_marked: watch::Receiver<bool>) {
    while is_marked.changed().await.is_ok() {
        while *is_marked.borrow_and_update() {
            let taken = async {
                pool.require_room().await?;
                image.create_mirror_snapshot().await
            };
            let Err(error) = taken.await else { break };
            tracing::debug!(%error, "cannot take the mirror snapshot that tells the other site about its copy");
            sleep(REPORT_DELAY).await;
        }
    }
}

/// Whether a new rbd-mirror has taken over a copy after the other site's owner last vouched for its transfers. `header` must
/// have been read with [`WATCHED_KEY`].
pub(crate) async fn has_unwatched_restart(
    pool: &Pool,
    image_id: &str,
    global_id: &str,
    header: &ImageHeader,
) -> Result<bool> {
    let watched_us = header.metadata.get(WATCHED_KEY).and_then(|text| text.parse().ok());
    // The rbd-mirror that has created the copy had nothing to resume.
    let (assigned_us, created_us) =
        tokio::try_join!(pool.mirror_assigned_us(global_id), pool.image_created_us(image_id))?;
    Ok(assigned_us > watched_us.max(created_us))
}

/// Forgets the rbd-mirror daemons of the time when the image was last the primary.
pub(crate) async fn forget_replayers(pool: &Pool, image_id: &str) -> Result<()> {
    pool.set_owner_note(image_id, OwnerNote::Replayers, "").await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is an observation: `i`, `b` or `f` for the progress, the newest snapshot, the capital letters of the attached
    /// daemons, and the small ones of those that have reported a stop. The result has `+` for whole, `?` for open, and `!` for resumed.
    fn verdicts(history: &str) -> String {
        let mut text = "id 0".to_owned();
        let verdict = |word: &str| {
            let progress = match &word[..1] {
                "i" => Progress::Idle,
                "b" => Progress::Busy,
                _ => Progress::Failed,
            };
            // Another owner may make each observation.
            let mut note = Note::parse(&text).unwrap();
            let attached = word[2..].chars().filter(char::is_ascii_uppercase).map(String::from).collect();
            let has_stopped = |replayer: &str| word[2..].contains(&replayer.to_lowercase());
            let verdict = note.update(progress, word[1..2].parse().unwrap(), attached, has_stopped);
            text = note.to_string();
            match verdict {
                Verdict::Whole => '+',
                Verdict::Open => '?',
                Verdict::Resumed => '!',
            }
        };
        history.split(' ').map(verdict).collect()
    }

    #[test]
    fn successor_of_a_daemon_that_may_have_left_a_transfer_is_reported_once() {
        for (history, expected) in [
            ("i1A b2A b2 b2B b2B i2B", "+??!?+"),
            ("i1A b2A b2AB", "+?!"),
            ("b1A b1 i1B", "+?!"),
            ("i1A i2B", "+!"),
            ("i1A b1A b1B", "++!"),
            ("i1 b2 b2A b2B", "+++!"),
            ("i1A b2A b2b b2C", "+??!"),
            ("i1A b2A i2 i2C", "+??!"),
            ("i1A f2", "+!"),
            ("i1A b2Az b2z b2B", "+??!"),
        ] {
            assert_eq!(verdicts(history), expected, "{history}");
        }
    }

    #[test]
    fn restart_between_transfers_and_an_outage_of_the_link_are_harmless() {
        for (history, expected) in [
            ("i1A i1B b2B i2B", "++?+"),
            ("i1A b1B i1B", "+++"),
            ("i1A i1 b2 b3 b3B i3B", "++++++"),
            ("i1A b2A b3A b3a b3B", "+??++"),
            ("i1A b2A b2Ba i2B", "+?++"),
            ("i1A b2A b2Aa b2a b2B", "+??++"),
            ("i1A b2A b3 b4 b4A i4A", "+????+"),
            ("i1AB b2AB b2A i2AB", "+??+"),
        ] {
            assert_eq!(verdicts(history), expected, "{history}");
        }
    }
}
