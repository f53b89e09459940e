//! Templates of the kinds there are, and what becomes of a conversation with tools.

use super::*;

/// Knows neither tools nor calls, as that of SmolLM2.
const PLAIN: &str = "{% for m in messages %}[{{ m['role'] }}]{{ m['content'] }}{% endfor %}";
/// Joins arguments to text, and wants text in every turn.
const TEXTS: &str = "{% for t in tools or [] %}{{ t | tojson }}{% endfor %}{% for m in messages %}[{{ m['role'] }}]{{ '' + m['content'] }}\
{% for c in m.tool_calls or [] %}{{ '[TOOL_CALLS]' + c.function.name + '[ARGS]' + c.function.arguments }}{% endfor %}{% endfor %}";
/// Writes calls in a way of its own.
const OTHER: &str = "{{ tools | tojson }}{% for m in messages %}{% for c in m.tool_calls or [] %}\
<<{{ c.function.name }}:{{ c.function.arguments | tojson }}>>{% endfor %}{% endfor %}";

fn template(source: &str) -> (ChatTemplate, Habits) {
    let template = ChatTemplate::new(source, None, None, Default::default()).expect("compiles");
    let habits = Habits::of(&template, source);
    (template, habits)
}

fn conversation() -> Conversation {
    let call = |id: &str| json!({"id": id, "type": "function", "function": {"name": "f", "arguments": {"a": 1}}});
    let messages = vec![
        json!({"role": "system", "content": "Be brief."}),
        json!({"role": "user", "content": "hi"}),
        json!({"role": "assistant", "content": null, "tool_calls": [call("1"), call("2")]}),
        json!({"role": "tool", "content": "x", "tool_call_id": "1"}),
        json!({"role": "tool", "content": "y", "tool_call_id": "2"}),
    ];
    let tools = vec![json!({"type": "function", "function": {"name": "f", "parameters": {}}})];
    Conversation { messages, tools, variables: Json::Null }
}

fn rendered(source: &str) -> String {
    let (template, habits) = template(source);
    let mut conversation = conversation();
    habits.fit(&mut conversation, habits.format.expect("a known format"));
    template.render(&conversation, 0).expect("renders")
}

#[test]
fn habits_are_learnt_from_what_a_template_renders() {
    let habits = |source| template(source).1;
    assert_eq!(habits(PLAIN), Habits { lists_tools: false, calls: None, format: Some(ToolFormat::Hermes) });
    let calls = Some(CallForm { text: true, empty: true });
    assert_eq!(habits(TEXTS), Habits { lists_tools: true, calls, format: Some(ToolFormat::Mistral) });
    assert_eq!(habits(OTHER).format, None);
    let calls = Some(CallForm { text: false, empty: false });
    let known = Habits { lists_tools: true, calls, format: Some(ToolFormat::Hermes) };
    assert_eq!(habits(crate::fixtures::TEMPLATE), known);
}

#[test]
fn req_06_a_template_without_a_place_for_tools_shows_them_in_turns_that_it_has() {
    let shown = rendered(PLAIN);
    let call = "<tool_call>\n{\"name\": \"f\", \"arguments\": {\"a\": 1}}\n</tool_call>";
    assert!(shown.starts_with("[system]Be brief.\n\nYou can call these tools."), "{shown}");
    assert!(shown.contains("{\"name\": \"f\", \"parameters\": {}}"), "{shown}");
    let turns = format!(
        "[user]hi[assistant]{call}\n{call}[user]<tool_response>\nx\n</tool_response>\n<tool_response>\ny\n</tool_response>"
    );
    assert!(shown.ends_with(&turns), "{shown}");
}

#[test]
fn req_06_arguments_are_given_as_the_template_takes_them() {
    let shown = rendered(TEXTS);
    let call = "[TOOL_CALLS]f[ARGS]{\"a\": 1}";
    assert!(shown.ends_with(&format!("[user]hi[assistant]{call}{call}[tool]x[tool]y")), "{shown}");
}
