//! Tests which strict schemas are left to XGrammar.

use serde_json::json;

use super::*;

fn closed(name: &str, property: &Value) -> Value {
    json!({
        "type": "object",
        "properties": {name: property},
        "required": [name],
        "additionalProperties": false,
    })
}

/// Returns `schema` in each place that can hold one.
fn embed(schema: &Value) -> [Value; 5] {
    [
        schema.clone(),
        closed("enum", schema),
        json!({"type": "array", "items": schema}),
        json!({"anyOf": [schema, {"type": "null"}]}),
        json!({"$ref": "#/definitions/a", "definitions": {"a": schema}}),
    ]
}

#[test]
fn keywords_that_vllm_gives_to_llguidance_are_deferred() {
    for (keyword, schema) in [
        ("multipleOf", json!({"type": "number", "multipleOf": 2})),
        ("multipleOf", json!({"type": "integer", "multipleOf": 2.5})),
        (
            "multipleOf",
            json!({"type": "integer", "multipleOf": 1_025}),
        ),
        (
            "multipleOf",
            json!({"type": "integer", "multipleOf": 5, "minimum": 0}),
        ),
        (
            "multipleOf",
            json!({"type": "integer", "multipleOf": 5, "minimum": 0, "maximum": 10_000}),
        ),
        (
            "maxLength",
            json!({"type": "string", "pattern": "^a+$", "maxLength": 3}),
        ),
        (
            "minLength",
            json!({"type": ["string", "null"], "format": "email", "minLength": 9}),
        ),
        (
            "allOf",
            json!({"allOf": [{"type": "string"}, {"minLength": 3}]}),
        ),
    ] {
        let refusal = Err(unsupported_keyword(keyword));
        for schema in embed(&schema) {
            assert_eq!(
                check_strict_or_defer(&schema),
                Ok(Some(keyword)),
                "{schema}"
            );
            assert_eq!(check_strict(&schema), refusal);
            assert_eq!(check_grammar(&format!("start: %json {schema}")), refusal);
        }

        let for_outlines = json!({"type": "object", "patternProperties": {"^a$": schema}});
        assert_eq!(check_strict_or_defer(&for_outlines).map(drop), refusal);
    }
}

#[test]
fn other_ignored_keywords_are_refused() {
    let open = |name: &str| json!({"type": "object", "properties": {name: {}}, "required": [name]});
    for (keyword, schema) in [
        ("not", json!({"type": "string", "not": {"const": "a"}})),
        ("minLength", json!({"minLength": 3})),
        ("multipleOf", json!({"multipleOf": 3})),
        (
            "format",
            json!({"type": "string", "format": "date", "pattern": "^2020"}),
        ),
        ("type", json!({"type": "string", "enum": ["a", null]})),
        (
            "type",
            json!({"type": "string", "anyOf": [{"const": "a"}, {"const": 1}]}),
        ),
        ("maxLength", json!({"enum": ["a", "bbb"], "maxLength": 1})),
        ("minimum", json!({"enum": [1, 5], "minimum": 3})),
        ("enum", json!({"const": "a", "enum": ["b"]})),
        (
            "anyOf",
            json!({"anyOf": [{"type": "string"}], "maxLength": 1}),
        ),
        (
            "anyOf",
            json!({"properties": {"a": {}}, "anyOf": [{"required": ["a"]}]}),
        ),
        (
            "oneOf",
            json!({"oneOf": [{"type": "integer"}, {"type": "number"}]}),
        ),
        (
            "oneOf",
            json!({"oneOf": [{"enum": ["a", "b"]}, {"const": "b"}]}),
        ),
        ("oneOf", json!({"oneOf": [open("a"), open("b")]})),
        ("required", json!({"type": "object", "required": ["a"]})),
        (
            "patternProperties",
            json!({"properties": {"a": {}}, "patternProperties": {"^a$": {}}}),
        ),
        (
            "patternProperties",
            json!({"type": "object", "patternProperties": {"a": {}, "b": {}}}),
        ),
        (
            "propertyNames",
            json!({"properties": {"b": {}}, "propertyNames": {"pattern": "^a$"}}),
        ),
    ] {
        for schema in embed(&schema) {
            let refusal = Err(unsupported_keyword(keyword));
            assert_eq!(check_strict_or_defer(&schema), refusal, "{schema}");
        }
    }
}

#[test]
fn schemas_of_common_generators_are_accepted() {
    let tagged = |tag: &str| {
        closed(
            "kind",
            &json!({"const": tag, "enum": [tag], "type": "string"}),
        )
    };
    for schema in [
        json!({}),
        json!({"type": "integer", "multipleOf": 1_024}),
        json!({"type": "integer", "multipleOf": 5, "minimum": 0, "maximum": 9_999}),
        json!({"type": "number", "exclusiveMinimum": 0, "maximum": 0.5}),
        json!({"type": "number", "enum": [1, 2.5], "minimum": 1}),
        json!({"type": "string", "format": "binary", "maxLength": 9}),
        json!({"type": "string", "pattern": "^a*$", "minLength": 0}),
        json!({"type": ["string", "null"], "enum": ["a", null], "minLength": 1, "maxLength": 9}),
        json!({"allOf": [{"type": "string"}], "description": "A text", "default": "a"}),
        json!({"type": "object", "oneOf": [tagged("cat"), tagged("dog")]}),
        json!({"oneOf": [{"const": "none"}, closed("a", &json!({})), closed("b", &json!({}))]}),
        json!({"oneOf": [{"type": "integer"}, {"type": "string"}]}),
        json!({"type": "object", "propertyNames": {"pattern": "^a"}, "additionalProperties": {}}),
        closed("multipleOf", &json!({"const": {"minLength": 1}})),
    ] {
        for schema in embed(&schema) {
            assert_eq!(check_strict(&schema), Ok(()), "{schema}");
        }
    }

    let node = closed(
        "children",
        &json!({"type": "array", "items": {"$ref": "#/$defs/node"}}),
    );
    let tree = json!({"type": "object", "$ref": "#/$defs/node", "$defs": {"node": node}});
    assert_eq!(check_strict(&tree), Ok(()));
}

#[test]
fn union_with_optional_tags_is_accepted_once_they_are_required() {
    let pet = |kind: &str, color: Value| {
        let properties = json!({"kind": {"const": kind, "default": kind}, "color": color});
        json!({"type": "object", "properties": properties})
    };
    let reference = |name: &str| json!({"$ref": format!("#/$defs/{name}")});
    let cats = json!({"oneOf": [reference("black"), reference("white")]});
    let mut schema = json!({
        "$defs": {
            "black": pet("cat", json!({"const": "black"})),
            "white": pet("cat", json!({"enum": ["white", "cream"]})),
            "dog": pet("dog", json!({"type": "string"})),
        },
        "properties": {"default": {"oneOf": [cats, reference("dog"), {"type": "null"}]}},
    });
    assert_eq!(check_strict(&schema), Err(unsupported_keyword("oneOf")));

    conjunction::require_tags(&mut schema);
    assert_eq!(check_strict(&schema), Ok(()));
    assert_eq!(
        schema["$defs"]["white"]["required"],
        json!(["color", "kind"])
    );
    assert_eq!(schema["$defs"]["dog"]["required"], json!(["kind"]));

    schema["$defs"]["black"]["properties"]["color"]["const"] = "cream".into();
    conjunction::require_tags(&mut schema);
    assert_eq!(check_strict(&schema), Err(unsupported_keyword("oneOf")));
}
