//! What a command prints: data to stdout in the wanted format, the sentence for people to stderr.

use std::fmt::Display;
use std::io::{self, Write};

use clap::ValueEnum;
use lus_map::advice::printable_lines;
use serde::Serialize;
use serde_json::Value;
use serde_json::ser::PrettyFormatter;

use crate::error::Failure;

/// What a message names of many.
const NAMED_MAX: usize = 8;

/// `-f`, `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Format {
    /// For people.
    #[default]
    Plain,
    /// On one line.
    Json,
    /// Indented by four spaces, as Ceph does.
    JsonPretty,
}

/// What a command has to say when it succeeds.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// The data as text for people; empty or ended by a newline.
    plain: String,
    /// The same for programs; none where a command has no data.
    json: Option<Value>,
    /// Sentences for stderr, a line each, whatever the format.
    notes: Vec<String>,
    /// The answer is no: what stderr and the exit code say, beside the data.
    refusal: Option<Failure>,
}

impl Reply {
    /// Data in both forms. Control characters in the text are escaped, because it may contain names from outside LUS.
    ///
    /// # Panics
    /// If `json` has a map whose keys are no strings: a mistake of ours.
    pub(crate) fn data(plain: impl Into<String>, json: impl Serialize) -> Self {
        Self::file(printable_lines(&plain.into()), json)
    }

    /// As [`data`](Self::data), for the content of a file such as a keyring: nothing is escaped.
    pub(crate) fn file(content: impl Into<String>, json: impl Serialize) -> Self {
        let json = serde_json::to_value(json).expect("a reply is a JSON value");
        Self { plain: content.into(), json: Some(json), ..Self::default() }
    }

    /// Text that is the same in every format, such as a script.
    pub(crate) fn text(plain: impl Into<String>) -> Self {
        Self { plain: plain.into(), ..Self::default() }
    }

    /// No data: a sentence that says what was done.
    pub(crate) fn done(sentence: impl Into<String>) -> Self {
        Self::default().note(sentence)
    }

    /// With a terminal control sequence before the text for people.
    #[must_use]
    pub(crate) fn after(mut self, sequence: &'static str) -> Self {
        self.plain.insert_str(0, sequence);
        self
    }

    /// With one more sentence.
    #[must_use]
    pub(crate) fn note(mut self, sentence: impl Into<String>) -> Self {
        self.notes.push(sentence.into());
        self
    }

    /// The same data, and a no: for a question that scripts ask by the exit code.
    #[must_use]
    pub(crate) fn refused(self, refusal: Failure) -> Self {
        Self { refusal: Some(refusal), ..self }
    }

    /// Whether the answer is a no.
    ///
    /// # Errors
    /// That no.
    pub(crate) fn verdict(self) -> Result<(), Failure> {
        self.refusal.map_or(Ok(()), Err)
    }

    /// The sentences, for a program that shows one.
    pub(crate) fn sentences(&self) -> String {
        self.notes.join("; ")
    }

    /// What people see.
    #[cfg(test)]
    pub(crate) fn plain(&self) -> &str {
        &self.plain
    }

    /// What programs get.
    #[cfg(test)]
    pub(crate) fn json(&self) -> &Value {
        self.json.as_ref().unwrap_or(&Value::Null)
    }

    /// What goes to stdout in `format`.
    fn stdout(&self, format: Format) -> String {
        match (format, &self.json) {
            (Format::Plain, _) | (_, None) => self.plain.clone(),
            (Format::Json, Some(json)) => format!("{json}\n"),
            (Format::JsonPretty, Some(json)) => format!("{}\n", pretty(json)),
        }
    }

    /// Prints data, then sentences.
    ///
    /// # Errors
    /// What writing to stdout gives; a reader that has gone away is no error.
    pub(crate) fn print(&self, format: Format) -> io::Result<()> {
        self.print_to_reader(format).map(drop)
    }

    /// As [`print`](Self::print), for what goes on as long as somebody reads: whether the reader is still there.
    ///
    /// # Errors
    /// What writing to stdout gives.
    pub(crate) fn print_to_reader(&self, format: Format) -> io::Result<bool> {
        let mut stdout = io::stdout().lock();
        let written = stdout.write_all(self.stdout(format).as_bytes()).and_then(|()| stdout.flush());
        let reads = match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => false,
            result => result.map(|()| true)?,
        };
        for note in &self.notes {
            tell(note);
        }
        Ok(reads)
    }
}

/// A line on stderr. If it cannot be written, because a disk is full, it is missing: `eprintln!` would end the process in the middle of its work.
pub(crate) fn tell(line: impl Display) {
    let _ = writeln!(io::stderr(), "{}", printable_lines(&line.to_string()));
}

fn pretty(json: &Value) -> String {
    let mut text = Vec::new();
    let mut serializer =
        serde_json::Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(b"    "));
    json.serialize(&mut serializer).expect("a JSON value can be written to memory");
    String::from_utf8(text).expect("JSON is UTF-8")
}

/// `1 daemon`, `2 daemons`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The first names, and how many there are beside them.
pub(crate) fn first_few(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let first = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{first} and {more} more") } else { first }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn formats() {
        let reply = Reply::data("a line\n", json!([{"lun": 0}])).note("listed 1 entry");
        assert_eq!(reply.stdout(Format::Plain), "a line\n");
        assert_eq!(reply.stdout(Format::Json), "[{\"lun\":0}]\n");
        assert_eq!(reply.stdout(Format::JsonPretty), "[\n    {\n        \"lun\": 0\n    }\n]\n");
        let reply = Reply::done("target 'x' created");
        assert_eq!(reply.stdout(Format::Plain), "");
        assert_eq!(reply.stdout(Format::Json), "");
        assert_eq!(reply.notes, ["target 'x' created"]);
    }

    #[test]
    fn counts() {
        assert_eq!([count(0, "lu"), count(1, "lu"), count(2, "lu")], ["0 lus", "1 lu", "2 lus"]);
    }
}
