//! A value whose changes tasks can await.

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Like `tokio::sync::watch`, but wakes its waiters in a fixed order. The order of `watch` is random, so a seed could not
/// replay a simulated run in which two tasks wait for one value.
#[derive(Debug, Default)]
pub struct Observed<T> {
    value: Mutex<T>,
    changed: Notify,
}

impl<T: Copy> Observed<T> {
    /// Returns the current value.
    pub fn get(&self) -> T {
        *self.value.lock()
    }

    /// Changes the value, and wakes all waiters.
    pub fn update(&self, change: impl FnOnce(&mut T)) {
        change(&mut self.value.lock());
        self.changed.notify_waiters();
    }

    /// Waits until the value satisfies `is_wanted`.
    pub async fn wait_for(&self, is_wanted: impl Fn(T) -> bool) {
        loop {
            // The future counts every notification from its creation on, so no change is missed.
            let changed = self.changed.notified();
            if is_wanted(self.get()) {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn waiters_resume_in_their_order_once_the_value_suits_them() {
        let (level, resumed) = (Arc::new(Observed::<u32>::default()), Arc::new(Mutex::new(Vec::new())));
        for waiter in 0..20 {
            let (level, resumed) = (level.clone(), resumed.clone());
            tokio::spawn(async move {
                level.wait_for(|level| level >= 2).await;
                resumed.lock().push(waiter);
            });
        }
        for expected in [0, 20] {
            tokio::task::yield_now().await;
            level.update(|level| *level += 1);
            tokio::task::yield_now().await;
            assert_eq!(*resumed.lock(), Vec::from_iter(0..expected));
        }
    }
}
