//! Simulated RBD images: a header with a lock and watches, and blocks that each hold a number. The operations follow
//! librbd's measured behaviour.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use lusd_ceph::{Errno, OwnerNote, OwnerNotes};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::objects::{Watch, WatchSink};
use crate::oracle::Oracle;
use crate::rados::{Client, Reply, State};

/// The time after which an unresponsive client's watch on an image header expires.
const HEADER_WATCH: Duration = Duration::from_secs(30);
/// How often librbd asks again for a lock whose holder does not answer.
const LOCK_RETRY: Duration = Duration::from_millis(500);
/// Poll interval while a lock release waits for in-flight writes. The wait has no timeout.
const DRAIN_POLL: Duration = Duration::from_millis(2);

/// The number of blocks in a simulated image.
pub(crate) const BLOCKS: usize = 3;

/// The holder of an image's lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Locker {
    pub(crate) client: String,
    pub(crate) cookie: String,
    pub(crate) addr: String,
}

/// An image in RADOS.
#[derive(Default)]
pub(crate) struct ImageState {
    pub(crate) lock: Option<Locker>,
    /// The address of a client that releases the lock on request, as one does that lets librbd manage it.
    pub(crate) cooperative: Option<String>,
    /// The holder agrees to release the lock, but never does.
    pub(crate) freezes_on_request: bool,
    /// While set, ownership checks carry an outdated cookie, as they do if librbd renews its watch meanwhile.
    pub(crate) has_new_cookie: bool,
    /// While set, each request to break the lock fails with this error.
    pub(crate) break_error: Option<Errno>,
    pub(crate) is_clone: bool,
    /// The number of objects that an interrupted rollback has dropped from the object map.
    pub(crate) unlisted_objects: u64,
    pub(crate) notes: OwnerNotes,
    pub(crate) blocks: [u64; BLOCKS],
}

pub(crate) fn header(lu: usize) -> String {
    format!("header.{lu}")
}

pub(crate) fn block_object(lu: usize, block: usize) -> String {
    format!("data.{lu}.{block}")
}

/// An image that is open read-write.
pub(crate) struct Image {
    pub(crate) lu: usize,
    pub(crate) client: Client,
    oracle: Arc<Oracle>,
    cookie: String,
    watch: u64,
    locked: AtomicBool,
    in_flight: AtomicU64,
    /// The number of host commands for this image that have entered the gate and not yet completed.
    pub(crate) admitted: Arc<AtomicU64>,
    /// Signals that the header may have changed.
    pub(crate) updates: Arc<Notify>,
}

impl Image {
    pub(crate) async fn open(client: &Client, oracle: &Arc<Oracle>, lu: usize) -> Reply<Arc<Self>> {
        let updates = Arc::new(Notify::new());
        let (hint, watcher, object, seen) = (updates.clone(), client.clone(), header(lu), oracle.clone());
        let opened = client.submit(header(lu), move |state| {
            seen.opened(&watcher, lu);
            let (id, heard, sink) = (state.id(), Instant::now(), WatchSink::Hint(hint));
            let timeout = HEADER_WATCH;
            state.watches.push(Watch {
                id,
                object,
                client: watcher,
                timeout,
                heard,
                hidden_until: None,
                sink,
            });
            Ok(id)
        });
        let watch = opened.await?;
        Ok(Arc::new(Self {
            lu,
            client: client.clone(),
            oracle: oracle.clone(),
            cookie: format!("auto {watch}"),
            watch,
            locked: AtomicBool::new(false),
            in_flight: AtomicU64::new(0),
            admitted: Arc::default(),
            updates,
        }))
    }

    fn locker(&self) -> Locker {
        let addr = self.client.addr.to_string();
        Locker {
            client: format!("client.{}", addr.replace(['.', ':', '/'], "")),
            cookie: self.cookie.clone(),
            addr,
        }
    }

    /// Runs `op` as a RADOS operation on the image header. `op` gets the `Locker` that stands for this handle.
    async fn with_lock<T: Send + 'static>(
        &self,
        op: impl FnOnce(&mut State, Locker) -> Reply<T> + Send + 'static,
    ) -> Reply<T> {
        let me = self.locker();
        self.client.submit(header(self.lu), move |state| op(state, me)).await
    }

    pub(crate) async fn set_note(&self, note: OwnerNote, value: String) -> Reply<()> {
        let lu = self.lu;
        self.with_lock(move |state, _| {
            let notes = &mut state.images[lu].notes.0;
            notes.retain(|(key, _)| *key != note);
            notes.push((note, value));
            Ok(())
        })
        .await
    }

    pub(crate) async fn list_lockers(&self) -> Reply<Option<Locker>> {
        let lu = self.lu;
        self.with_lock(move |state, _| Ok(state.images[lu].lock.clone())).await
    }

    pub(crate) async fn list_watchers(&self) -> Reply<Vec<String>> {
        let header = header(self.lu);
        self.with_lock(move |state, _| Ok(state.watchers(&header))).await
    }

    /// Asks the holder for the lock, and returns whether it has agreed.
    pub(crate) async fn request_lock(&self) -> Reply<bool> {
        let lu = self.lu;
        self.with_lock(move |state, _| {
            let ImageState { lock, cooperative, freezes_on_request, .. } = &mut state.images[lu];
            Ok(*freezes_on_request || lock.take_if(|lock| Some(&lock.addr) == cooperative.as_ref()).is_some())
        })
        .await
    }

    /// Breaks the lock as `cls_lock` does, without fencing the holder.
    pub(crate) async fn break_lock(&self, locker: &Locker) -> Reply<()> {
        let (lu, locker, oracle) = (self.lu, locker.clone(), self.oracle.clone());
        self.with_lock(move |state, _| {
            state.images[lu].break_error.map_or(Ok(()), Err)?;
            if state.images[lu].lock.as_ref() != Some(&locker) {
                return Err(Errno::ENOENT);
            }
            oracle.lock_broken(state, lu, &locker);
            state.images[lu].lock = None;
            Ok(())
        })
        .await
    }

    /// Models `rbd_lock_acquire`. Fails with EROFS if the holder is alive, and with EINVAL once a dead holder's watch
    /// has expired.
    pub(crate) async fn lock_acquire(&self) -> Reply<()> {
        loop {
            let (lu, header) = (self.lu, header(self.lu));
            let is_acquired = self
                .with_lock(move |state, me| {
                    let holder = match &state.images[lu].lock {
                        Some(holder) if *holder != me => holder.clone(),
                        _ => {
                            state.images[lu].lock = Some(me);
                            return Ok(true);
                        }
                    };
                    match state.watches.iter().find(|w| w.object == header && *w.client.addr == *holder.addr)
                    {
                        Some(watch) if watch.client.process.is_heard() => Err(Errno::EROFS),
                        Some(_) => Ok(false),
                        None => Err(Errno::EINVAL),
                    }
                })
                .await?;
            if is_acquired {
                break;
            }
            sleep(LOCK_RETRY).await;
        }
        self.locked.store(true, SeqCst);
        self.oracle.rados_note(|| format!("{} has the lock of lu{}", self.client.addr, self.lu));
        Ok(())
    }

    pub(crate) async fn is_lock_owner(&self) -> Reply<bool> {
        let lu = self.lu;
        self.with_lock(move |state, me| {
            Ok(state.images[lu].lock.as_ref() == Some(&me) && !state.images[lu].has_new_cookie)
        })
        .await
    }

    /// Waits for in-flight writes, then releases the lock.
    pub(crate) async fn lock_release(&self) -> Reply<()> {
        self.locked.store(false, SeqCst);
        while self.in_flight.load(SeqCst) > 0 {
            sleep(DRAIN_POLL).await;
        }
        let lu = self.lu;
        self.with_lock(move |state, me| {
            let released = state.images[lu].lock.take_if(|lock| *lock == me);
            released.map(drop).ok_or(Errno::ENOENT)
        })
        .await
    }

    pub(crate) async fn close(self: Arc<Self>) {
        if self.locked.load(SeqCst) {
            let _ = self.lock_release().await;
        }
        let id = self.watch;
        let unwatched = self.with_lock(move |state, _| {
            state.watches.retain(|watch| watch.id != id);
            Ok(())
        });
        let _ = unwatched.await;
    }

    /// Fails with EROFS unless this handle believes that it holds the lock.
    fn may_write(&self) -> Reply<()> {
        if self.locked.load(SeqCst) { Ok(()) } else { Err(Errno::EROFS) }
    }

    pub(crate) async fn write(&self, block: usize, number: u64, epoch: u64) -> Reply<()> {
        self.may_write()?;
        self.in_flight.fetch_add(1, SeqCst);
        let (lu, oracle, me) = (self.lu, self.oracle.clone(), self.client.addr.clone());
        let written = self.client.submit(block_object(lu, block), move |state| {
            oracle.applied(lu, block, number, epoch, &me);
            state.images[lu].blocks[block] = number;
            Ok(())
        });
        let written = written.await;
        self.in_flight.fetch_sub(1, SeqCst);
        written
    }

    pub(crate) async fn read(&self, block: usize) -> Reply<u64> {
        self.may_write()?;
        let lu = self.lu;
        self.client.submit(block_object(lu, block), move |state| Ok(state.images[lu].blocks[block])).await
    }
}
