//! Tests for parsing structured output options.

use serde_json::json;

use super::*;

fn parse_body(body: &Value) -> ParseResult {
    let mut fields = FieldReader::parse(body.to_string().as_bytes(), &ValueBudget::new(usize::MAX))
        .expect("an object");
    let requested = parse(&mut fields)?;
    fields.finish(&[]).expect("no unread fields");
    Ok(requested)
}

#[test]
fn every_option_yields_its_constraint_and_field_path() {
    let schema = json!({"type": "object", "properties": {"b": {"type": "string"}, "a": {"type": "integer"}}});
    let constraint = StructuredOutput::Schema(schema.to_string());
    assert!(
        schema.to_string().find("\"b\"") < schema.to_string().find("\"a\""),
        "properties keep their order"
    );

    let json_schema =
        json!({"name": "a_b-1", "description": "d", "strict": true, "schema": schema});
    let choice = StructuredOutput::Choice(vec!["a".to_owned(), "b".to_owned()]);
    let grammar = StructuredOutput::Grammar("start: \"a\"".to_owned());

    for (body, constraint, field) in [
        (
            json!({"response_format": {"type": "json_schema", "json_schema": json_schema}}),
            &constraint,
            "response_format.json_schema.schema",
        ),
        (
            json!({"response_format": {"type": "json_object"}}),
            &StructuredOutput::Object,
            "response_format",
        ),
        (
            json!({"structured_outputs": {"json": schema}}),
            &constraint,
            "structured_outputs.json",
        ),
        (
            json!({"structured_outputs": {"regex": "a+"}}),
            &StructuredOutput::Regex("a+".to_owned()),
            "structured_outputs.regex",
        ),
        (
            json!({"structured_outputs": {"choice": ["a", "b"]}}),
            &choice,
            "structured_outputs.choice",
        ),
        (
            json!({"structured_outputs": {"grammar": "start: \"a\""}}),
            &grammar,
            "structured_outputs.grammar",
        ),
        (
            json!({"structured_outputs": {"json_object": true}}),
            &StructuredOutput::Object,
            "structured_outputs.json_object",
        ),
        (json!({"guided_json": schema}), &constraint, "guided_json"),
        (
            json!({"guided_json": schema.to_string()}),
            &constraint,
            "guided_json",
        ),
        (
            json!({"guided_regex": "a+"}),
            &StructuredOutput::Regex("a+".to_owned()),
            "guided_regex",
        ),
        (
            json!({"guided_choice": ["a", "b"]}),
            &choice,
            "guided_choice",
        ),
        (
            json!({"guided_grammar": "start: \"a\""}),
            &grammar,
            "guided_grammar",
        ),
    ] {
        assert_eq!(
            parse_body(&body),
            Ok(Some(StructuredOutputParam {
                constraint: constraint.clone(),
                field
            })),
            "{body}"
        );
    }

    for body in [
        json!({}),
        json!({"response_format": {"type": "text"}}),
        json!({"guided_json": null}),
    ] {
        assert_eq!(parse_body(&body), Ok(None), "{body}");
    }
}

#[test]
fn errors_name_the_field_path() {
    let format = |json_schema: Value| json!({"response_format": {"type": "json_schema", "json_schema": json_schema}});

    for (body, param) in [
        (json!({"response_format": "json"}), "response_format"),
        (json!({"response_format": {}}), "response_format.type"),
        (
            json!({"response_format": {"type": "xml"}}),
            "response_format.type",
        ),
        (
            json!({"response_format": {"type": "json_schema"}}),
            "response_format.json_schema",
        ),
        (
            format(json!({"schema": {}})),
            "response_format.json_schema.name",
        ),
        (
            format(json!({"name": "a b", "schema": {}})),
            "response_format.json_schema.name",
        ),
        (
            format(json!({"name": "a"})),
            "response_format.json_schema.schema",
        ),
        (
            format(json!({"name": "a", "schema": 5})),
            "response_format.json_schema.schema",
        ),
        (
            format(json!({"name": "a", "schema": {}, "strict": "yes"})),
            "response_format.json_schema.strict",
        ),
        (json!({"structured_outputs": {}}), "structured_outputs"),
        (
            json!({"structured_outputs": {"regex": "a", "json": {}}}),
            "structured_outputs",
        ),
        (
            json!({"structured_outputs": {"structural_tag": {}}}),
            "structured_outputs.structural_tag",
        ),
        (
            json!({"structured_outputs": {"regex": 5}}),
            "structured_outputs.regex",
        ),
        (json!({"guided_choice": []}), "guided_choice"),
        (json!({"guided_choice": [5]}), "guided_choice"),
        (json!({"guided_json": "{"}), "guided_json"),
        (json!({"guided_regex": "a".repeat(100_000)}), "guided_regex"),
        (
            json!({"guided_regex": "a", "response_format": {"type": "json_object"}}),
            "guided_regex",
        ),
    ] {
        assert_eq!(
            parse_body(&body).expect_err("rejected").param(),
            Some(param),
            "{body}"
        );
    }
}

#[test]
fn worker_errors_name_the_client_field() {
    let rejection = |param: Option<&str>| GenerateError::Invalid {
        message: "`structured_output` is invalid: reason".to_owned(),
        param: param.map(str::to_owned),
    };
    let message = "`guided_json` is invalid: reason".to_owned();
    let error = GenerateError::Invalid {
        message,
        param: Some("guided_json".to_owned()),
    };

    assert_eq!(
        with_client_field_name(rejection(Some("structured_output")), Some("guided_json")),
        error
    );
    assert_eq!(
        with_client_field_name(rejection(None), Some("guided_json")),
        error
    );

    assert_eq!(
        with_client_field_name(rejection(Some("prompt")), Some("guided_json")),
        rejection(Some("prompt"))
    );
    assert_eq!(
        with_client_field_name(rejection(None), None),
        rejection(None)
    );
}
