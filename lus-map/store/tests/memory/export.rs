//! Reads the output of `rados export` into in-memory objects.
//!
//! The file is a header followed by sections. Each section starts with its type and size, and its content is in Ceph's
//! little-endian encoding.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use bytes::{Buf, Bytes};
use lus_map_store::memory::Object;

const FILE_HEADER_BYTES: usize = 16;
/// The size of the header before each Ceph-encoded structure: version, oldest compatible version and length.
const STRUCT_HEADER_BYTES: usize = 6;
const FOOTER_BYTES: usize = STRUCT_HEADER_BYTES + 4;

const OBJECT_BEGIN: u8 = 3;
const DATA: u8 = 5;
const ATTRS: u8 = 6;
const OMAP_HEADER: u8 = 7;
const OMAP: u8 = 8;

/// A namespace and an object name.
pub(crate) type Name = (String, String);

fn bytes(input: &mut Bytes) -> Bytes {
    let len = input.get_u32_le();
    input.split_to(len as usize)
}

fn string(input: &mut Bytes) -> String {
    String::from_utf8(bytes(input).to_vec()).unwrap()
}

fn pairs(mut input: Bytes) -> Vec<(String, Bytes)> {
    (0..input.get_u32_le()).map(|_| (string(&mut input), bytes(&mut input))).collect()
}

/// Decodes the start of a `ghobject_t`.
fn name(mut input: Bytes) -> Name {
    const SNAPSHOT_HASH_AND_MAX_BYTES: usize = 8 + 4 + 1;
    input.advance(STRUCT_HEADER_BYTES);
    let (_locator, name) = (string(&mut input), string(&mut input));
    input.advance(SNAPSHOT_HASH_AND_MAX_BYTES);
    (string(&mut input), name)
}

/// The objects of an xz-compressed export.
pub(crate) fn read(path: &Path) -> BTreeMap<Name, Object> {
    let unpacked = Command::new("xz").args(["--decompress", "--stdout"]).arg(path).output().expect("xz");
    assert!(unpacked.status.success(), "{}: {unpacked:?}", path.display());
    let mut input = Bytes::from(unpacked.stdout).split_off(FILE_HEADER_BYTES);
    let mut objects: Vec<(Name, Object)> = Vec::new();
    while input.has_remaining() {
        input.advance(STRUCT_HEADER_BYTES);
        let (kind, size) = (input.get_u32_le().to_le_bytes()[2], input.get_u64_le());
        if size == 0 {
            continue;
        }
        let mut section = input.split_to(size as usize).split_off(STRUCT_HEADER_BYTES);
        input.advance(FOOTER_BYTES);
        if kind == OBJECT_BEGIN {
            objects.push((name(section), Object::default()));
            continue;
        }
        let (_, object) = objects.last_mut().expect("an object begins before its content");
        match kind {
            DATA => {
                let (offset, _len) = (section.get_u64_le(), section.get_u64_le());
                assert_eq!(offset, object.data.len() as u64, "data comes in order");
                object.data = [&object.data[..], &bytes(&mut section)].concat().into();
            }
            // The OSD stores a client's xattr names with a leading underscore, which is stripped here.
            ATTRS => object
                .xattrs
                .extend(pairs(section).into_iter().map(|(key, value)| (key[1..].to_owned(), value))),
            OMAP => object.omap.extend(pairs(section)),
            OMAP_HEADER => {}
            _ => panic!("{}: unknown section {kind}", path.display()),
        }
    }
    objects.into_iter().collect()
}
