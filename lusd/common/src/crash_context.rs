//! The LU and the host that the current thread is working for, so that a crash can name them.

use std::cell::Cell;
use std::future::poll_fn;
use std::net::IpAddr;

use lus_map::LuId;

// Constant initializers and no destructors: a signal handler may read these on any thread.
thread_local! {
    static LU: Cell<Option<LuId>> = const { Cell::new(None) };
    static HOST: Cell<Option<IpAddr>> = const { Cell::new(None) };
}

/// The LU that this thread is working for.
pub fn lu() -> Option<LuId> {
    LU.get()
}

/// The host whose connection this thread is serving.
pub fn host() -> Option<IpAddr> {
    HOST.get()
}

/// Runs `call` on behalf of `lu`.
#[inline(always)]
pub fn call_for<T>(lu: Option<LuId>, call: impl FnOnce() -> T) -> T {
    let outer = LU.replace(lu);
    let result = call();
    LU.set(outer);
    result
}

/// Runs `work` on behalf of `lu`. Tasks that it spawns need [`inherit`].
pub fn with_lu<F: Future>(lu: LuId, work: F) -> impl Future<Output = F::Output> {
    call_for(Some(lu), || inherit(work))
}

/// Runs `work` on behalf of the LU that the caller is working for, even as a task of its own.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let (lu, mut work) = (lu(), Box::pin(work));
    poll_fn(move |cx| call_for(lu, || work.as_mut().poll(cx)))
}

/// Runs a connection of `host`.
pub fn with_host<F: Future>(host: Option<IpAddr>, connection: F) -> impl Future<Output = F::Output> {
    let (host, mut connection) = (host.map(|host| host.to_canonical()), Box::pin(connection));
    poll_fn(move |cx| {
        HOST.set(host);
        let result = connection.as_mut().poll(cx);
        HOST.set(None);
        result
    })
}
