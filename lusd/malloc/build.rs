//! Asks the C compiler for tcmalloc. Without it the build goes on, with the C library's malloc.

use std::path::PathBuf;

/// By this name the library needs no package for developers.
const LIBRARY: &str = "libtcmalloc_minimal.so.4";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    let asked =
        cc::Build::new().get_compiler().to_command().arg(format!("-print-file-name={LIBRARY}")).output();
    // The compiler repeats a name that it does not find.
    if asked.is_ok_and(|answer| PathBuf::from(String::from_utf8_lossy(&answer.stdout).trim()).is_absolute()) {
        println!("cargo:rustc-link-lib=dylib:+verbatim={LIBRARY}");
    } else {
        println!(
            "cargo:warning=lusd takes less CPU with {LIBRARY}: install libtcmalloc-minimal4, then run cargo clean --release -p lusd-malloc"
        );
    }
}
