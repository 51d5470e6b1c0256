//! Keeps NVMe keys out of error messages, which quote a key that was given in place of a name or a file.

/// In lower case, because a name may have been normalized before it is quoted.
const PREFIXES: [&str; 2] = ["dhhc-1:", "nvmetlskey-1:"];
/// Shorter text after a prefix describes the format, as in `DHHC-1:00:BASE64:`.
const KEY_BYTES_MIN: usize = 16;

/// Replaces each DH-HMAC-CHAP key and TLS key in `text`.
pub(crate) fn without_keys(text: &str) -> String {
    let mut text = text.to_owned();
    for prefix in PREFIXES {
        let starts = Vec::from_iter(text.to_ascii_lowercase().match_indices(prefix).map(|(start, _)| start));
        for start in starts.into_iter().rev() {
            let rest = text[start + prefix.len()..].bytes();
            let length =
                rest.take_while(|byte| byte.is_ascii_alphanumeric() || b"+/=:".contains(byte)).count();
            if length >= KEY_BYTES_MIN {
                text.replace_range(start..start + prefix.len() + length, "<a key, which belongs in a file>");
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use lus_map::DhchapKey;
    use lus_map::tls::TlsKey;

    use super::*;

    #[test]
    fn keys_are_hidden_and_descriptions_of_the_format_stay() {
        let dhchap = String::from_utf8(DhchapKey::encode(&[0xfb; 32]).expose().to_vec()).unwrap();
        for key in [dhchap.to_lowercase(), dhchap, TlsKey::new([0xff; 32]).expose()] {
            let hidden = without_keys(&format!("é '{key}' and ./{key}"));
            assert_eq!(hidden, "é '<a key, which belongs in a file>' and ./<a key, which belongs in a file>");
        }
        let forms = "DHHC-1:00:BASE64: or NVMeTLSkey-1:01:...:";
        assert_eq!(without_keys(forms), forms);
    }
}
