//! Coalesces identical concurrent requests to Ceph, such as those of a thousand LU tasks during a failover.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::Mutex;

/// Shares one request among concurrent callers. Each caller gets the result of a request that was issued after its call
/// began.
pub struct SingleFlight<T> {
    calls: AtomicU64,
    /// The latest result, and how many callers had arrived (`calls`) when its request was issued. Only those callers
    /// may share the result.
    last: Mutex<Option<(T, u64)>>,
}

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self { calls: AtomicU64::new(0), last: Mutex::new(None) }
    }
}

impl<T: Clone> SingleFlight<T> {
    /// Returns the result of `request`, or of a concurrent caller's request. `request` must do nothing until it is
    /// awaited.
    ///
    /// # Errors
    /// The error of `request`. Errors are not shared: the next caller issues its own request.
    pub async fn get<E>(&self, request: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let before = self.calls.fetch_add(1, SeqCst);
        let mut last = self.last.lock().await;
        if let Some((result, calls)) = &*last
            && *calls > before
        {
            return Ok(result.clone());
        }
        let calls = self.calls.load(SeqCst);
        let result = request.await?;
        *last = Some((result.clone(), calls));
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    async fn slowly(result: Result<u8, u8>) -> Result<u8, u8> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_arrive_during_a_request_all_get_the_result_of_one_later_request() {
        let single_flight = SingleFlight::default();
        let request = |result| single_flight.get(slowly(Ok(result)));
        assert_eq!(
            tokio::join!(request(1), request(2), request(3), request(4)),
            (Ok(1), Ok(2), Ok(2), Ok(2))
        );
        assert_eq!(request(5).await, Ok(5));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_caller_runs_its_own_request_if_the_previous_one_fails_or_is_cancelled() {
        let single_flight = SingleFlight::default();
        let request = |result| single_flight.get(slowly(result));
        let given_up = async { tokio::time::timeout(Duration::from_millis(2500), request(Ok(3))).await.ok() };
        assert_eq!(
            tokio::join!(request(Ok(1)), request(Err(2)), given_up, request(Ok(4))),
            (Ok(1), Err(2), None, Ok(4))
        );
    }
}
