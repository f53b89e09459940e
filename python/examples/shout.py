"""A model that repeats the last message in upper case."""

from collections.abc import AsyncIterator

import starling


@starling.model("shout")
async def shout(request: starling.GenerateRequest) -> AsyncIterator[str]:
    for word in request.messages[-1]["content"].split():
        yield f"{word.upper()}! "


if __name__ == "__main__":
    starling.run(shout)
