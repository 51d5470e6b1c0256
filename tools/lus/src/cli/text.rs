//! Reads user-supplied text files, tolerating a byte-order mark, UTF-16 (as written by PowerShell), any line endings,
//! and leading or trailing empty lines.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use lusd_ceph::Errno;

use crate::cli::error::{Failure, Result};
use crate::cli::size::Size;

/// The UTF-8 byte-order mark, which Notepad writes.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Reads a whole file, pipe or device, up to a limit of `bytes_max` bytes.
///
/// # Errors
/// EINVAL if the input exceeds the limit, or the errno of a failed read.
pub(crate) fn read_file(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    read(File::open(path), path, bytes_max)
}

/// As [`read_file`], but `-` stands for standard input.
///
/// # Errors
/// As [`read_file`].
pub(crate) fn read_file_or_stdin(path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    if path == Path::new("-") {
        read(Ok(io::stdin().lock()), path, bytes_max)
    } else {
        read_file(path, bytes_max)
    }
}

fn read(opened: io::Result<impl Read>, path: &Path, bytes_max: u64) -> Result<Vec<u8>> {
    let shown = path.display();
    let mut raw = Vec::new();
    opened.and_then(|input| input.take(bytes_max + 1).read_to_end(&mut raw)).map_err(|error| {
        let errno = error.raw_os_error().map_or(Errno::EIO, Errno::from_raw);
        Failure::new(errno, format!("cannot read {shown}: {error}"))
    })?;
    if raw.len() as u64 > bytes_max {
        return Err(Failure::invalid(format!("{shown}: it is longer than the limit of {}", Size(bytes_max))));
    }
    Ok(raw)
}

/// Splits a file into lines, dropping leading and trailing empty lines. Bytes that are not valid Unicode are preserved.
pub(crate) fn lines(raw: &[u8]) -> Vec<Vec<u8>> {
    let text = decoded(raw);
    let mut lines: Vec<&[u8]> = Vec::new();
    let mut rest = &text[..];
    while let Some(end) = rest.iter().position(|byte| matches!(byte, b'\r' | b'\n')) {
        lines.push(&rest[..end]);
        rest = &rest[end..];
        rest = rest.strip_prefix(b"\r\n").unwrap_or_else(|| &rest[1..]);
    }
    lines.push(rest);
    let is_text = |line: &&[u8]| !line.is_empty();
    let first = lines.iter().position(is_text).unwrap_or(lines.len());
    let behind = lines.iter().rposition(is_text).map_or(first, |last| last + 1);
    lines[first..behind].iter().map(|line| line.to_vec()).collect()
}

/// Strips a byte-order mark and converts UTF-16 to UTF-8. Other input is returned unchanged.
pub(crate) fn decoded(raw: &[u8]) -> Cow<'_, [u8]> {
    if let Some(text) = raw.strip_prefix(UTF8_BOM) {
        return Cow::Borrowed(text);
    }
    let utf16 = match raw {
        [0xff, 0xfe, text @ ..] => from_utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => from_utf16(text, u16::from_be_bytes),
        // Without a byte-order mark, assume that the first character is ASCII, so that in UTF-16 one of its two bytes
        // is NUL. Text in other encodings never contains NUL.
        [_, 0, ..] => from_utf16(raw, u16::from_le_bytes),
        [0, _, ..] => from_utf16(raw, u16::from_be_bytes),
        _ => None,
    };
    utf16.map_or(Cow::Borrowed(raw), |text| Cow::Owned(text.into_bytes()))
}

fn from_utf16(raw: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (units, odd) = raw.as_chunks::<2>();
    let units: Vec<u16> = units.iter().copied().map(unit).collect();
    String::from_utf16(&units).ok().filter(|_| odd.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn lines_are_decoded_from_utf8_and_utf16_with_any_line_ending() {
        const WANTED: [&[u8]; 2] = [b"first line", b"second"];
        let text = "first line\r\nsecond\r\n";
        let little = utf16(text, u16::to_le_bytes);
        let big = utf16(text, u16::to_be_bytes);
        for raw in [
            b"first line\nsecond".to_vec(),
            b"first line\nsecond\n\n".to_vec(),
            b"\r\nfirst line\r\nsecond\r\n".to_vec(),
            b"first line\rsecond\r".to_vec(),
            [UTF8_BOM, text.as_bytes()].concat(),
            [b"\xff\xfe", &little[..]].concat(),
            [b"\xfe\xff", &big[..]].concat(),
            little,
            big,
        ] {
            assert_eq!(lines(&raw), WANTED, "{raw:?}");
        }
    }

    #[test]
    fn text_that_is_neither_utf8_nor_utf16_is_split_into_lines_without_conversion() {
        assert_eq!(lines(b"p\xe4ssword"), [b"p\xe4ssword"], "legacy code pages are passed through");
        assert_eq!(lines(b"a\n\nb"), [&b"a"[..], b"", b"b"], "inner empty lines are kept");
        assert_eq!(lines(b"x\0y"), [b"x\0y"], "an odd length is not UTF-16");
        assert!(lines(b"").is_empty() && lines(b"\r\n\r\n").is_empty() && lines(UTF8_BOM).is_empty());
    }

    #[test]
    fn reading_a_file_longer_than_the_byte_limit_fails_with_einval() {
        let of_len = |len| read(Ok(io::repeat(b'x').take(len)), Path::new("f"), 1024);
        assert_eq!(of_len(1024).unwrap().len(), 1024);
        assert_eq!(of_len(1025), Err(Failure::invalid("f: it is longer than the limit of 1 KiB")));
        assert_eq!(read_file(Path::new("/dev/zero"), 1024).unwrap_err().errno, Errno::EINVAL);
    }
}
