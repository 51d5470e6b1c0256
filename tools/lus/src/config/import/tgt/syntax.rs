//! The syntax of `targets.conf`: the dialect of Perl's Config::General that tgt-admin uses.
//!
//! A line is `NAME VALUE` or `NAME = VALUE`, a block is `<KIND NAME>` ... `</KIND>`, and blocks with the same kind and
//! name are merged. `include` inserts other files as text. Error messages never quote a value, which may be a secret.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::rc::Rc;

/// Maximum total size of a configuration with all included files, in bytes.
pub(crate) const BYTES_MAX: usize = 32 << 20;
/// Maximum number of files, and of `include` lines. OpenStack Cinder writes one file for each volume.
pub(crate) const FILES_MAX: usize = 50_000;
/// Maximum length of a line in bytes, with its continuation lines.
const LINE_BYTES_MAX: usize = 4096;
/// Maximum number of directives and blocks: 20 for each LU that the map can hold.
const STATEMENTS_MAX: usize = 1_000_000;
/// Maximum number of blocks and one-line stores: a target and a store for each LU that the map can hold.
const BLOCKS_MAX: usize = 100_000;
/// Maximum nesting of blocks, and of includes. tgt uses two levels of blocks.
const DEPTH_MAX: usize = 16;

/// The source of included files.
pub(crate) trait Includes {
    /// Lists the files that `include PATTERN` names, in order. With `optional`, a missing file is not an error.
    fn list(&mut self, pattern: &str, optional: bool) -> Result<Vec<String>, String>;
    /// Reads a file that [`Includes::list`] returned.
    fn read(&mut self, name: &str) -> Result<String, String>;
}

/// A file name and a line number.
#[derive(Debug, Clone, Default)]
pub(super) struct Position(Rc<str>, usize);

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0, self.1)
    }
}

/// The value of one directive. The text is empty if the line has only a name.
#[derive(Debug, Clone)]
pub(super) struct Value {
    pub(super) text: String,
    pub(super) at: Position,
}

/// The contents of a block, or of the whole configuration. Names are sorted by their bytes, as tgt-admin sorts them.
#[derive(Debug, Default)]
pub(super) struct Block {
    pub(super) at: Position,
    /// The values of each directive, in file order.
    pub(super) directives: BTreeMap<String, Vec<Value>>,
    /// The nested blocks, by kind and name.
    pub(super) blocks: BTreeMap<(String, String), Block>,
}

impl Block {
    /// All values of a directive that may be repeated.
    pub(super) fn all(&self, name: &str) -> &[Value] {
        self.directives.get(name).map_or(&[], Vec::as_slice)
    }

    /// The value of a directive that may appear only once.
    pub(super) fn one(&self, name: &str) -> Result<Option<&Value>, String> {
        match self.all(name) {
            [first, second, ..] => {
                Err(format!("{}: {name} is already set at {}; tgt-admin rejects that", second.at, first.at))
            }
            values => Ok(values.first()),
        }
    }

    /// The nested blocks of one kind, with their names.
    pub(super) fn nested<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = (&'a str, &'a Block)> {
        self.blocks.iter().filter(move |((of, _), _)| of == kind).map(|((_, name), block)| (&name[..], block))
    }
}

/// Parses the file `name` with the contents `text`, and the files that it includes.
///
/// # Errors
/// A message with the file, the line and the problem.
pub(super) fn parse(name: &str, text: &str, includes: &mut dyn Includes) -> Result<Block, String> {
    let mut parser = Parser {
        includes,
        files: HashSet::from([name.to_owned()]),
        patterns: HashSet::new(),
        bytes: 0,
        statements: 0,
        blocks: 0,
        current: Block::default(),
        parents: Vec::new(),
    };
    parser.file(name, text, 0)?;
    match parser.parents.pop() {
        Some(((kind, _), _)) => Err(format!("{}: this block has no </{kind}>", parser.current.at)),
        None => Ok(parser.current),
    }
}

struct Parser<'a> {
    includes: &'a mut dyn Includes,
    /// The files read so far. Each file is read only once, which also ends include cycles.
    files: HashSet<String>,
    /// The include patterns expanded so far.
    patterns: HashSet<String>,
    bytes: usize,
    statements: usize,
    blocks: usize,
    /// The innermost open block.
    current: Block,
    /// For each open block, its kind and name, and the block that contains it.
    parents: Vec<((String, String), Block)>,
}

impl Parser<'_> {
    fn file(&mut self, name: &str, text: &str, depth: usize) -> Result<(), String> {
        self.bytes += text.len();
        if self.bytes > BYTES_MAX {
            return Err(format!("{name}: the files together are larger than {} MiB", BYTES_MAX >> 20));
        }
        let name: Rc<str> = name.into();
        let (mut in_comment, mut pending) = (false, String::new());
        let text = text.replace("\r\n", "\n");
        for (index, line) in text.split(['\n', '\r']).enumerate() {
            if line.is_empty() && pending.is_empty() {
                continue;
            }
            let at = Position(name.clone(), index + 1);
            if pending.len() + line.len() > LINE_BYTES_MAX {
                return Err(format!("{at}: the line is longer than {LINE_BYTES_MAX} bytes"));
            }
            let line = without_c_comment(line, &mut in_comment);
            let line = without_hash_comment(&line).trim_start();
            if let Some(start) = line.strip_suffix('\\').filter(|start| !start.ends_with('\\')) {
                pending += start;
                continue;
            }
            let line = std::mem::take(&mut pending) + line;
            match include(line.trim()) {
                Some((pattern, optional)) => self.include(pattern, optional, &at, depth)?,
                None => self.statement(line.trim(), &at).map_err(|why| format!("{at}: {why}"))?,
            }
        }
        if in_comment || !pending.is_empty() {
            return Err(format!(
                "{name}: the file is truncated: it ends inside a /* comment or a continued line"
            ));
        }
        Ok(())
    }

    fn include(&mut self, pattern: &str, optional: bool, at: &Position, depth: usize) -> Result<(), String> {
        if depth == DEPTH_MAX {
            return Err(format!("{at}: includes are nested more than {DEPTH_MAX} deep"));
        }
        if !self.patterns.insert(pattern.to_owned()) {
            return Ok(());
        }
        let names = self.includes.list(pattern, optional).map_err(|why| format!("{at}: {why}"))?;
        if self.patterns.len().max(self.files.len() + names.len()) > FILES_MAX {
            return Err(format!("{at}: the configuration has more than {FILES_MAX} files or includes"));
        }
        for name in names {
            if self.files.insert(name.clone()) {
                let text = self.includes.read(&name).map_err(|why| format!("{at}: {why}"))?;
                self.file(&name, &text, depth + 1)?;
            }
        }
        Ok(())
    }

    fn statement(&mut self, line: &str, at: &Position) -> Result<(), String> {
        if line.is_empty() {
            return Ok(());
        }
        self.statements += 1;
        if self.statements > STATEMENTS_MAX {
            return Err(format!("the configuration has more than {STATEMENTS_MAX} directives"));
        }
        let is_store = super::STORE_KINDS.iter().any(|kind| line.starts_with(kind));
        self.blocks += usize::from(is_store || (line.starts_with('<') && !line.starts_with("</")));
        if self.blocks > BLOCKS_MAX {
            return Err(format!("the configuration has more than {BLOCKS_MAX} blocks and stores"));
        }
        if line.contains(|c: char| c.is_control() && c != '\t') {
            return Err("the line has a control character; this is not a targets.conf".to_owned());
        }
        let Some(tag) = line.strip_prefix('<') else { return self.directive(line, at) };
        let tag = tag.strip_suffix('>').ok_or("a line that begins with < must end with >")?;
        if tag.starts_with('/') {
            return self.close();
        }
        self.open(tag.strip_suffix('/').unwrap_or(tag), at)?;
        if tag.ends_with('/') { self.close() } else { Ok(()) }
    }

    fn directive(&mut self, line: &str, at: &Position) -> Result<(), String> {
        let (name, rest) = line.split_at(line.find([' ', '\t', '=']).unwrap_or(line.len()));
        let rest = rest.trim_start();
        let value = rest.strip_prefix('=').map_or(rest, str::trim_start);
        if value.starts_with("<<") {
            return Err("here-documents are not supported; write the value on one line".to_owned());
        }
        let value = Value { text: unescaped(unquoted(value, '"')), at: at.clone() };
        self.current.directives.entry(name.to_owned()).or_insert_with(|| Vec::with_capacity(1)).push(value);
        Ok(())
    }

    fn open(&mut self, tag: &str, at: &Position) -> Result<(), String> {
        if self.parents.len() == DEPTH_MAX {
            return Err(format!("blocks are nested more than {DEPTH_MAX} deep"));
        }
        let (kind, name) = tag.trim().split_once([' ', '\t']).unwrap_or((tag.trim(), ""));
        let key = (unquoted(kind, '"').to_owned(), unquoted(name.trim(), '"').to_owned());
        let earlier = self.current.blocks.remove(&key);
        let block = earlier.unwrap_or_else(|| Block { at: at.clone(), ..Block::default() });
        self.parents.push((key, std::mem::replace(&mut self.current, block)));
        Ok(())
    }

    /// Ends the innermost block. Config::General does not compare the end tag's name with the start tag's.
    fn close(&mut self) -> Result<(), String> {
        let (key, parent) = self.parents.pop().ok_or("this end tag has no start tag")?;
        let block = std::mem::replace(&mut self.current, parent);
        self.current.blocks.insert(key, block);
        Ok(())
    }
}

/// Removes `/* ... */`. A comment of several lines must begin at the start of a line, so `conf.d/*.conf` begins none.
fn without_c_comment(line: &str, in_comment: &mut bool) -> String {
    let end = line.rfind("*/");
    let kept = match (line.find("/*"), end) {
        (Some(start), Some(end)) if start + 2 <= end => {
            [line[..start].trim_end(), line[end + 2..].trim_start()].concat()
        }
        _ if line.trim_start().starts_with("/*") => {
            *in_comment = true;
            String::new()
        }
        (_, Some(end)) => {
            *in_comment = false;
            line[end + 2..].to_owned()
        }
        (_, None) => line.to_owned(),
    };
    if *in_comment { String::new() } else { kept }
}

/// Cuts the line at the first `#` without a backslash before it. Quotes do not protect a `#`.
fn without_hash_comment(line: &str) -> &str {
    let start = line.match_indices('#').map(|(at, _)| at).find(|at| !line[..*at].ends_with('\\'));
    &line[..start.unwrap_or(line.len())]
}

/// Parses `include PATTERN` and `includeoptional PATTERN`, in any case. The flag is true for the latter.
fn include(line: &str) -> Option<(&str, bool)> {
    let (word, rest) = line.split_at(line.find([' ', '\t', '"', '\''])?);
    let optional = word.eq_ignore_ascii_case("includeoptional");
    let pattern = unquoted(unquoted(rest.trim_start(), '"'), '\'');
    (optional || word.eq_ignore_ascii_case("include")).then_some((pattern, optional))
}

/// Removes one pair of `quote` characters around `text`.
pub(super) fn unquoted(text: &str, quote: char) -> &str {
    text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote)).unwrap_or(text)
}

/// Removes the backslash before `$`, `\`, `"` and `#`.
fn unescaped(text: &str) -> String {
    let mut chars = text.chars().peekable();
    let mut plain = String::new();
    while let Some(c) = chars.next() {
        plain.push(chars.next_if(|next| c == '\\' && "$\\\"#".contains(*next)).unwrap_or(c));
    }
    plain
}
