//! Fuzzes the parsers of NVMe's TLS keys and identities.

#![no_main]

use libfuzzer_sys::fuzz_target;
use lus_map::tls::{Derivation, Identity, IdentityVersion, TlsKey};

fuzz_target!(|data: &[u8]| {
    let text = String::from_utf8_lossy(data);
    if let Ok(key) = text.parse::<TlsKey>() {
        assert_eq!(key.expose(), text);
    }
    if let Some(identity) = Identity::parse(&text) {
        let key = TlsKey::new([1; 32]);
        let psk = key.derive(Derivation::Rfc8446, IdentityVersion::V0, identity.host, identity.subsystem);
        assert_eq!(identity.candidates(&[key]).contains(&psk.secret), text.starts_with("NVMe0"));
    }
});
