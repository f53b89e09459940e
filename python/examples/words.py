"""An endpoint that streams the words of a text."""

from collections.abc import AsyncIterator

import starling


@starling.endpoint("examples/text/words", request_type=str)
async def words(text: str) -> AsyncIterator[str]:
    for word in text.split():
        yield word


if __name__ == "__main__":
    starling.run(words)
