//! The JSON Schema of the spec, for editors. It accepts every file that `lus apply` accepts, and rejects the mistakes that
//! a schema can express. References between entries, and the state of the cluster, are left to `lus apply`.

mod pattern;
mod rules;
mod values;

use serde_json::{Map, Value, json};

use crate::fields::PROTECTIONS;
use crate::keys::{Kind, Object, SPEC};

/// The named parts of the schema.
#[derive(Default)]
struct Definitions {
    objects: Map<String, Value>,
    values: Map<String, Value>,
}

/// Returns the schema, in draft 7, which editors support best.
pub fn schema() -> Value {
    let mut definitions = Definitions::default();
    let mut root = mapping(&SPEC, &mut definitions);
    root["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    root["title"] = json!("LUS spec");
    root["definitions"] = definitions.objects.into();
    root["$defs"] = definitions.values.into();
    root
}

fn mapping(object: &Object, definitions: &mut Definitions) -> Value {
    let mut properties = Map::new();
    let mut patterns = Map::from_iter([("^(x[-_]|<<$)".to_owned(), json!(true))]);
    for (key, kind, description) in object.keys {
        let mut forms = forms(kind, definitions);
        forms.extend((!PROTECTIONS.contains(key)).then(|| json!({"type": "null"})));
        if key.contains('_') {
            patterns.insert(format!("^{}$", key.replace('_', "[-_]")), json!({"anyOf": forms}));
        }
        properties.insert((*key).to_owned(), json!({"description": description, "anyOf": forms}));
    }
    let mut schema = json!({
        "type": "object",
        "properties": properties,
        "patternProperties": patterns,
        "additionalProperties": false,
    });
    let mut rules = rules::of(object);
    rules.extend(object.has_short_form.then(|| rules::has(object.keys[0].0)));
    if !rules.is_empty() {
        // A merge key that the YAML reader has not resolved can supply any other key.
        schema["if"] = json!({"required": ["<<"]});
        schema["else"] = json!({"allOf": rules});
    }
    schema
}

/// The ways to write a value.
fn forms(kind: &Kind, definitions: &mut Definitions) -> Vec<Value> {
    match kind {
        Kind::Scalar(scalar) => {
            let (name, schema) = values::schema(*scalar);
            let reference = json!({"$ref": format!("#/$defs/{name}")});
            definitions.values.insert(name, schema);
            vec![reference]
        }
        Kind::Word(words) => vec![json!({"enum": words})],
        Kind::OrNone(kind) => [forms(kind, definitions), vec![values::none()]].concat(),
        Kind::List(item) | Kind::Set(item) => {
            let item = forms(item, definitions);
            let mut list = json!({"type": "array", "items": {"anyOf": item}});
            if matches!(kind, Kind::Set(_)) {
                list["uniqueItems"] = json!(true);
            }
            [vec![list], item].concat()
        }
        Kind::Nested(object) => {
            let name = object.what.trim_start_matches("a ").replace(' ', "_").to_lowercase();
            let schema = mapping(object, definitions);
            let mut all = vec![json!({"$ref": format!("#/definitions/{name}")})];
            definitions.objects.insert(name, schema);
            if object.has_short_form {
                all.extend(forms(&object.keys[0].1, definitions));
            }
            all
        }
    }
}
