//! How much of the heap is taken, as tcmalloc tells it, how much of the rest it keeps, and how that goes back to the kernel.
//!
//! Resident memory does not say that: it has what the allocator keeps for later, and pages of files that the kernel may take away.

use std::ffi::{CStr, c_char, c_int, c_void};

/// `MallocExtension_GetNumericProperty` of gperftools.
type Property = unsafe extern "C" fn(name: *const c_char, value: *mut usize) -> c_int;
/// `MallocExtension_SetNumericProperty`.
type SetProperty = unsafe extern "C" fn(name: *const c_char, value: usize) -> c_int;
/// `MallocExtension_ReleaseToSystem`.
type Release = unsafe extern "C" fn(bytes: usize);

/// How many freed bytes all threads together may keep for themselves.
const THREAD_CACHES: &CStr = c"tcmalloc.max_total_thread_cache_bytes";
/// tcmalloc takes that limit from here when the process starts.
const THREAD_CACHES_ENV: &str = "TCMALLOC_MAX_TOTAL_THREAD_CACHE_BYTES";

/// A function of the process; null if it has none of that name.
fn function(name: &CStr) -> *mut c_void {
    // SAFETY: the name ends with a zero.
    unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) }
}

/// One of tcmalloc's numbers. None in a program that has another malloc.
fn property(name: &CStr) -> Option<usize> {
    let found = function(c"MallocExtension_GetNumericProperty");
    // SAFETY: malloc_extension_c.h declares the function so. A null pointer becomes None.
    let property = unsafe { std::mem::transmute::<*mut c_void, Option<Property>>(found) }?;
    let mut bytes = 0;
    // SAFETY: the name ends with a zero, and both outlive the call. Any thread may ask.
    (unsafe { property(name.as_ptr(), &raw mut bytes) } != 0).then_some(bytes)
}

/// Bytes that the process has allocated and not freed, those of librbd included. None in a program that has another malloc.
pub fn heap_bytes() -> Option<usize> {
    property(c"generic.current_allocated_bytes")
}

/// Lets all threads together keep about `bytes` of what they free, unless the environment has a limit.
///
/// Returns the limit that holds then. None in a program that has another malloc.
pub fn limit_thread_caches(bytes: usize) -> Option<usize> {
    if std::env::var_os(THREAD_CACHES_ENV).is_none() {
        let found = function(c"MallocExtension_SetNumericProperty");
        // SAFETY: malloc_extension_c.h declares the function so. A null pointer becomes None.
        let set = unsafe { std::mem::transmute::<*mut c_void, Option<SetProperty>>(found) }?;
        // SAFETY: the name ends with a zero. Any thread may set it, while others allocate.
        unsafe { set(THREAD_CACHES.as_ptr(), bytes) };
    }
    property(THREAD_CACHES)
}

/// Gives about `bytes` of free pages back to the kernel. Other threads wait meanwhile if they need pages. Does nothing with another malloc.
pub fn release_heap(bytes: usize) {
    let found = function(c"MallocExtension_ReleaseToSystem");
    // SAFETY: malloc_extension_c.h declares the function so. A null pointer becomes None.
    if let Some(release) = unsafe { std::mem::transmute::<*mut c_void, Option<Release>>(found) } {
        // SAFETY: it touches only pages that nobody has. Any thread may call it.
        unsafe { release(bytes) };
    }
}
