//! The JSON Schema of the spec, for editors. It checks keys and types; names and references are left to `lus apply`.

use serde_json::{Map, Value, json};

use crate::fields::PROTECTIONS;
use crate::keys::{Kind, Object, SPEC};

/// Returns the schema, in draft 7, which editors support best.
pub fn schema() -> Value {
    let mut definitions = Map::new();
    let mut root = mapping(&SPEC, &mut definitions);
    root["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    root["title"] = json!("LUS spec");
    root["definitions"] = definitions.into();
    root
}

fn mapping(object: &Object, definitions: &mut Map<String, Value>) -> Value {
    let properties = object.keys.iter().map(|(key, kind, description)| {
        let mut forms = forms(kind, definitions);
        forms.extend((!PROTECTIONS.contains(key)).then(|| json!({"type": "null"})));
        ((*key).to_owned(), json!({"description": description, "anyOf": forms}))
    });
    let mut schema = json!({
        "type": "object",
        "properties": Map::from_iter(properties),
        "patternProperties": {"^x[-_]": true},
        "additionalProperties": false,
    });
    if object.has_short_form {
        schema["type"] = json!(["object", "string"]);
        schema["required"] = json!([object.keys[0].0]);
    }
    schema
}

/// The ways to write a value. The parser reads each scalar as text, whatever its type in YAML.
fn forms(kind: &Kind, definitions: &mut Map<String, Value>) -> Vec<Value> {
    match kind {
        Kind::Text => vec![json!({"type": ["string", "number"]})],
        Kind::Boolean => {
            vec![json!({"type": ["boolean", "string"], "pattern": "^(true|false|yes|no|on|off)$"})]
        }
        Kind::Number => vec![json!({"type": ["integer", "string"], "minimum": 0, "pattern": "^[0-9]+$"})],
        Kind::Size => vec![json!({"type": "string", "pattern": "^[0-9]+ ?[A-Za-z]+$"})],
        Kind::Word(words) => vec![json!({"enum": words})],
        Kind::OrNone(kind) => [forms(kind, definitions), vec![json!({"const": "none"})]].concat(),
        Kind::List(item) => {
            let item = forms(item, definitions);
            [vec![json!({"type": "array", "items": {"anyOf": item}})], item].concat()
        }
        Kind::Nested(object) => {
            let name = object.what.trim_start_matches("a ").replace(' ', "_").to_lowercase();
            let schema = mapping(object, definitions);
            definitions.insert(name.clone(), schema);
            vec![json!({"$ref": format!("#/definitions/{name}")})]
        }
    }
}
