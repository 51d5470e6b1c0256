use proptest::prelude::*;

use super::Derivation::{Legacy, Rfc8446};
use super::IdentityVersion::{V0, V1};
use super::*;
use crate::map::wire::{message, pb};
use crate::secrets::TlsChange;
use crate::{HostKey, Secrets, SecretsChangeError, Timestamp};

/// The bytes 0 to 31.
const KEY: &str = "NVMeTLSkey-1:01:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";
const HOST: &str = "nqn.2026-11.io.lus:host";
const SUBSYSTEM: &str = "nqn.2026-11.io.lus:s";

/// The legacy digest is the one that Debian 13 sends. The rest was computed with the HKDF of Python's `cryptography`.
#[test]
fn derivations_match_the_vectors() {
    for (derivation, version, digest, secret) in [
        (Rfc8446, V0, "", "9dbd5d5227f07e0f3c5c29dccca21232d7c4bed46b30ff9070f4f803a65867df"),
        (
            Rfc8446,
            V1,
            " VUBaPzE8fYy9rn2IaBd8+jXZfs/qq8wheLbNhf2r/rA=",
            "144115306291e118a7957f91dd12977f3c31616a293678b3b040b73ee0bfb931",
        ),
        (Legacy, V0, "", "33d514b1daa1bcfe09ea0d3c64a44e6a17321f8419531162169496fceddeedae"),
        (
            Legacy,
            V1,
            " VwBXX1Nvr2opEkH1t1RGsW29Q9SFLQLQyYRatfS/bQI=",
            "eebf6c5f3c086f7a1b69d28618707855dacbfafc9964b4f1b8bd423e4aa49a15",
        ),
    ] {
        let psk = KEY.parse::<TlsKey>().unwrap().derive(derivation, version, HOST, SUBSYSTEM);
        assert_eq!(psk.identity, format!("NVMe{}R01 {HOST} {SUBSYSTEM}{digest}", version as u8));
        assert_eq!(psk.secret.map(|byte| format!("{byte:02x}")).concat(), secret);
    }
}

#[test]
fn truncated_and_sha_384_keys_are_refused() {
    assert!((0..KEY.len()).all(|cut| KEY[..cut].parse::<TlsKey>().is_err()));
    let long = BASE64.encode([&[1; 48][..], &crc32fast::hash(&[1; 48]).to_le_bytes()].concat());
    for (hash, why) in [("02", "SHA-384"), ("01", "32 bytes")] {
        let error = format!("NVMeTLSkey-1:{hash}:{long}:").parse::<TlsKey>().unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }
}

fn host(name: &str) -> HostKey {
    HostKey { target: SUBSYSTEM.parse().unwrap(), initiator: name.parse().unwrap() }
}

fn changed(secrets: &Secrets, name: &str, change: TlsChange) -> Result<Secrets, SecretsChangeError> {
    let next = secrets.with_tls(&[(host(name), change)], Timestamp(1))?.unwrap();
    Ok(Secrets::decode(&next.encode()).unwrap())
}

#[test]
fn old_keys_stay_until_dropped_and_no_restore_brings_them_back() {
    let key = |byte| TlsKey::new([byte; 32]);
    let add = |secrets: Secrets, byte| changed(&secrets, HOST, TlsChange::Add(key(byte)));
    let full = [1, 2, 3, 4, 2].into_iter().try_fold(Secrets::new([0; 32]), add).unwrap();
    assert_eq!(full.tls_keys(&host(HOST)), [2, 4, 3, 1].map(key));
    assert!(add(full.clone(), 5).unwrap_err().to_string().contains("drop-old"));
    let dropped = changed(&full, HOST, TlsChange::DropOld).unwrap();
    assert_eq!(dropped.merged(&full), Ok(None));
    assert_eq!(full.merged(&dropped).unwrap().unwrap().tls_keys(&host(HOST)), [key(2)]);
    let level = |secrets: &Secrets| message::<pb::Secrets>(&secrets.encode()).unwrap().min_writer;
    assert_eq!([level(&full), level(&changed(&full, HOST, TlsChange::Remove).unwrap())], [11, 2]);
}

#[test]
fn names_must_fit_into_an_identity() {
    let (name, key) =
        (format!("nqn.{}", "a".repeat(NAMES_BYTES_MAX - SUBSYSTEM.len() - 4)), TlsKey::new([1; 32]));
    assert_eq!(key.derive(Rfc8446, V1, &name, SUBSYSTEM).identity.len(), IDENTITY_BYTES_MAX);
    let add = |name: &str| changed(&Secrets::new([0; 32]), name, TlsChange::Add(key.clone())).err();
    assert_eq!([add(&name), add(&(name + "a"))], [None, Some(SecretsChangeError::TlsNames(202))]);
}

proptest! {
    #[test]
    fn damaged_text_never_yields_other_bytes(bytes: [u8; 32], is_retained: bool, at in 0..KEY.len(), damage in ".{0,2}") {
        let key = TlsKey { is_retained, bytes };
        let mut text = key.expose();
        prop_assert_eq!(text.parse(), Ok(key));
        text.replace_range(at..=at, &damage);
        prop_assert!(text.parse::<TlsKey>().ok().is_none_or(|other| other.bytes == bytes));
    }

    #[test]
    fn only_its_own_identity_selects_a_psk(bytes: [u8; 32], is_retained: bool, at in 0..53_usize, damage in ".{0,2}") {
        let keys = [TlsKey::new([0; 32]), TlsKey { is_retained, bytes }];
        for (derivation, version) in [(Rfc8446, V0), (Rfc8446, V1), (Legacy, V0), (Legacy, V1)] {
            let psk = keys[1].derive(derivation, version, HOST, SUBSYSTEM);
            let selects = |text: &str| Identity::parse(text).is_some_and(|it| it.candidates(&keys).contains(&psk.secret));
            let mut other = psk.identity.clone();
            other.replace_range(at..=at, &damage);
            prop_assert!(selects(&psk.identity) && selects(&other) == (other == psk.identity));
        }
    }
}
