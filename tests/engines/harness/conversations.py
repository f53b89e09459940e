"""Generates chat requests, and the parts of a model's response to them."""

import json
import random
from typing import Any

WORDS = [
    "the",
    "café",
    "日本",
    "🙂",
    '"q"',
    "a<b",
    "\\n",
    "\n",
    "  ",
    "{x}",
    "42",
    "HALT here",
    "ok.",
]
PROPERTIES = {
    "text": {"type": "string", "description": "Any text, é."},
    "count": {"type": "integer", "minimum": 0},
    "tags": {"type": "array", "items": {"type": "string"}},
}
SCHEMA = {"type": "object", "properties": PROPERTIES, "required": ["text"]}
OPTIONS: dict[str, list[Any]] = {
    "temperature": [0, 0.25, 1],
    "top_p": [0.5],
    "top_k": [5],
    "presence_penalty": [0.5],
    "repetition_penalty": [1.25],
    "max_tokens": [7, 30, 500],
    "stop": [["HALT here"]],
    "reasoning_effort": ["low", "high", "none"],
    "chat_template_kwargs": [{"enable_thinking": False}, {"thinking": True}],
    "include_reasoning": [False],
    "response_format": [{"type": "json_object"}],
}
TOOL_OPTIONS: dict[str, list[Any]] = {
    "tool_choice": ["auto", "none", "required", {"type": "function", "function": {"name": "read"}}],
    "parallel_tool_calls": [False],
}


class Generator(random.Random):
    def text(self) -> str:
        return " ".join(["So", *self.choices(WORDS, k=self.randint(1, 8))])

    def calls(self) -> list[tuple[str, dict[str, Any]]]:
        optional: list[dict[str, Any]] = [{}, {"count": 3}, {"tags": ["a", "é"]}]
        names = ["read", "write"][: self.randint(1, 2)]
        return [(name, {"text": self.text()} | self.choice(optional)) for name in names]

    def request(self) -> dict[str, Any]:
        has_tools = self.random() < 0.6
        request = {"messages": self._messages(has_tools), **self._pick(OPTIONS, 0.1)}
        if has_tools:
            request["tools"] = [self._tool("read"), self._tool("write")]
            request |= self._pick(TOOL_OPTIONS, 0.25)
        if self.random() < 0.7:
            request |= {"stream": True, "stream_options": {"include_usage": True}}
        return request

    def _pick(self, options: dict[str, list[Any]], share: float) -> dict[str, Any]:
        return {name: self.choice(options[name]) for name in options if self.random() < share}

    def _tool(self, name: str) -> dict[str, Any]:
        function = self._pick({"parameters": [SCHEMA], "description": [self.text()]}, 0.9)
        function |= {"name": name} | self._pick(
            {"strict": [True, False], "defer_loading": [True]}, 0.1
        )
        return {"type": "function", "function": function}

    def _message(self, role: str, **fields: Any) -> dict[str, Any]:
        parts = [{"type": "text", "text": self.text()} for _ in range(self.randint(1, 2))]
        message = {"role": role, "content": parts if self.random() < 0.1 else self.text()}
        if role == "assistant":
            message |= self._pick({"reasoning": [self.text()]}, 0.2)
        return message | fields

    def _messages(self, has_tools: bool) -> list[dict[str, Any]]:
        roles = self.choices([[], ["system"], ["developer"]], [5, 5, 1])[0]
        messages = [self._message(role) for role in [*roles, "user"]]
        for turn in range(self.randint(0, 3)):
            if not has_tools or self.random() < 0.4:
                messages += [self._message("assistant"), self._message("user")]
                continue

            functions = [{"name": name, "arguments": json.dumps(it)} for name, it in self.calls()]
            calls = [
                {"id": f"call000{turn}{index}", "type": "function", "function": function}
                for index, function in enumerate(functions)
            ]
            messages.append(self._message("assistant", content=None, tool_calls=calls))
            messages += [self._message("tool", tool_call_id=call["id"]) for call in calls]
        return messages
