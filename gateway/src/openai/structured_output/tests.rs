//! Each way of asking for a form, and what is said of a wrong one.

use serde_json::json;

use super::*;

fn asked(body: &Value) -> Read {
    let mut fields = Fields::parse(body.to_string().as_bytes(), &ValueBudget::new(usize::MAX)).expect("an object");
    let asked = read(&mut fields)?;
    fields.finish(&[]).expect("all is read");
    Ok(asked)
}

#[test]
fn every_way_of_asking_gives_its_guide_and_the_name_of_its_field() {
    let schema = json!({"type": "object", "properties": {"b": {"type": "string"}, "a": {"type": "integer"}}});
    let guide = Guide::Schema(schema.to_string());
    assert!(schema.to_string().find("\"b\"") < schema.to_string().find("\"a\""), "properties keep their order");
    let described = json!({"name": "a_b-1", "description": "d", "strict": true, "schema": schema});
    let choice = Guide::Choice(vec!["a".to_owned(), "b".to_owned()]);
    let grammar = Guide::Grammar("start: \"a\"".to_owned());
    for (body, guide, field) in [
        (
            json!({"response_format": {"type": "json_schema", "json_schema": described}}),
            &guide,
            "response_format.json_schema.schema",
        ),
        (json!({"response_format": {"type": "json_object"}}), &Guide::Object, "response_format"),
        (json!({"structured_outputs": {"json": schema}}), &guide, "structured_outputs.json"),
        (json!({"structured_outputs": {"regex": "a+"}}), &Guide::Regex("a+".to_owned()), "structured_outputs.regex"),
        (json!({"structured_outputs": {"choice": ["a", "b"]}}), &choice, "structured_outputs.choice"),
        (json!({"structured_outputs": {"grammar": "start: \"a\""}}), &grammar, "structured_outputs.grammar"),
        (json!({"structured_outputs": {"json_object": true}}), &Guide::Object, "structured_outputs.json_object"),
        (json!({"guided_json": schema}), &guide, "guided_json"),
        (json!({"guided_json": schema.to_string()}), &guide, "guided_json"),
        (json!({"guided_regex": "a+"}), &Guide::Regex("a+".to_owned()), "guided_regex"),
        (json!({"guided_choice": ["a", "b"]}), &choice, "guided_choice"),
        (json!({"guided_grammar": "start: \"a\""}), &grammar, "guided_grammar"),
    ] {
        assert_eq!(asked(&body), Ok(Some(Asked { guide: guide.clone(), field })), "{body}");
    }
    for body in [json!({}), json!({"response_format": {"type": "text"}}), json!({"guided_json": null})] {
        assert_eq!(asked(&body), Ok(None), "{body}");
    }
}

#[test]
fn what_is_wrong_is_named_with_the_fields_around_it() {
    let format = |described: Value| json!({"response_format": {"type": "json_schema", "json_schema": described}});
    for (body, param) in [
        (json!({"response_format": "json"}), "response_format"),
        (json!({"response_format": {}}), "response_format.type"),
        (json!({"response_format": {"type": "xml"}}), "response_format.type"),
        (json!({"response_format": {"type": "json_object", "x": 1}}), "response_format.x"),
        (json!({"response_format": {"type": "json_schema"}}), "response_format.json_schema"),
        (format(json!({"schema": {}})), "response_format.json_schema.name"),
        (format(json!({"name": "a b", "schema": {}})), "response_format.json_schema.name"),
        (format(json!({"name": "a"})), "response_format.json_schema.schema"),
        (format(json!({"name": "a", "schema": 5})), "response_format.json_schema.schema"),
        (format(json!({"name": "a", "schema": {}, "strict": "yes"})), "response_format.json_schema.strict"),
        (json!({"structured_outputs": {}}), "structured_outputs"),
        (json!({"structured_outputs": {"regex": "a", "json": {}}}), "structured_outputs"),
        (json!({"structured_outputs": {"structural_tag": {}}}), "structured_outputs.structural_tag"),
        (json!({"structured_outputs": {"regex": 5}}), "structured_outputs.regex"),
        (json!({"guided_choice": []}), "guided_choice"),
        (json!({"guided_choice": [5]}), "guided_choice"),
        (json!({"guided_json": "{"}), "guided_json"),
        (json!({"guided_regex": "a".repeat(100_000)}), "guided_regex"),
        (json!({"guided_regex": "a", "response_format": {"type": "json_object"}}), "guided_regex"),
    ] {
        assert_eq!(asked(&body).expect_err("refused").param(), Some(param), "{body}");
    }
}

#[test]
fn a_workers_refusal_bears_the_clients_name() {
    let refusal = |param: Option<&str>| GenerateError::Invalid {
        message: "`guide` cannot be followed: why".to_owned(),
        param: param.map(str::to_owned),
    };
    let message = "`guided_json` cannot be followed: why".to_owned();
    let error = GenerateError::Invalid { message, param: Some("guided_json".to_owned()) };
    assert_eq!(named(refusal(Some("guide")), Some("guided_json")), error);
    assert_eq!(named(refusal(None), Some("guided_json")), error);
    assert_eq!(named(refusal(Some("prompt")), Some("guided_json")), refusal(Some("prompt")));
    assert_eq!(named(refusal(None), None), refusal(None));
}
