//! Turns YAML or JSON text into parser events, in bounded memory.
//!
//! The YAML scanner buffers every token of a bracketed collection that could still turn out to be a key, at over 100
//! bytes each. A JSON file is one such collection, so it bypasses the scanner. For YAML, the read-ahead is limited.

use std::borrow::Cow;
use std::cell::Cell;
use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError};
use serde::de::IgnoredAny;

use crate::{Error, Line, Result};

/// Maximum number of punctuation marks and line ends that the YAML scanner may read without producing an event. Each
/// stands for at most three tokens, so the scanner's buffer stays under about 150 MiB.
const READ_AHEAD_MAX: usize = 400_000;

/// Events, each with the line in which it starts.
pub(crate) type Events<'a> = Box<dyn Iterator<Item = Result<(Event<'a>, Line)>> + 'a>;

pub(crate) fn events(text: &str) -> Events<'_> {
    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => Box::new(Json { rest: text, line: 1 }),
        Err(_) => yaml(text),
    }
}

fn yaml(text: &str) -> Events<'_> {
    let ahead = Rc::new(Cell::new(0));
    let counter = ahead.clone();
    let input = text.chars().take_while(move |c| {
        if matches!(c, ',' | ':' | '[' | ']' | '{' | '}' | '?' | '&' | '*' | '!' | '"' | '\'' | '\n' | '\r') {
            counter.set(counter.get() + 1);
        }
        counter.get() <= READ_AHEAD_MAX
    });
    let mut line = 1;
    Box::new(Parser::new_from_iter(input).map(move |event| {
        // At the limit the scanner has seen a false end of the file, so its result must not be used.
        if ahead.get() > READ_AHEAD_MAX {
            let why = format!(
                "an entry has over {READ_AHEAD_MAX} punctuation marks and line ends; write it without brackets, or \
                 make the whole file valid JSON"
            );
            return Err(Error::invalid(line, why));
        }
        ahead.set(0);
        let (event, span) = event.map_err(|error| syntax_error(text, &error))?;
        line = span.start.line();
        Ok((event, line))
    }))
}

fn syntax_error(text: &str, error: &ScanError) -> Error {
    let line = error.marker().line();
    let mut near = text.lines().skip(line.saturating_sub(1)).take(2);
    let has_tab = near.any(|text| text.trim_start_matches(' ').starts_with('\t'));
    // The scanner takes such a line for a value, and fails only at the next line with a key.
    let before = text.lines().zip(1..=line + 1).filter(|(text, _)| has_no_break_space(text)).last();
    let hint = match before {
        _ if has_tab => "; indent with spaces, not with tabs".to_owned(),
        Some((_, at)) => format!("; line {at} has a no-break space: replace it with an ordinary one"),
        None => String::new(),
    };
    Error::invalid(line, format!("invalid YAML: {}{hint}", error.info()))
}

/// Whether the line has a no-break space where YAML needs an ordinary one.
fn has_no_break_space(line: &str) -> bool {
    let code = line.split('#').next().unwrap_or_default();
    code.contains(":\u{a0}") || code.trim_start_matches([' ', '-']).starts_with('\u{a0}')
}

/// Splits text that is known to be valid JSON. `serde_json` alone gives neither lines nor the spelling of numbers.
struct Json<'a> {
    rest: &'a str,
    line: Line,
}

impl<'a> Iterator for Json<'a> {
    type Item = Result<(Event<'a>, Line)>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut bytes = self.rest.as_bytes();
        while let [first @ (b' ' | b'\t' | b'\r' | b'\n' | b',' | b':'), rest @ ..] = bytes {
            self.line += usize::from(*first == b'\n' || (*first == b'\r' && rest.first() != Some(&b'\n')));
            bytes = rest;
        }
        let text = &self.rest[self.rest.len() - bytes.len()..];
        let (event, length) = match bytes.first() {
            None => (Event::StreamEnd, 0),
            Some(b'{') => (Event::MappingStart(0, None), 1),
            Some(b'}') => (Event::MappingEnd, 1),
            Some(b'[') => (Event::SequenceStart(0, None), 1),
            Some(b']') => (Event::SequenceEnd, 1),
            Some(b'"') => {
                let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
                let Ok(string) = strings.next()? else {
                    return Some(Err(Error::invalid(self.line, "invalid JSON: a string is not Unicode")));
                };
                (Event::Scalar(string.into(), ScalarStyle::DoubleQuoted, 0, None), strings.byte_offset())
            }
            Some(_) => {
                let end = bytes.iter().position(|byte| matches!(byte, 0..=b' ' | b',' | b']' | b'}'));
                let word = &text[..end.unwrap_or(text.len())];
                (Event::Scalar(Cow::Borrowed(word), ScalarStyle::Plain, 0, None), word.len())
            }
        };
        self.rest = &text[length..];
        Some(Ok((event, self.line)))
    }
}
