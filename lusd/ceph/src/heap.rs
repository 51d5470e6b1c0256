//! How much of the heap is taken, as tcmalloc tells it.
//!
//! Resident memory does not say that: it has what the allocator keeps for later, and pages of files that the kernel may take away.

use std::ffi::{c_char, c_int, c_void};

/// `MallocExtension_GetNumericProperty` of gperftools.
type Property = unsafe extern "C" fn(name: *const c_char, value: *mut usize) -> c_int;

/// Bytes that the process has allocated and not freed, those of librbd included. None in a program that has another malloc.
pub fn heap_bytes() -> Option<usize> {
    // SAFETY: the name ends with a zero.
    let found = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"MallocExtension_GetNumericProperty".as_ptr()) };
    // SAFETY: malloc_extension_c.h declares the function so. A null pointer becomes None.
    let property = unsafe { std::mem::transmute::<*mut c_void, Option<Property>>(found) }?;
    let mut bytes = 0;
    // SAFETY: the name ends with a zero, and both outlive the call. Any thread may ask.
    (unsafe { property(c"generic.current_allocated_bytes".as_ptr(), &raw mut bytes) } != 0).then_some(bytes)
}
