//! Exponential backoff.

use std::time::Duration;

/// A delay that doubles with each step, up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    delay: Duration,
    max: Duration,
}

impl Backoff {
    /// A backoff whose first delay is `min`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { delay: min, max }
    }

    /// The current delay.
    pub const fn delay(&self) -> Duration {
        self.delay
    }

    /// Returns the current delay, and doubles it for the next call.
    pub fn step(&mut self) -> Duration {
        let next = self.delay.saturating_mul(2).min(self.max);
        std::mem::replace(&mut self.delay, next)
    }

    /// Sleeps for the current delay, and doubles the delay for the next call.
    pub async fn sleep(&mut self) {
        tokio::time::sleep(self.step()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_delay_doubles_up_to_the_maximum() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.step().as_secs()), [1, 2, 4, 5, 5]);
    }
}
