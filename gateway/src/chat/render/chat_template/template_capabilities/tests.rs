//! Tests for template probing and conversation adaptation.

use super::*;

/// No tool support, like SmolLM2's template.
const PLAIN: &str = "{% for m in messages %}[{{ m['role'] }}]{{ m['content'] }}{% endfor %}";
/// Requires string arguments and non-null content.
const STRING_ARGUMENTS: &str = "{% for t in tools or [] %}{{ t | tojson }}{% endfor %}{% for m in messages %}[{{ m['role'] }}]{{ '' + m['content'] }}\
{% for c in m.tool_calls or [] %}{{ '[TOOL_CALLS]' + c.function.name + '[ARGS]' + c.function.arguments }}{% endfor %}{% endfor %}";
/// Uses an unsupported tool call format.
const CUSTOM_FORMAT: &str = "{{ tools | tojson }}{% for m in messages %}{% for c in m.tool_calls or [] %}\
<<{{ c.function.name }}:{{ c.function.arguments | tojson }}>>{% endfor %}{% endfor %}";

fn template(source: &str) -> (ChatTemplate, TemplateCapabilities) {
    let template = ChatTemplate::new(source, None, None, Default::default()).expect("compiles");
    let capabilities = TemplateCapabilities::probe(&template, source);
    (template, capabilities)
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
    Conversation {
        messages,
        tools,
        template_kwargs: Json::Null,
        ..Conversation::default()
    }
}

fn render(source: &str) -> String {
    let (template, capabilities) = template(source);
    let mut conversation = conversation();
    capabilities.adapt(
        &mut conversation,
        capabilities.format.expect("a known format"),
    );
    template.render_probe(&conversation).expect("renders")
}

#[test]
fn probing_detects_capabilities() {
    let capabilities = |source| template(source).1;
    assert_eq!(
        capabilities(PLAIN),
        TemplateCapabilities {
            lists_tools: false,
            call_style: None,
            rejects_user_after_tool: false,
            history_rules: HistoryRules::default(),
            format: Some(ToolFormat::Hermes)
        }
    );

    let call_style = Some(ToolCallStyle {
        string_arguments: true,
        requires_content: true,
    });
    assert_eq!(
        capabilities(STRING_ARGUMENTS),
        TemplateCapabilities {
            lists_tools: true,
            call_style,
            rejects_user_after_tool: false,
            history_rules: HistoryRules::default(),
            format: Some(ToolFormat::Mistral)
        }
    );

    assert_eq!(capabilities(CUSTOM_FORMAT).format, None);

    let call_style = Some(ToolCallStyle {
        string_arguments: false,
        requires_content: true,
    });
    let expected = TemplateCapabilities {
        lists_tools: true,
        call_style,
        rejects_user_after_tool: false,
        history_rules: HistoryRules::default(),
        format: Some(ToolFormat::Hermes),
    };
    assert_eq!(capabilities(crate::fixtures::TEMPLATE), expected);
}

#[test]
fn tools_are_inlined_for_templates_without_tool_support() {
    let prompt = render(PLAIN);
    let call = "<tool_call>\n{\"name\": \"f\", \"arguments\": {\"a\": 1}}\n</tool_call>";
    assert!(
        prompt.starts_with("[system]Be brief.\n\nYou can call these tools."),
        "{prompt}"
    );
    assert!(
        prompt.contains("{\"name\": \"f\", \"parameters\": {}}"),
        "{prompt}"
    );
    let turns = format!(
        "[user]hi[assistant]{call}\n{call}[user]<tool_response>\nx\n</tool_response>\n<tool_response>\ny\n</tool_response>"
    );
    assert!(prompt.ends_with(&turns), "{prompt}");
}

#[test]
fn arguments_are_converted_to_the_template_style() {
    let prompt = render(STRING_ARGUMENTS);
    let call = "[TOOL_CALLS]f[ARGS]{\"a\": 1}";
    assert!(
        prompt.ends_with(&format!("[user]hi[assistant]{call}{call}[tool]x[tool]y")),
        "{prompt}"
    );
}

#[test]
fn user_text_joins_the_tool_result_if_roles_must_alternate() {
    let alternating = "{% for m in messages %}{{ m.content }};\
        {{ raise_exception('no') if loop.previtem and m.role == loop.previtem.role }}{% endfor %}";
    for (source, expected) in [(alternating, "y\n\nmore"), (PLAIN, "[user]more")] {
        let (template, capabilities) = template(source);
        let mut conversation = conversation();
        let follow_up = json!({"role": "user", "content": "more"});
        conversation.messages.push(follow_up);
        capabilities.adapt(&mut conversation, ToolFormat::Hermes);
        let prompt = template.render_probe(&conversation).unwrap();
        assert!(prompt.contains(expected), "{prompt}");
    }
}
