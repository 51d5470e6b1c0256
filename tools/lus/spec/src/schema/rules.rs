//! The rules that relate several keys of one mapping.

use lus_map::{FLOATING_PORTALS_MAX, MEMBERS_MAX};
use serde_json::{Value, json};

use super::values::{boolean, none, number, text, volatile_prefix};
use crate::keys::{self, Object};

/// The schemas that a mapping of `object` must satisfy besides those of its single keys.
pub(super) fn of(object: &Object) -> Vec<Value> {
    let is = |other: &Object| object.what == other.what;
    match () {
        () if is(&keys::SPEC) => vec![json!({"properties": {"portals": {"maxItems": FLOATING_PORTALS_MAX}}})],
        () if is(&keys::DISK) => disk(),
        () if is(&keys::LIMITS) => limits(),
        () if is(&keys::DISK_GROUP) => vec![json!({"properties": {"disks": {"maxItems": MEMBERS_MAX}}})],
        () if is(&keys::SCHEDULE) => {
            vec![has("every"), has("keep"), json!({"oneOf": [has("disk"), has("group")]})]
        }
        () if is(&keys::TARGET) => target(),
        () if is(&keys::HOST) => host(),
        () if is(&keys::CHAP) => vec![
            json!({"oneOf": [has("secret"), has("secret_file")]}),
            implies(has("mutual_secret"), not(has("mutual_secret_file"))),
        ],
        () => Vec::new(),
    }
}

fn disk() -> Vec<Value> {
    let state = |states: &[&str]| has_value("state", &json!({"enum": states}));
    let of_images = ["data_pool", "object_size", "features"]
        .map(has)
        .into_iter()
        .chain([state(&["released", "trashed"])]);
    vec![
        implies(has("second_wwn"), has("t10_id")),
        implies(has("stripe_count"), has("stripe_unit")),
        implies(has("stripe_unit"), json!({"allOf": [has("stripe_count"), has("object_size")]})),
        implies(state(&["trashed"]), has("image_id")),
        implies(has_value("name", &text(&format!("{}.*", volatile_prefix()))), not(any(of_images))),
    ]
}

fn limits() -> Vec<Value> {
    let is_set = not(any([json!({"type": "null"}), none()]));
    let rates =
        keys::LIMITS.keys.iter().filter(|(key, ..)| *key != "burst").map(|(key, ..)| has_value(key, &is_set));
    vec![implies(has_value("burst", &number(1, None, "s?")), any(rates))]
}

fn host() -> Vec<Value> {
    let unlisted = json!({"propertyNames": {"pattern": "^(name$|chap$|listed$|x[-_])"}});
    vec![
        implies(has_value("listed", &boolean(false)), unlisted),
        implies(has_value("tls", &boolean(false)), not(has("tls_key_file"))),
        not(has_value("tls_key_file", &text(".*NVMeTLSkey-1:.*"))),
    ]
}

/// The target's name decides its protocol.
fn target() -> Vec<Value> {
    let nqn = text(r"nqn\..*");
    let named = |name: &Value| any([name.clone(), has_value("name", name)]);
    let lun_zero = has_item("luns", &has_value("lun", &number(0, Some(0), "")));
    let not_for_nvme = [
        has_item(
            "hosts",
            &any([named(&text(r"(?!nqn\.).*")), has_value("register_by_name", &boolean(true))]),
        ),
        has_item("hosts", &lun_zero),
        has_item("groups", &lun_zero),
        lun_zero,
    ];
    let not_for_iscsi = [
        has_item("hosts", &any([named(&nqn), has_value("tls", &boolean(true)), has("tls_key_file")])),
        has_value("copy", &boolean(true)),
        has("serial"),
        has_value("model", &not(json!({"enum": [null, lus_map::nvme::MODEL_DEFAULT]}))),
    ];
    vec![
        json!({"if": has_value("name", &nqn), "then": not(any(not_for_nvme)), "else": not(any(not_for_iscsi))}),
    ]
}

/// A mapping in which `key` has a value. A key without one counts as omitted.
pub(super) fn has(key: &str) -> Value {
    has_value(key, &not(json!({"type": "null"})))
}

/// A mapping in which `key`, with `-` or `_` between its words, has a `value`.
fn has_value(key: &str, value: &Value) -> Value {
    let mut spellings = vec![String::new()];
    for (index, word) in key.split('_').enumerate() {
        let separators: &[&str] = if index == 0 { &[""] } else { &["_", "-"] };
        let longer = spellings
            .iter()
            .flat_map(|start| separators.iter().map(move |mark| format!("{start}{mark}{word}")));
        spellings = longer.collect();
    }
    any(spellings.iter().map(|key| json!({"type": "object", "required": [key], "properties": {key: value}})))
}

/// A mapping in which the list `key` has an `item`. A single item needs no brackets.
fn has_item(key: &str, item: &Value) -> Value {
    has_value(key, &any([item.clone(), json!({"type": "array", "contains": item})]))
}

fn implies(condition: Value, consequence: Value) -> Value {
    Value::from_iter([("if", condition), ("then", consequence)])
}

fn not(schema: Value) -> Value {
    Value::from_iter([("not", schema)])
}

fn any(schemas: impl IntoIterator<Item = Value>) -> Value {
    match <[Value; 1]>::try_from(Vec::from_iter(schemas)) {
        Ok([only]) => only,
        Err(several) => json!({"anyOf": several}),
    }
}
