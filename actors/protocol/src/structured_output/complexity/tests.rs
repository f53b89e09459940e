//! Tests each limit, and that the constraints of real applications are within all of them.

use serde_json::{Map, Value, json};

use super::ComplexityError::{self, *};
use crate::structured_output::StructuredOutput::{self, Grammar, Regex};
use crate::structured_output::schema::{Enforcement, JsonSchema};
use crate::structured_output::{Format, ValueSyntax};

fn object(count: usize, property: impl Fn(usize) -> Value) -> Value {
    let properties = (0..count).map(|index| (format!("p{index}"), property(index)));
    json!({"type": "object", "properties": Map::from_iter(properties)})
}

fn nest(levels: usize, wrap: impl Fn(Value) -> Value) -> Value {
    (0..levels).fold(json!({}), |inner, _| wrap(inner))
}

/// Returns a schema in which each definition refers to the previous one.
fn chain(links: usize, wrap: impl Fn(Value) -> Value) -> Value {
    let reference = |index: usize| json!({"$ref": format!("#/$defs/d{index}")});
    let mut schema = reference(links);
    schema["$defs"]["d0"] = json!({});
    for index in 0..links {
        schema["$defs"][format!("d{}", index + 1)] = wrap(reference(index));
    }
    schema
}

/// Returns every kind of constraint that can hold `schema`.
fn embed_schema(schema: &Value) -> [StructuredOutput; 3] {
    let value = Format::Value(
        JsonSchema::new(schema, Enforcement::Strict),
        ValueSyntax::Json,
    );
    [
        StructuredOutput::Schema(schema.to_string()),
        value.repeated().into(),
        Grammar(format!("start: %json {schema}")),
    ]
}

fn embed_regex(pattern: &str) -> Vec<StructuredOutput> {
    let mut constraints = vec![
        Regex(pattern.into()),
        Grammar(format!("start: /{pattern}/")),
    ];
    constraints.extend(embed_schema(&json!({"pattern": pattern})));
    constraints.extend(embed_schema(&json!({"patternProperties": {pattern: {}}})));
    constraints
}

fn assert_all(constraints: &[StructuredOutput], expected: Result<(), ComplexityError>) {
    for constraint in constraints {
        assert_eq!(
            constraint.check_complexity(),
            expected,
            "{:.200}",
            format!("{constraint:?}")
        );
    }
}

#[test]
fn expensive_schemas_are_rejected() {
    let mut counted = object(100, |_| json!({}));
    counted["maxProperties"] = 50.into();
    let union = json!({"anyOf": [{"type": "string"}, {"type": "null"}]});

    for (schema, error) in [
        (counted, Transitions),
        (object(400, |_| json!({})), Transitions),
        (json!({"prefixItems": vec![true; 400]}), Transitions),
        (nest(65, |inner| json!({"items": inner})), Nesting),
        (nest(65, |inner| json!({"not": inner})), Nesting),
        (chain(300, |next| next), Depth),
        (chain(30, |next| json!({"anyOf": [next, next]})), Size),
        (json!({"allOf": vec![union; 20]}), Size),
        (
            nest(3, |inner| json!({"items": inner, "minItems": 100})),
            Size,
        ),
        (json!({"minItems": 900_000}), Size),
        (
            json!({"minItems": 1_000, "items": {"$ref": "#/$defs/list"}, "$defs": {
                "list": {"minItems": 1_000, "items": {"$ref": "#/$defs/tree"}},
                "tree": {"items": {"$ref": "#/$defs/tree"}},
            }}),
            Size,
        ),
        (json!({"maxItems": 1e9}), Count("maxItems")),
        (
            object(20, |index| json!({"maxLength": 200 + index})),
            Positions,
        ),
        (json!({"type": ["array", "array"]}), DuplicateType),
    ] {
        assert_all(&embed_schema(&schema), Err(error));
    }
}

#[test]
fn references_cannot_hide_a_subschema() {
    let hidden = json!({"$anchor": "a", "pattern": "((a{1000}){1000}){1000}"});
    for schema in [
        json!({"$ref": "#//default", "default": hidden}),
        json!({"$ref": "#//default", "default": hidden, "": {"default": {}}}),
        json!({"$ref": "#/%65num/0", "enum": [hidden], "%65num": [{}]}),
        json!({"$ref": "#/default", "default": hidden}),
        json!({"$ref": "#a", "default": hidden}),
    ] {
        let reference = schema["$ref"].as_str().unwrap().to_owned();
        assert_all(&embed_schema(&schema), Err(Reference(reference)));
    }

    let rebased = json!({"items": {"$id": "urn:a", "$ref": "#/not"}, "not": {}});
    assert_all(&embed_schema(&rebased), Err(NestedId));
}

#[test]
fn expensive_patterns_are_rejected() {
    for (pattern, error) in [
        ("(".repeat(65) + &")".repeat(65), Nesting),
        ("((a{100}){100}){1,100}".to_owned(), Size),
        ("a{99999999999999999999}".to_owned(), Size),
        ("a".to_owned() + &"{1}".repeat(20_000), Positions),
        (".".repeat(3_000), Positions),
    ] {
        assert_all(&embed_regex(&pattern), Err(error));
    }
}

#[test]
fn expensive_grammars_are_rejected() {
    let rules = |count: usize, body: &str| -> String {
        let rule = |index| {
            format!(
                "r{index}: {}\n",
                body.replace('@', &format!("r{}", index + 1))
            )
        };
        (0..count).map(rule).collect()
    };

    for (text, error) in [
        (rules(300, "@"), Depth),
        (rules(30, "@ @"), Size),
        (rules(3, "@{1,100}"), Size),
        (rules(3, "@ ~ 1..100"), Size),
        (rules(1, &"(".repeat(65)), Nesting),
    ] {
        assert_all(
            &[Grammar(text.replace(':', " ::=")), Grammar(text)],
            Err(error),
        );
    }
    assert_all(&[Grammar(rules(1, &"[".repeat(65)))], Err(Nesting));
}

/// Returns `levels` times `open`, then `inner`, and then `levels` times `close`.
fn wrap(levels: usize, open: &str, inner: &str, close: &str) -> String {
    open.repeat(levels) + inner + &close.repeat(levels)
}

#[test]
fn every_way_to_nest_a_grammar_counts() {
    let ways: [fn(usize) -> String; 12] = [
        |levels| wrap(levels, "%lark { start: ", "\"a\"", " }"),
        |levels| wrap(levels, "%lark {\n// (\nstart: a\na: ", "\"a\"", "\n}"),
        |levels| wrap(levels / 2, "(%lark{start:", "\"a\"", "})"),
        |levels| wrap(levels, "list{", "a", "}"),
        |levels| wrap(levels, "(a::_ ", "a", ")"),
        |levels| wrap(levels, "[\"::=\" ", "a", "]"),
        |levels| wrap(levels, "[</a> ", "a", " </a>]"),
        |levels| wrap(levels, "(<#> ", "a", ")"),
        |levels| wrap(levels - 1, "(/))/ ", "a", ")"),
        |levels| format!("/{}/", wrap(levels, "[", "a", "]")),
        |levels| {
            let schema = nest(levels - 30, |inner| json!({"items": inner}));
            wrap(30, "(", &format!("%json {schema}"), ")")
        },
        |levels| {
            let pattern = wrap(levels - 31, "(", "a", ")");
            let schema = json!({"items": {"pattern": pattern}});
            wrap(30, "%lark { start: ", &format!("%json {schema}"), "}")
        },
    ];
    for way in ways {
        assert_all(&[Grammar(format!("start: {}", way(64)))], Ok(()));
        assert_all(&[Grammar(format!("start: {}", way(66)))], Err(Nesting));
    }

    let in_macro = |pattern: &str| [Grammar(format!("root ::= Regex({})", json!(pattern)))];
    assert_all(&in_macro(&wrap(63, "(", r"\(", ")")), Ok(()));
    assert_all(&in_macro(&wrap(64, "(", "a", ")")), Err(Nesting));

    let hidden = format!("# \r\"\nstart: {} # \"", wrap(65, "(", "a", ")"));
    assert_all(&[Grammar(hidden)], Err(CarriageReturn));
}

#[test]
fn rules_are_followed_whatever_their_heads_hold() {
    for head in ["[capture]", "[stop=\":\"]", ".-1", "::_", "{x}"] {
        let rules = |count: usize, body: fn(usize) -> String| {
            let rule = |index| format!("?r{index}{head}: {}\r\n", body(index + 1));
            [Grammar((0..count).map(rule).collect())]
        };
        assert_all(&rules(300, |next| format!("r{next}")), Err(Depth));
        assert_all(&rules(30, |next| format!("r{next} r{next}")), Err(Size));
        assert_all(&rules(300, |_| "\"a\" ~ 1".to_owned()), Ok(()));
    }
}

#[test]
fn embedded_constraints_multiply_with_their_repetitions() {
    for text in [
        "start: %json {\"minItems\": 1000} {1000}",
        "start: %lark { start: \"a\"{1000} }{1000}",
        "start: (\"a\"{+1000}){+1000}",
        "root ::= (\"a\"{\n1000}){\n1000}",
    ] {
        assert_all(&[Grammar(text.into())], Err(Size));
    }
}

#[test]
fn constraints_of_real_applications_are_accepted() {
    let uuid = "^[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[1-8][0-9a-fA-F]{3}-[0-9a-fA-F]{4}-[0-9a-fA-F]{12}$";
    let record = object(200, |_| json!({"pattern": uuid, "maxLength": 65_535}));
    let kinds = (0..30).map(|index| json!({"$ref": format!("#/properties/p{index}")}));
    let operand = json!({"anyOf": Vec::from_iter(kinds)});

    for schema in [
        json!({"items": record, "maxItems": 10_000}),
        object(30, |_| json!({"properties": {"operand": operand}})),
        json!({"properties": {"pattern": {"type": "string"}, "maxItems": {"default": 1e9}}}),
        json!({"enum": Vec::from_iter(0..5_000)}),
    ] {
        assert_all(&embed_schema(&schema), Ok(()));
    }

    assert_all(
        &embed_regex(r"^([a-z0-9-]{1,63}\.){1,127}\p{L}{2,63}\x{1000}$"),
        Ok(()),
    );
    let sum = "root ::= term ([-+] term)* # a sum (\nterm ::= [0-9]{1,9} | \"(\" root \")\"";
    let list = "start: \"[\" [item (\",\" item)*] \"]\" // (\nitem.2: /\\w+/i | start";
    assert_all(&[Grammar(sum.into()), Grammar(list.into())], Ok(()));
}
