//! Builds a tree with line numbers from the events of the YAML parser. Resolves aliases and merge keys.
//!
//! Scalars stay text until their key gives them a type, so the serial number `0123` and the group `no` keep their spelling.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use saphyr_parser::{Event, ScalarStyle, Tag};

use crate::events::{Events, events};
use crate::{Error, Line, Result};

/// Maximum size of a spec in bytes. An export of 50,000 disks, the map's limit, needs about half of this.
pub const FILE_BYTES_MAX: usize = 32 << 20;
/// Maximum nesting of lists and mappings, also through aliases. The format itself needs 7 levels.
const DEPTH_MAX: usize = 32;
/// Maximum number of keys, values and collections. An alias counts as everything that it stands for.
const NODES_MAX: usize = 2_000_000;
/// Maximum number of anchors in a file, and of keys in one mapping. Each takes room in several hash tables.
const NAMES_MAX: usize = 100_000;
/// Maximum length of a key or a value in bytes: that of a path.
const SCALAR_BYTES_MAX: usize = 4096;

#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) line: Line,
    pub(crate) value: Value,
}

#[derive(Clone)]
pub(crate) enum Value {
    Null,
    Text(Rc<str>),
    List(Rc<[Node]>),
    Map(Rc<[Entry]>),
}

#[derive(Clone)]
pub(crate) struct Entry {
    /// The key, with `_` for each `-`.
    pub(crate) key: Rc<str>,
    pub(crate) line: Line,
    pub(crate) value: Node,
}

struct Anchored {
    value: Value,
    nodes: usize,
    bytes: usize,
    height: usize,
}

struct Builder<'a> {
    events: Events<'a>,
    anchors: HashMap<usize, Anchored>,
    nodes: usize,
    /// The total length of the keys and values so far, with aliases expanded.
    bytes: usize,
}

/// Parses all documents of `text`.
pub(crate) fn documents(text: &str) -> Result<Vec<Node>> {
    if text.len() > FILE_BYTES_MAX {
        return Err(Error::invalid(1, format!("the file is longer than {FILE_BYTES_MAX} bytes")));
    }
    // The parser takes NUL for the end of the input, and --prune would then remove everything that follows.
    if let Some((before, _)) = text.split_once('\0') {
        return Err(Error::invalid(before.matches('\n').count() + 1, "the file contains a NUL character"));
    }
    let text = text.trim_start_matches('\u{feff}');
    crate::frame::check(text)?;
    let mut builder = Builder { events: events(text), anchors: HashMap::new(), nodes: 0, bytes: 0 };
    let mut documents = Vec::new();
    loop {
        match builder.next()? {
            (Event::StreamEnd, _) => return Ok(documents),
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd, _) => {}
            (event, line) => documents.push(builder.node(event, line, 0)?.0),
        }
    }
}

impl<'a> Builder<'a> {
    fn next(&mut self) -> Result<(Event<'a>, Line)> {
        self.events.next().ok_or_else(|| Error::invalid(1, "the file ends unexpectedly"))?
    }

    /// Builds the node that starts with `event`. Also returns its height.
    fn node(&mut self, event: Event<'a>, line: Line, depth: usize) -> Result<(Node, usize)> {
        let too_deep = || Error::invalid(line, format!("the nesting is deeper than {DEPTH_MAX} levels"));
        if depth > DEPTH_MAX {
            return Err(too_deep());
        }
        let (nodes_before, bytes_before) = (self.nodes, self.bytes);
        self.nodes += 1;
        let (value, height, anchor, tag) = match event {
            Event::Scalar(text, ..) if text.len() > SCALAR_BYTES_MAX => {
                return Err(Error::invalid(line, format!("a value is longer than {SCALAR_BYTES_MAX} bytes")));
            }
            Event::Scalar(text, style, anchor, tag) => {
                self.bytes += text.len();
                let is_plain =
                    style == ScalarStyle::Plain && tag.as_ref().is_none_or(|tag| tag.suffix == "null");
                let is_null = is_plain && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                (if is_null { Value::Null } else { Value::Text(text.into()) }, 0, anchor, tag)
            }
            Event::SequenceStart(anchor, tag) => {
                let (items, height) = self.children(depth)?;
                (Value::List(items.into()), height, anchor, tag)
            }
            Event::MappingStart(anchor, tag) => {
                let (items, height) = self.children(depth)?;
                if items.len() > 2 * NAMES_MAX {
                    return Err(Error::invalid(line, format!("a mapping has more than {NAMES_MAX} keys")));
                }
                (mapping(&items)?, height, anchor, tag)
            }
            Event::Alias(id) => {
                let found = self.anchors.get(&id);
                let found = found.ok_or_else(|| Error::invalid(line, "an alias is inside its own anchor"))?;
                self.nodes += found.nodes;
                self.bytes += found.bytes;
                (found.value.clone(), found.height, 0, None)
            }
            _ => return Err(Error::invalid(line, "invalid YAML: expected a value")),
        };
        if let Some(tag) = tag.filter(|tag| !is_standard(tag)) {
            return Err(Error::invalid(line, format!("the tag !{} is not supported", tag.suffix)));
        }
        if depth + height > DEPTH_MAX {
            return Err(too_deep());
        }
        if self.nodes > NODES_MAX {
            let why =
                format!("with its aliases expanded, the file has more than {NODES_MAX} keys and values");
            return Err(Error::invalid(line, why));
        }
        if self.bytes > FILE_BYTES_MAX {
            let why = format!("with its aliases expanded, the file is longer than {FILE_BYTES_MAX} bytes");
            return Err(Error::invalid(line, why));
        }
        if anchor != 0 {
            let (nodes, bytes) = (self.nodes - nodes_before, self.bytes - bytes_before);
            self.anchors.insert(anchor, Anchored { value: value.clone(), nodes, bytes, height });
            if self.anchors.len() > NAMES_MAX {
                return Err(Error::invalid(line, format!("the file has more than {NAMES_MAX} anchors")));
            }
        }
        Ok((Node { line, value }, height))
    }

    /// Reads the items of a list, or the keys and values of a mapping. Also returns the collection's height.
    fn children(&mut self, depth: usize) -> Result<(Vec<Node>, usize)> {
        let (mut items, mut height) = (Vec::new(), 0);
        loop {
            let (event, line) = self.next()?;
            if matches!(event, Event::SequenceEnd | Event::MappingEnd) {
                return Ok((items, height + 1));
            }
            let (item, below) = self.node(event, line, depth + 1)?;
            items.push(item);
            height = height.max(below);
        }
    }
}

fn is_standard(tag: &Tag) -> bool {
    tag.is_yaml_core_schema() && ["str", "int", "bool", "null", "seq", "map"].contains(&tag.suffix.as_str())
}

/// Builds a mapping from alternating keys and values. Its own keys override merged ones, and an earlier merged mapping
/// overrides a later one.
fn mapping(items: &[Node]) -> Result<Value> {
    let (mut entries, mut merged, mut lines) = (Vec::new(), Vec::new(), HashMap::new());
    for [key, value] in items.as_chunks::<2>().0 {
        let Value::Text(text) = &key.value else {
            return Err(Error::invalid(key.line, "a key must be a word"));
        };
        let name: Rc<str> = text.replace('-', "_").into();
        if let Some(first) = lines.insert(name.clone(), key.line) {
            return Err(Error::invalid(
                key.line,
                format!("the key '{text}' is already given in line {first}"),
            ));
        }
        match (&*name, &value.value) {
            ("<<", Value::List(sources)) => merged.extend(sources.iter()),
            ("<<", _) => merged.push(value),
            _ => entries.push(Entry { key: name, line: key.line, value: value.clone() }),
        }
    }
    let mut keys: HashSet<Rc<str>> = lines.into_keys().collect();
    for source in merged {
        let Value::Map(more) = &source.value else {
            return Err(Error::invalid(
                source.line,
                "the merge key << needs a mapping, or a list of mappings",
            ));
        };
        entries.extend(more.iter().filter(|entry| keys.insert(entry.key.clone())).cloned());
    }
    Ok(Value::Map(entries.into()))
}
