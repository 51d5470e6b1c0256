//! tcmalloc controls: heap usage, the thread cache limit, and returning free pages to the kernel.
//!
//! Resident set size is no substitute for heap usage: it includes the allocator's free lists and reclaimable file
//! pages.

use std::ffi::{CStr, c_char, c_int, c_void};

/// `MallocExtension_GetNumericProperty` of gperftools.
type Property = unsafe extern "C" fn(name: *const c_char, value: *mut usize) -> c_int;
/// `MallocExtension_SetNumericProperty`.
type SetProperty = unsafe extern "C" fn(name: *const c_char, value: usize) -> c_int;
/// `MallocExtension_ReleaseToSystem`.
type Release = unsafe extern "C" fn(bytes: usize);

/// The tcmalloc property that limits the combined size of all per-thread caches.
const THREAD_CACHES: &CStr = c"tcmalloc.max_total_thread_cache_bytes";
/// The environment variable from which tcmalloc reads the thread cache limit at startup.
const THREAD_CACHES_ENV: &str = "TCMALLOC_MAX_TOTAL_THREAD_CACHE_BYTES";

/// Looks up a symbol in the running process. Returns null if there is none.
pub(crate) fn lookup_symbol(name: &CStr) -> *mut c_void {
    // SAFETY: the name is NUL-terminated.
    unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) }
}

/// Reads a numeric tcmalloc property. Returns `None` if the program uses another allocator.
fn property(name: &CStr) -> Option<usize> {
    let found = lookup_symbol(c"MallocExtension_GetNumericProperty");
    // SAFETY: the signature matches malloc_extension_c.h. A null pointer becomes `None`.
    let property = unsafe { std::mem::transmute::<*mut c_void, Option<Property>>(found) }?;
    let mut bytes = 0;
    // SAFETY: the name is NUL-terminated, both arguments outlive the call, and the function is thread-safe.
    (unsafe { property(name.as_ptr(), &raw mut bytes) } != 0).then_some(bytes)
}

/// Returns the number of bytes currently allocated, including librbd's allocations, or `None` without tcmalloc.
pub fn heap_bytes() -> Option<usize> {
    property(c"generic.current_allocated_bytes")
}

/// Limits the combined size of tcmalloc's per-thread caches to about `bytes`, unless the environment already sets a
/// limit.
///
/// Returns the effective limit, or `None` without tcmalloc.
pub fn limit_thread_caches(bytes: usize) -> Option<usize> {
    if std::env::var_os(THREAD_CACHES_ENV).is_none() {
        let found = lookup_symbol(c"MallocExtension_SetNumericProperty");
        // SAFETY: the signature matches malloc_extension_c.h. A null pointer becomes `None`.
        let set = unsafe { std::mem::transmute::<*mut c_void, Option<SetProperty>>(found) }?;
        // SAFETY: the name is NUL-terminated, and the property may be set while other threads allocate.
        unsafe { set(THREAD_CACHES.as_ptr(), bytes) };
    }
    property(THREAD_CACHES)
}

/// Returns about `bytes` of free pages to the kernel. Other threads that need pages block meanwhile. Does nothing
/// without tcmalloc.
pub fn release_heap(bytes: usize) {
    let found = lookup_symbol(c"MallocExtension_ReleaseToSystem");
    // SAFETY: the signature matches malloc_extension_c.h. A null pointer becomes `None`.
    if let Some(release) = unsafe { std::mem::transmute::<*mut c_void, Option<Release>>(found) } {
        // SAFETY: the function is thread-safe and touches only free pages.
        unsafe { release(bytes) };
    }
}
