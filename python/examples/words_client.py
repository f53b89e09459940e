"""Calls the endpoint of words.py."""

import asyncio

import starling


async def main() -> None:
    async for word in starling.call("examples/text/words", "hello out there", wait_for_ready=True):
        print(word)


if __name__ == "__main__":
    asyncio.run(main())
