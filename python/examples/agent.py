"""A tool-using agent with one durable actor per conversation. The node needs --actor-store.

python agent.py host MODEL
python agent.py ask CONVERSATION TEXT
"""

import asyncio
import sys
import time
from typing import Any

import starling

TOOLS = [{"type": "function", "function": {"name": "unix_time"}}]


@starling.actor("agent", durable=True)
class Agent:
    state: list[dict[str, Any]]

    def __init__(self) -> None:
        self.state = []

    async def ask(self, text: str) -> str:
        model = starling.current_actor().model(sys.argv[2])
        self.state.append({"role": "user", "content": text})

        for _ in range(8):
            message = (await model.chat(self.state, tools=TOOLS))["choices"][0]["message"]
            self.state.append(message)
            if not message.get("tool_calls"):
                return str(message["content"])

            for call in message["tool_calls"]:
                now = str(int(time.time()))
                self.state.append({"role": "tool", "tool_call_id": call["id"], "content": now})
        raise RuntimeError("the model keeps calling tools")


async def ask(conversation: str, text: str) -> None:
    print(await starling.get_actor("agent", conversation).ask(text))


if len(sys.argv) < 3:
    sys.exit(__doc__)
elif sys.argv[1] == "host":
    starling.run(Agent)
else:
    asyncio.run(ask(*sys.argv[2:]))
