"""Chat requests that exercise the branches of real chat templates."""

import json
from typing import Any


def message(role: str, content: str | None, **fields: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **fields}


def tool(name: str, **properties: dict[str, Any]) -> dict[str, Any]:
    parameters = {"type": "object", "properties": properties, "required": list(properties)[:1]}
    function = {"name": name, "description": TOOL_DESCRIPTION, "parameters": parameters}
    return {"type": "function", "function": function}


def tool_round(*arguments: object, content: str | None = None, **fields: Any) -> list[Any]:
    calls = [
        {
            "id": f"call0000{index}",
            "type": "function",
            "function": {"name": "search", "arguments": json.dumps(value, ensure_ascii=False)},
        }
        for index, value in enumerate(arguments)
    ]
    results = [message("tool", '{"hits": "3 €"}', tool_call_id=call["id"]) for call in calls]
    return [message("assistant", content, tool_calls=calls, **fields), *results]


TOOL_DESCRIPTION = "Queries the catalog"
TOOLS = [
    tool(
        "search",
        query={"type": "string", "description": 'Words, <b> & "phrases" – it\'s free text'},
        order={"type": "string", "enum": ["new", "old"], "default": "new"},
        score={"type": "number", "minimum": 1e-7, "maximum": 1e21, "default": 1.0},
        exact={"type": "boolean", "default": False},
        page={"anyOf": [{"type": "integer"}, {"type": "null"}], "default": None},
        shelf={"type": ["string", "null"]},
        tags={"type": "array", "items": {"type": "string"}},
        extras={"type": "array"},
        Range={"type": "object", "properties": {"to": {"type": "integer"}}, "required": ["to"]},
    ),
    tool("refresh"),
]
QUERY = "lighthouses"
SIMPLE = {"query": QUERY}
NESTED = {
    "query": ' a\n\t"b" \\ <é>\n',
    "score": 2.5e-5,
    "exact": True,
    "page": None,
    "tags": ["it's", "no\u00a0break"],
    "Range": {"to": -3, "open": False, "steps": []},
}

QUESTION = "Any books on 灯台?"
SYSTEM = message("system", "You are a librarian.")
USER = message("user", QUESTION)
ANSWER = message("assistant", "Three 📚")
FOLLOW_UP = message("user", " \n Which is <eos> the newest?\x1f\n")
REASONING = {"reasoning_content": "\nCheck the catalog.\n"}

CONVERSATIONS: dict[str, dict[str, Any]] = {
    "one turn": {"messages": [USER]},
    "several turns": {"messages": [SYSTEM, USER, ANSWER, FOLLOW_UP]},
    "past reasoning": {
        "messages": [USER, ANSWER | REASONING, FOLLOW_UP],
        "chat_template_kwargs": {"enable_thinking": False, "thinking": False},
    },
    "inline reasoning": {"messages": [USER, message("assistant", "<think>a</think>\n\nb"), USER]},
    "tools": {"messages": [SYSTEM, USER], "tools": TOOLS},
    "call after reasoning": {
        "messages": [USER, *tool_round(SIMPLE, **REASONING)],
        "tools": TOOLS[1:],
        "chat_template_kwargs": {"enable_thinking": True, "thinking": True},
    },
    "consecutive calls": {
        "messages": [USER, *tool_round(SIMPLE, content="One moment."), *tool_round(NESTED)],
    },
    "parallel calls": {"messages": [USER, *tool_round(SIMPLE, {}), ANSWER, FOLLOW_UP]},
}
