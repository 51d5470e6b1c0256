//! Fuzzes the parsers of Ceph keyrings and keys.

#![no_main]

use libfuzzer_sys::fuzz_target;
use lusd_rados::cephx::{Key, keyring};

const KEY: &str = "AQAAAAAAAAAAABAAAAECAwQFBgcICQoLDA0ODw==";

fuzz_target!(|data: &[u8]| {
    let text = String::from_utf8_lossy(data);
    let _ = Key::from_base64(&text);
    if keyring::find(&text, "client.test").is_ok() {
        // A section that is appended to a valid keyring overrides all before it.
        let appended = format!("{text}\n\n[client.test]\nkey = {KEY}\n");
        assert_eq!(keyring::find(&appended, "client.test"), Ok(Key::from_base64(KEY).ok()));
    }
});
