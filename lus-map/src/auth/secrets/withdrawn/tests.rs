use super::*;
use crate::secrets::{Chap, Credentials, KeyState, ProvenKeys, Secret, TlsChange};
use crate::tls::TlsKey;
use crate::{DhchapKey, HostKey};

const NOW: Timestamp = Timestamp(1_000_000);

fn host(name: &str) -> Subject {
    Subject::from_words(&format!("iqn.2026-11.io.lus:t iqn.2026-11.io.lus:{name}")).unwrap()
}

fn credentials(secret: &str) -> Credentials {
    Credentials::new("name", Secret::new(format!("{secret:-<12}").as_bytes()).unwrap()).unwrap()
}

fn chap(secret: &str) -> Chap {
    Chap { initiator: credentials(secret), target: None, changed: NOW }
}

/// Changes the secrets as a command does, and reads them back.
fn store(before: &Secrets, next: Secrets) -> Secrets {
    Secrets::decode(&next.recording_withdrawals(before, NOW).encode()).unwrap()
}

fn set(before: &Secrets, subject: &Subject, chap: Chap) -> Secrets {
    store(before, before.set(subject, chap).unwrap())
}

fn returning(before: &Secrets, subject: &Subject, chap: Chap) -> Vec<String> {
    before.returning_in(&before.set(subject, chap).unwrap()).iter().map(ToString::to_string).collect()
}

fn tls(before: &Secrets, change: TlsChange) -> Secrets {
    let host = HostKey { target: "nqn.s".parse().unwrap(), initiator: "nqn.h".parse().unwrap() };
    before.with_tls(&[(host, change)], NOW).unwrap().unwrap()
}

#[test]
fn replaced_or_removed_secret_is_named_when_it_returns_for_any_subject() {
    let first = set(
        &Secrets::new([1; 32]),
        &host("a"),
        Chap { target: Some(credentials("mutual")), ..chap("leaked") },
    );
    let id = first.key_id(credentials("leaked").fingerprint());
    for after in [set(&first, &host("a"), chap("new")), store(&first, first.remove(&host("a")).unwrap())] {
        assert!(!after.encode().windows(6).any(|bytes| bytes == b"leaked"));
        for subject in [host("a"), host("b"), Subject::Discovery] {
            let named = format!("CHAP secret {id} for {subject}, withdrawn on {NOW}");
            assert_eq!(returning(&after, &subject, chap("leaked")), [named]);
        }
        let mutual =
            returning(&after, &host("a"), Chap { target: Some(credentials("mutual")), ..chap("other") });
        assert!(matches!(&mutual[..], [one] if one.starts_with("mutual CHAP secret")), "{mutual:?}");
        let again = set(&after, &host("a"), chap("leaked"));
        assert!(returning(&again, &host("a"), Chap { changed: Timestamp(9), ..chap("leaked") }).is_empty());
    }
}

#[test]
fn shared_secret_is_withdrawn_only_for_the_host_that_lost_it() {
    let both = set(&set(&Secrets::new([1; 32]), &host("a"), chap("shared")), &host("b"), chap("shared"));
    let after = set(&both, &host("a"), chap("new"));
    assert_eq!(returning(&after, &host("a"), chap("shared")).len(), 1);
    assert!(returning(&after, &host("c"), chap("shared")).is_empty());
}

#[test]
fn nvme_keys_are_recognized_in_another_text_form() {
    let (subject, key) = (Subject::from_words("nqn.s nqn.h").unwrap(), DhchapKey::encode(&[7; 32]));
    let text = str::from_utf8(key.expose()).unwrap();
    let first = set(&Secrets::new([1; 32]), &subject, chap(text));
    let first = store(&first, tls(&first, TlsChange::Add(TlsKey::new([8; 32]))));
    let after = store(&first, first.remove_target(&"nqn.s".parse().unwrap()).unwrap().unwrap());
    assert_eq!(returning(&after, &subject, chap(&text.replace(":00:", ":01:"))).len(), 1);
    let retained = TlsKey::new([8; 32]).expose().replace(":01:", ":00:").parse().unwrap();
    assert_eq!(after.returning_in(&tls(&after, TlsChange::Add(retained))).len(), 1);
}

#[test]
fn restore_brings_the_withdrawals_of_its_backup() {
    let saved = set(&set(&Secrets::new([1; 32]), &host("a"), chap("leaked")), &host("a"), chap("new"));
    let other_cluster = set(&Secrets::new([2; 32]), &host("a"), chap("new"));
    let restored = other_cluster.merged(&saved).unwrap().unwrap();
    assert_eq!(returning(&restored, &host("a"), chap("leaked")).len(), 1);
    assert_eq!(restored.merged(&saved), Ok(None));
}

#[test]
fn oldest_withdrawals_are_forgotten_at_the_limit_even_if_the_clock_goes_back() {
    let mut first = set(&Secrets::new([1; 32]), &host("a"), chap("leaked"));
    let times = (1..=WITHDRAWN_MAX as u64).map(|n| ((Fingerprint(n), 0), Timestamp(NOW.0 + n)));
    first.withdrawn.extend(times);
    let after = set(&first, &host("a"), chap("new"));
    assert_eq!((after.withdrawn.0.len(), after.withdrawn.latest(Fingerprint(1))), (WITHDRAWN_MAX, None));
    assert_eq!(returning(&after, &host("a"), chap("leaked")).len(), 1);
}

#[test]
fn stored_fingerprint_stays_the_same() {
    assert_eq!(credentials("leaked").fingerprint().0, 0xfacd_b8ba_d018_aca3);
}

#[test]
fn keys_of_a_connection_are_compared_with_the_stored_ones() {
    let (old, new) = (TlsKey::new([1; 32]), TlsKey::new([2; 32]));
    let [key, other] =
        [3, 4].map(|byte| chap(str::from_utf8(DhchapKey::encode(&[byte; 32]).expose()).unwrap()));
    let two_keys =
        tls(&tls(&Secrets::new([1; 32]), TlsChange::Add(old.clone())), TlsChange::Add(new.clone()));
    let guarded =
        tls(&two_keys, TlsChange::DropOld).set(&Subject::from_words("nqn.s").unwrap(), key.clone()).unwrap();
    for (secrets, auth, tls, state) in [
        (&two_keys, None, Some(&new), KeyState::Current),
        (&two_keys, Some(&other), None, KeyState::Withdrawn),
        (&two_keys, None, Some(&old), KeyState::Old),
        (&guarded, Some(&key), Some(&new), KeyState::Current),
        (&guarded, None, Some(&new), KeyState::Missing),
        (&guarded, Some(&other), Some(&new), KeyState::Withdrawn),
        (&guarded, Some(&key), Some(&old), KeyState::Withdrawn),
    ] {
        let proven =
            ProvenKeys { auth: auth.map(|it| it.initiator.fingerprint()), tls: tls.map(TlsKey::fingerprint) };
        assert_eq!(secrets.key_state("nqn.s", "nqn.h", proven), state);
    }
}
