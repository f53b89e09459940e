//! Parses a Messages request into a [`ChatRequest`].

use serde_json::json;

use super::content;
use super::encoder::{MessagesAdapter, ThinkingDisplay};
use super::tool_list::ToolList;
use crate::RequestLimits;
use crate::api::translate::chat_builder::ChatBuilder;
use crate::api::translate::field_paths::FieldPaths;
use crate::api::translate::{Result, reject_field, require_direct_caller, take_objects};
use crate::chat::request::ChatRequest;
use crate::chat::request::extensions::REASONING_BUDGET_FIELD;
use crate::chat::request::template_params::set_reasoning_switch;
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::ValueBudget;
use crate::error::RequestError;

/// A parsed Messages request.
pub(crate) struct MessagesRequest {
    pub(crate) chat: ChatRequest,
    pub(super) paths: FieldPaths,
    pub(super) adapter: MessagesAdapter,
}

pub(crate) fn translate(
    body: &[u8],
    limits: &RequestLimits,
) -> Result<MessagesRequest, RequestError> {
    let mut fields = FieldReader::parse(body, &ValueBudget::new(limits.max_json_values))?;
    for field in ["mcp_servers", "container"] {
        reject_field(&mut fields, field, "; run tools in the client")?;
    }
    reject_field(&mut fields, "thread", "; send the whole conversation")?;
    reject_field(&mut fields, "compaction", "; ask the model for a summary")?;
    if fields.peek("resumption")["type"] == "enabled" {
        reject_field(
            &mut fields,
            "resumption",
            "; send the answer so far as the last message",
        )?;
    }

    // Chat Completions has these fields too, with other values.
    fields.take("service_tier");
    fields.take("metadata");

    let mut chat = ChatBuilder::default();
    let mut tools = ToolList::new(take_objects(&mut fields, "tools")?);
    // Messages may override this.
    translate_output_config(&mut fields, &mut chat)?;
    content::translate_conversation(&mut fields, &mut tools, &mut chat)?;
    apply_context_edits(&mut fields, &mut chat)?;
    if chat.ends_with_assistant_text() {
        chat.set("continue_final_message", true, "messages");
        chat.set("add_generation_prompt", false, "messages");
    }

    let max_tokens = fields.peek("max_tokens").as_u64();
    chat.set_from("stop", &mut fields, "stop_sequences");
    for tool in tools.into_offered() {
        translate_tool(tool, &mut chat)?;
    }
    if let Some(choice) = fields.object("tool_choice")? {
        translate_tool_choice(choice, &mut chat)?;
    }

    let display = translate_thinking(&mut fields, &mut chat)?;

    let (mut chat, paths) = chat.finish(fields, limits)?;
    // The API defines the thinking budget as a target, not as a limit.
    chat.revision_policy.is_budget_optional = true;
    Ok(MessagesRequest {
        chat,
        paths,
        adapter: MessagesAdapter {
            max_tokens,
            display,
        },
    })
}

fn apply_context_edits(fields: &mut FieldReader, chat: &mut ChatBuilder) -> Result {
    let Some(mut management) = fields.object("context_management")? else {
        return Ok(());
    };

    for mut edit in take_objects(&mut management, "edits")? {
        if !edit
            .required("type", FieldReader::string)?
            .starts_with("clear_thinking_")
        {
            let rule = "must be \"clear_thinking_20251015\"; make other edits in the client";
            return Err(edit.invalid("type", rule));
        }
        if edit.peek("keep") == "all" || edit.peek("keep")["type"] == "all" {
            continue;
        }
        let num_turns = match edit.object("keep")? {
            Some(mut keep) => keep.integer("value", 1, i32::MAX.into())?,
            None => None,
        };
        chat.keep_reasoning(num_turns.unwrap_or(1) as usize);
    }
    management.finish(&[])
}

fn translate_tool(mut tool: FieldReader, chat: &mut ChatBuilder) -> Result {
    if tool.string("type")?.is_some_and(|kind| kind != "custom") {
        let rule = "must be \"custom\": this server has no built-in tools";
        return Err(tool.invalid("type", rule));
    }
    require_direct_caller(&mut tool)?;

    let mut description = tool.string("description")?;
    for example in tool.list("input_examples")?.unwrap_or_default() {
        *description.get_or_insert_default() += &format!("\nExample input: {example}");
    }

    let function = json!({
        "name": tool.take("name"),
        "description": description,
        "parameters": tool.take("input_schema"),
        "strict": tool.take("strict"),
    });
    let path = chat.add_tool(function, tool.path());
    chat.paths
        .insert(path + ".parameters", tool.field_path("input_schema"));
    tool.finish(&[])
}

fn translate_tool_choice(mut choice: FieldReader, chat: &mut ChatBuilder) -> Result {
    let translated = match choice.required("type", FieldReader::string)?.as_str() {
        mode @ ("auto" | "none") => mode.into(),
        "any" => "required".into(),
        "tool" => json!({"type": "function", "function": {"name": choice.take("name")}}),
        _ => return Err(choice.invalid("type", "must be one of auto, any, tool, none")),
    };
    chat.set_tool_choice(translated);
    if choice.boolean("disable_parallel_tool_use")? == Some(true) {
        chat.set("parallel_tool_calls", false, "tool_choice");
    }
    choice.finish(&[])
}

fn translate_thinking(fields: &mut FieldReader, chat: &mut ChatBuilder) -> Result<ThinkingDisplay> {
    const KWARGS: &str = "chat_template_kwargs";
    let Some(mut thinking) = fields.object("thinking")? else {
        return Ok(ThinkingDisplay::Text);
    };
    let enabled = match thinking.required("type", FieldReader::string)?.as_str() {
        "enabled" | "adaptive" => true,
        // Templates cannot limit reasoning to the turns after a tool result.
        "disabled" | "between_tools" => false,
        _ => return Err(thinking.invalid("type", "must be one of enabled, adaptive, disabled")),
    };
    let kwargs = fields.object(KWARGS)?.map(FieldReader::into_unread);
    let mut kwargs = kwargs.unwrap_or_default();
    set_reasoning_switch(&mut kwargs, enabled);
    chat.set(KWARGS, kwargs, KWARGS);

    // A budget that leaves no room for an answer has no effect, but would prevent migration.
    let max_tokens = fields.peek("max_tokens").as_i64().unwrap_or(i64::MAX);
    if let Some(budget) = thinking.integer("budget_tokens", 0, i64::MAX)?
        && enabled
        && budget < max_tokens.saturating_sub(1)
    {
        let source = thinking.field_path("budget_tokens");
        chat.set(REASONING_BUDGET_FIELD, budget, &source);
    }

    let display = match thinking.string("display")?.as_deref() {
        None | Some("summarized") => ThinkingDisplay::Text,
        // The last two show only short notes beside the reasoning, and open models write none.
        Some("omitted" | "updates" | "titles") => ThinkingDisplay::Omitted,
        Some(_) => {
            let rule = "must be one of summarized, omitted, updates, titles";
            return Err(thinking.invalid("display", rule));
        }
    };
    thinking.finish(&[]).map(|()| display)
}

fn translate_output_config(fields: &mut FieldReader, chat: &mut ChatBuilder) -> Result {
    // `output_format` is the beta name of `output_config.format`.
    let mut format = fields.object("output_format")?;
    if let Some(mut config) = fields.object("output_config")? {
        chat.set_from("reasoning_effort", &mut config, "effort");
        format = config.object("format")?.or(format);
        config.finish(&[("task_budget", "; state the budget in the system prompt")])?;
    }
    let Some(mut format) = format else {
        return Ok(());
    };
    if format.required("type", FieldReader::string)? != "json_schema" {
        return Err(format.invalid("type", "must be \"json_schema\""));
    }
    let json_schema = json!({"name": "output", "schema": format.take("schema"), "strict": true});
    chat.set_json_schema(json_schema, format.path());
    format.finish(&[])
}
