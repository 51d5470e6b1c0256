use bytes::BufMut;
use proptest::collection::vec;
use proptest::prelude::*;

use super::key::Usage;
use super::keyring::{KEYRING_BYTES_MAX, KeyringError, find};
use super::*;
use crate::encoding::put_bytes;
use crate::msgr::{Authenticator, Error};

/// Test keys of the types `aes` and `aes256k`. Their secrets are the bytes 0, 1, 2 and so on.
const AES: &str = "AQAAAAAAAAAAABAAAAECAwQFBgcICQoLDA0ODw==";
const AES256K: &str = "AgAAAAAAAAAAACAAAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

fn key(modern: bool) -> Key {
    Key::from_base64(if modern { AES256K } else { AES }).unwrap()
}

fn prefixed(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_bytes(&mut out, bytes);
    out
}

/// Encodes a one-ticket list. The session key is the AES256K test key if `modern`, otherwise the AES one. `change`
/// edits the plaintext before encryption.
fn ticket_list(modern: bool, service: u32, seconds: u32, change: impl Fn(&mut Vec<u8>)) -> Vec<u8> {
    let (kind, len) = if modern { (2, 32) } else { (1, 16) };
    let mut grant = vec![1, kind, 0, 0, 0, 0, 0, 0, 0, 0, 0, len, 0];
    grant.extend(0..len);
    grant.put_u64_le(seconds.into());
    change(&mut grant);
    let mut out = vec![1, 1, 0, 0, 0];
    out.put_u32_le(service);
    out.put_u8(1);
    put_bytes(&mut out, &key(modern).seal(Usage::SessionKey, [9; 16], &grant));
    out.put_u8(0);
    put_bytes(&mut out, &[&[1; 9][..], &prefixed(b"opaque ticket")].concat());
    out
}

fn ticket_reply(modern: bool, service: u32, change: impl Fn(&mut Vec<u8>)) -> Vec<u8> {
    let secret = key(modern).seal(Usage::ConnectionSecret, [9; 16], &prefixed(&[5; 64]));
    let (auth, osd) = (ticket_list(modern, 32, 60, |_| ()), ticket_list(modern, service, 3600, change));
    [vec![0, 1, 0, 0, 0, 0], auth, prefixed(&prefixed(&secret)), prefixed(&osd)].concat()
}

fn challenged(modern: bool) -> Login {
    let mut login = Login::new("client.test".into(), Some(key(modern)), vec![Method::Cephx], None, [0; 32]);
    login.request().unwrap();
    login.answer(&[1; 9]).unwrap();
    login
}

fn logged_in(modern: bool) -> Login {
    let mut login = challenged(modern);
    assert_eq!(login.finish(4711, &ticket_reply(modern, 4, |_| ())).unwrap().connection_secret, [5; 64]);
    login
}

#[test]
fn key_parser_tolerates_whitespace_and_missing_padding() {
    for text in [format!(" {AES}\r\n"), AES.replace('=', "")] {
        assert_eq!(Key::from_base64(&text), Ok(key(false)));
    }
    for text in ["", "not base64!", &AES[..32], &AES.replacen("AQ", "Ag", 1), &"A".repeat(1000)] {
        assert_eq!(Key::from_base64(text), Err(KeyError::Malformed), "{text}");
    }
    assert_eq!(Key::from_base64(&AES.replacen("AQ", "Aw", 1)), Err(KeyError::Type(3)));
}

#[test]
fn keyring_parser_handles_comments_quotes_and_continuation_lines() {
    let (start, end) = AES.split_at(20);
    for text in [
        format!("[client.a]\n\tkey = {AES}\n\tcaps mon = \"allow command \\\"osd blocklist\\\"; a=b\"\n"),
        format!("\u{feff}# comment \\\r\n[ client.a ] ; comment\r\n\r\nkey={AES} # comment"),
        format!("[client.b]\ncaps mon = \\\\\\\n\n[client.a]\nkey = {AES}"),
        format!("[client.a]\nkey = \"{AES}\"\n[client.ab]\nkey = {AES256K}\n[client.b]\nkey = damaged"),
        format!(
            "[client.a]\ncaps osd = \"allow r, \\\n  allow w\"\nkey = {start}\\\n  {end}\npending key = {AES256K}"
        ),
        format!("[client.a]\nkey = {AES256K}\nkey = '{AES}'\n; key = {AES256K}"),
        format!("[client.a]\nkey = {AES256K}\n[mon.]\nkey = {AES256K}\n[client.a]\nkey = {AES}"),
    ] {
        assert_eq!(find(&text, "client.a"), Ok(Some(key(false))), "{text}");
        assert_eq!(find(&text, "client.c"), Ok(None));
    }
    for (text, error) in [
        (format!("[client.a\nkey = {AES}"), KeyringError::Syntax(1)),
        ("\n[client.a]\nkey".into(), KeyringError::Syntax(3)),
        (format!("[client.a]\nkey = {start}"), KeyringError::Key { line: 2, error: KeyError::Malformed }),
        (" ".repeat(KEYRING_BYTES_MAX + 1), KeyringError::TooLong),
    ] {
        assert_eq!(find(&text, "client.a"), Err(error));
    }
}

#[test]
fn debug_format_of_keys_keyrings_identities_and_tickets_omits_their_secrets() {
    let login = logged_in(true);
    let keyring = Keyring::parse(&format!("[client.a]\nkey = {AES}")).unwrap();
    assert_eq!(
        format!(
            "{:?} {keyring:?} {:?} {:?}",
            key(false),
            login.identity().unwrap(),
            login.tickets().unwrap().0
        ),
        "Key(aes) [\"client.a\"] Identity { global_id: 4711, .. } \
         Tickets { global_id: 4711, session_key: Key(aes256k), .. }"
    );
}

#[test]
fn login_lifetime_is_that_of_the_ticket_that_expires_first() {
    assert_eq!(logged_in(false).tickets().unwrap().1.as_secs(), 60);
}

#[test]
fn cephx_login_fails_without_a_challenge_the_right_key_or_an_osd_ticket() {
    for modern in [false, true] {
        let reply = ticket_reply(modern, 4, |_| ());
        let mut unchallenged = Login::new("a".into(), Some(key(modern)), vec![Method::Cephx], None, [0; 32]);
        assert!(matches!(unchallenged.finish(1, &reply), Err(Error::Protocol(_))));
        assert_eq!(challenged(!modern).finish(1, &reply).err(), Some(Error::Unauthentic("session key")));
        assert!(matches!(
            challenged(modern).finish(1, &ticket_reply(modern, 2, |_| ())),
            Err(Error::Protocol(_))
        ));
        for len in 0..reply.len() {
            let mut login = challenged(modern);
            assert!(login.finish(1, &reply[..len]).is_err() && login.identity().is_none());
        }
    }
}

#[test]
fn a_login_falls_back_only_to_methods_that_both_ends_allow() {
    let login =
        |methods: &[Method]| Login::new("a".into(), Some(key(false)), methods.to_vec(), None, [0; 32]);
    assert!(!login(&[Method::Cephx]).fall_back(&[1, 2]));
    assert!(!login(&[Method::Cephx, Method::None]).fall_back(&[2]));
    let mut both = login(&[Method::Cephx, Method::None]);
    assert!(both.fall_back(&[1, 2]));
    assert_eq!(both.request().unwrap().0, Method::None);
    assert!(!both.fall_back(&[1, 2]));
    let mut keyless = Login::new("a".into(), None, vec![Method::Cephx], None, [0; 32]);
    assert_eq!(keyless.request().err(), Some(Error::NoMethod));
}

#[test]
fn osd_authorizer_reply_with_the_nonce_of_another_connection_is_refused() {
    for modern in [false, true] {
        let nonce = u64::from_le_bytes(Nonces::new([1; 32]).next());
        let reply = [&[2][..], &(nonce + 1).to_le_bytes(), &prefixed(&[5; 64])].concat();
        let reply = prefixed(&key(modern).seal(Usage::AuthorizerReply, [9; 16], &reply));
        let finish =
            |seed| Authorizer::new(logged_in(modern).tickets().unwrap().0, seed).finish(4711, &reply);
        assert_eq!(finish([1; 32]).unwrap().connection_secret, [5; 64]);
        assert_eq!(finish([2; 32]).err(), Some(Error::Unauthentic("nonce")));
    }
}

proptest! {
    #[test]
    fn encrypted_data_decrypts_only_with_the_same_key(modern: bool, confounder: [u8; 16], content: Vec<u8>) {
        let sealed = key(modern).seal(Usage::Ticket, confounder, &content);
        prop_assert_eq!(key(modern).open(Usage::Ticket, &sealed, "x"), Ok(content.clone()));
        prop_assert!(key(!modern).open(Usage::Ticket, &sealed, "x").is_err());
        prop_assert!(key(modern).open(Usage::Ticket, &content, "x").is_err());
        prop_assert_eq!(key(modern).open(Usage::Challenge, &sealed, "x").is_err(), modern);
    }

    #[test]
    fn login_has_a_global_id_and_tickets_exactly_if_it_accepted_the_randomly_mutated_ticket_reply(
        modern: bool,
        inner: (prop::sample::Index, u8),
        outer in vec(any::<(prop::sample::Index, u8)>(), 0..3),
    ) {
        let mut reply = ticket_reply(modern, 4, |grant| *inner.0.get_mut(grant) = inner.1);
        outer.into_iter().for_each(|(at, byte)| *at.get_mut(&mut reply) = byte);
        let mut login = challenged(modern);
        let accepted = login.finish(1, &reply).is_ok();
        prop_assert_eq!((login.identity().is_some(), login.tickets().is_some()), (accepted, accepted));
    }

    #[test]
    fn authorizer_reply_with_random_plaintext_is_refused(modern: bool, content in vec(any::<u8>(), 0..30)) {
        let mut authorizer = Authorizer::new(logged_in(modern).tickets().unwrap().0, [0; 32]);
        let challenge = key(modern).seal(Usage::Challenge, [9; 16], &content);
        prop_assert_eq!(authorizer.answer(&challenge).is_ok(), content.len() >= 9);
        let reply = prefixed(&key(modern).seal(Usage::AuthorizerReply, [9; 16], &content));
        prop_assert!(authorizer.finish(4711, &reply).is_err());
    }

    #[test]
    fn random_text_before_a_keyring_section_does_not_change_its_key(noise in "[\\[\\]#;=\"'\\\\ \t\r\nkeyé]{0,40}") {
        match find(&format!("{noise}\n\n[client.a]\nkey = {AES}\n"), "client.a") {
            Ok(found) => prop_assert_eq!(found, Some(key(false))),
            Err(error) => prop_assert!(matches!(error, KeyringError::Syntax(_)), "{}", error),
        }
    }
}
