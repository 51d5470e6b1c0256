//! Command output: data goes to stdout in the selected format, and messages go to stderr.

use std::fmt::Display;
use std::io::{self, Write};

use clap::ValueEnum;
use lus_map::advice::printable_lines;
use lusd_common::blocking::Blocking;
use serde::Serialize;
use serde_json::Value;
use serde_json::ser::PrettyFormatter;

use crate::cli::error::Failure;

/// Maximum number of names that a message lists.
const NAMED_MAX: usize = 8;

/// The output format selected by `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text
    #[default]
    Plain,
    /// JSON on one line
    Json,
    /// JSON indented by four spaces, as in Ceph
    JsonPretty,
}

/// The output of a command that ran to completion.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    /// The data as human-readable text. Either empty or terminated by a newline.
    plain: String,
    /// The data as JSON, or `None` if the command has no data.
    json: Option<Value>,
    /// Messages for stderr, one per line, printed in every format.
    notes: Vec<String>,
    /// Further messages for stderr, which explain the plain text. JSON has their facts as data, and omits them.
    hints: Vec<String>,
    /// A failure to report on stderr and in the exit code after the data is printed, as when `ok-to-stop` answers no.
    refusal: Option<Failure>,
}

impl Reply {
    /// Creates a reply with data as text and as JSON. Control characters in the text are escaped, because it may
    /// contain names from outside LUS.
    ///
    /// # Panics
    /// If `json` contains a map with non-string keys, which is a programming error.
    pub(crate) fn data(plain: impl Into<String>, json: impl Serialize) -> Self {
        Self::file(printable_lines(&plain.into()), json)
    }

    /// Like [`data`](Self::data), but escapes nothing. Used for file content such as a keyring.
    pub(crate) fn file(content: impl Into<String>, json: impl Serialize) -> Self {
        let json = serde_json::to_value(json).expect("a reply is a JSON value");
        Self { plain: content.into(), json: Some(json), ..Self::default() }
    }

    /// Creates a reply whose text is printed unchanged in every output format, such as a completion script.
    pub(crate) fn text(plain: impl Into<String>) -> Self {
        Self { plain: plain.into(), ..Self::default() }
    }

    /// Creates a reply without data, with a message that describes the result.
    pub(crate) fn done(message: impl Into<String>) -> Self {
        Self::default().note(message)
    }

    /// Prepends a terminal control sequence to the plain text.
    #[must_use]
    pub(crate) fn with_prefix(mut self, sequence: &'static str) -> Self {
        self.plain.insert_str(0, sequence);
        self
    }

    /// Appends `plain` to the text, and replaces the JSON.
    #[must_use]
    pub(crate) fn with_more_data(self, plain: &str, json: Value) -> Self {
        Self { plain: self.plain + plain, json: Some(json), ..self }
    }

    /// Adds a message for stderr.
    #[must_use]
    pub(crate) fn note(mut self, message: impl Into<String>) -> Self {
        self.notes.push(message.into());
        self
    }

    /// Adds a message for stderr that is printed only with the plain format.
    #[must_use]
    pub(crate) fn hint(mut self, message: impl Into<String>) -> Self {
        self.hints.push(message.into());
        self
    }

    /// Makes the command fail after printing its data. Used by checks whose exit code scripts test. An earlier failure
    /// becomes a note.
    #[must_use]
    pub(crate) fn with_failure(mut self, refusal: Failure) -> Self {
        self.notes.extend(self.refusal.replace(refusal).map(|earlier| earlier.message));
        self
    }

    /// Converts the reply into the command's final result.
    ///
    /// # Errors
    /// The failure set by `with_failure`, if any.
    pub(crate) fn into_result(self) -> Result<(), Failure> {
        self.refusal.map_or(Ok(()), Err)
    }

    /// Returns the data as JSON, or null if the command has no data.
    pub(crate) fn into_json(self) -> Value {
        self.json.unwrap_or_default()
    }

    /// All stderr messages joined into one line.
    pub(crate) fn joined_notes(&self) -> String {
        self.notes.join("; ")
    }

    /// The plain text output.
    #[cfg(test)]
    pub(crate) fn plain(&self) -> &str {
        &self.plain
    }

    /// The JSON output.
    pub(crate) fn json(&self) -> &Value {
        self.json.as_ref().unwrap_or(&Value::Null)
    }

    /// Renders the stdout text in `format`.
    fn stdout(&self, format: Format) -> String {
        match (format, &self.json) {
            (Format::Plain, _) | (_, None) => self.plain.clone(),
            (Format::Json, Some(json)) => format!("{json}\n"),
            (Format::JsonPretty, Some(json)) => format!("{}\n", pretty(json)),
        }
    }

    /// Prints the data to stdout, then the messages to stderr.
    ///
    /// # Errors
    /// Writing to stdout fails. A broken pipe is not an error.
    pub(crate) fn print(&self, format: Format) -> io::Result<()> {
        self.print_to_reader(format).map(drop)
    }

    /// Like [`print`](Self::print), but returns false if stdout was closed, so that streaming commands can stop.
    ///
    /// # Errors
    /// Writing to stdout fails for another reason.
    pub(crate) fn print_to_reader(&self, format: Format) -> io::Result<bool> {
        let mut stdout = Blocking(io::stdout().lock());
        let written = stdout.write_all(self.stdout(format).as_bytes()).and_then(|()| stdout.flush());
        let is_open = match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => false,
            result => result.map(|()| true)?,
        };
        for note in self.notes.iter().chain(self.hints.iter().filter(|_| format == Format::Plain)) {
            print_stderr(note);
        }
        Ok(is_open)
    }
}

/// Prints a line to stderr and ignores write errors. `eprintln!` would panic in the middle of an operation if, for
/// example, the disk is full.
pub(crate) fn print_stderr(line: impl Display) {
    let _ = writeln!(Blocking(io::stderr().lock()), "{}", printable_lines(&line.to_string()));
}

fn pretty(json: &Value) -> String {
    let mut text = Vec::new();
    let mut serializer =
        serde_json::Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(b"    "));
    json.serialize(&mut serializer).expect("a JSON value can be written to memory");
    String::from_utf8(text).expect("JSON is UTF-8")
}

/// Formats a count with a singular or plural noun: `1 daemon`, `2 daemons`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Joins the first `NAMED_MAX` names and appends `and N more` for the rest.
pub(crate) fn first_few(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let first = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{first} and {more} more") } else { first }
}

/// Formats `text` in lines of at most `width`. The first begins with `head`, and the others are indented to match.
pub(crate) fn wrap(head: &str, text: &str, width: usize) -> String {
    let (mut lines, mut line) = (String::new(), head.to_owned());
    for word in text.split(' ') {
        if line.len() > head.len() && line.len() + word.len() > width {
            lines += &format!("{}\n", line.trim_end());
            line = " ".repeat(head.len());
        }
        line += &format!("{word} ");
    }
    format!("{lines}{}\n", line.trim_end())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reply_is_printed_as_plain_text_json_or_pretty_json() {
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
    fn count_pluralizes_the_noun() {
        assert_eq!([count(0, "lu"), count(1, "lu"), count(2, "lu")], ["0 lus", "1 lu", "2 lus"]);
    }
}
