//! Carries the daemons' parts of `lus report` in notifies on the map object, so that an admin node needs no route to
//! the daemons. An acknowledgement is limited in size, so a report is sent in pages.
//!
//! ```text
//!   query:  report TOKEN PAGE
//!   reply:  DAEMON UP_FROM PAGES \n the page's bytes
//! ```
//!
//! A daemon makes its report for page 0, and keeps it under the token until the last page. Daemons before 0.4 treat the
//! query as a map update, and reply with an epoch.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use lus_map::{Epoch, InstanceKey, MAP_OBJECT};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::error::StoreError;
use crate::objects::Acknowledge;
use crate::store::MapStore;

/// Size of a page in bytes. With its header, it must fit into an acknowledgement.
const PAGE_BYTES: usize = 512 << 10;
/// Maximum number of pages that are fetched from a daemon.
const PAGES_MAX: usize = 512;
/// Maximum number of queued queries, and of reports that a daemon keeps for their next page.
pub(crate) const QUERIES_MAX: usize = 4;
/// A daemon drops the reports that it keeps if no query arrives for this long.
const KEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the daemons have to make their reports.
const FIRST_PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long they have for each later page. A hung daemon delays every page by this long.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The token and the page of a query, and its acknowledgement.
pub(crate) type Query = ((u64, usize), Acknowledge);

/// Returns the token and the page, or `None` for any other notify payload.
pub(crate) fn parse_query(payload: &[u8]) -> Option<(u64, usize)> {
    let (token, page) = str::from_utf8(payload.strip_prefix(b"report ")?).ok()?.split_once(' ')?;
    Some((token.parse().ok()?, page.parse().ok()?))
}

/// Returns the sender, its number of pages, and the page.
fn parse_reply(reply: &[u8]) -> Option<(InstanceKey, usize, &[u8])> {
    let mut parts = reply.splitn(2, |byte| *byte == b'\n');
    let mut words = str::from_utf8(parts.next()?).ok()?.split(' ');
    let key = InstanceKey { id: words.next()?.parse().ok()?, up_from: Epoch(words.next()?.parse().ok()?) };
    Some((key, words.next()?.parse().ok()?, parts.next()?))
}

/// The queries of `lus report` that a daemon receives.
pub struct ReportQueries(pub(crate) mpsc::Receiver<Query>);

impl ReportQueries {
    /// Answers queries as the daemon instance `me` until the map watch ends. `make` produces a report.
    pub async fn answer<F: Future<Output = Vec<u8>>>(mut self, me: InstanceKey, make: impl Fn() -> F) {
        let mut kept = VecDeque::<(u64, Vec<u8>)>::new();
        loop {
            let Ok(query) = timeout(KEEP_TIMEOUT, self.0.recv()).await else {
                kept.clear();
                continue;
            };
            let Some(((token, page), acknowledge)) = query else { return };
            // Queued queries hold the RADOS client, and would delay its shutdown.
            if self.0.is_closed() {
                return;
            }
            let found = kept.iter().position(|(of, _)| *of == token).and_then(|at| kept.remove(at));
            let report = match found {
                Some((_, report)) => report,
                None if page == 0 => make().await,
                None => Vec::new(),
            };
            let Some(bytes) = report.chunks(PAGE_BYTES).nth(page) else {
                acknowledge(b"");
                continue;
            };
            let pages = report.len().div_ceil(PAGE_BYTES);
            acknowledge(
                &[format!("{} {} {pages}\n", me.id.as_str(), me.up_from.0).as_bytes(), bytes].concat(),
            );
            if page + 1 < pages {
                kept.push_front((token, report));
                kept.truncate(QUERIES_MAX);
            }
        }
    }
}

impl MapStore {
    /// Fetches the daemons' reports into `reports`, which keeps the pages so far if this future fails or is dropped. A
    /// daemon that stops responding leaves the beginning of its report. `token` must differ between concurrent callers.
    ///
    /// # Errors
    /// [`StoreError::Ceph`].
    pub async fn fetch_reports(
        &self,
        token: u64,
        reports: &mut BTreeMap<InstanceKey, Vec<u8>>,
    ) -> Result<(), StoreError> {
        for page in 0..PAGES_MAX {
            let query = Bytes::from(format!("report {token} {page}"));
            let wait = if page == 0 { FIRST_PAGE_TIMEOUT } else { PAGE_TIMEOUT };
            let reply = self.inner.objects.notify(MAP_OBJECT, query, wait).await?;
            let mut has_more = false;
            for (key, pages, bytes) in reply.acks.iter().filter_map(|ack| parse_reply(ack)) {
                let report = reports.entry(key).or_default();
                if report.len() == page * PAGE_BYTES {
                    report.extend_from_slice(bytes);
                    has_more |= page + 1 < pages;
                }
            }
            if !has_more {
                break;
            }
        }
        Ok(())
    }
}
