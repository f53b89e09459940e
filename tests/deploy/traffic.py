"""Usage: traffic.py API_KEY STREAM_TOKENS

Runs in a pod, and calls the Service with the OpenAI SDK until /tmp/stop exists. Retries are off and
connections are kept. Prints one line of JSON for each outcome.
"""

import json
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Thread

from openai import OpenAI

MODEL = "simulated"
MESSAGES = [{"role": "user", "content": "Hello"}]
DEADLINE = time.monotonic() + 1800


def connect() -> OpenAI:
    return OpenAI(
        base_url="http://starling:8000/v1", api_key=sys.argv[1], max_retries=0, timeout=60
    )


def report(kind: str, **fields: object) -> None:
    line = json.dumps({"kind": kind, "time": time.strftime("%T"), **fields})
    # One write keeps the lines of the threads apart.
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def attempt(kind: str, call: Callable[[], object]) -> None:
    start = time.monotonic()
    try:
        report(kind, result=call(), seconds=time.monotonic() - start)
    except Exception as error:
        report(kind, error=f"{error!r}, caused by {error.__cause__!r}")


def repeat(kind: str, call: Callable[[], object], pause: float, delay: float = 0) -> Thread:
    def loop() -> None:
        time.sleep(delay)
        while time.monotonic() < DEADLINE and not Path("/tmp/stop").exists():
            attempt(kind, call)
            time.sleep(pause)

    thread = Thread(target=loop)
    thread.start()
    return thread


def chat(client: OpenAI) -> str:
    """Returns the model version that answered."""
    response = client.chat.completions.with_raw_response.create(
        model=MODEL, messages=MESSAGES, max_tokens=1
    )
    assert response.parse().choices[0].finish_reason
    return response.headers["x-starling-model-version"]


def stream(client: OpenAI) -> int:
    """Returns the number of generated tokens."""
    chunks = client.chat.completions.create(
        model=MODEL,
        messages=MESSAGES,
        max_tokens=int(sys.argv[2]),
        stream=True,
        stream_options={"include_usage": True},
        extra_body={"ignore_eos": True},
    )
    report("stream_start")
    return list(chunks)[-1].usage.completion_tokens


def continue_chain(client: OpenAI, chain: list[str]) -> int:
    """Returns the length of the conversation in tokens."""
    previous = {"previous_response_id": chain[-1]} if chain else {}
    response = client.responses.create(model=MODEL, input="Go", max_output_tokens=2, **previous)
    chain.append(response.id)
    return response.usage.input_tokens


def main() -> None:
    chain: list[str] = []
    threads = [repeat("turn", partial(continue_chain, connect(), chain), pause=2)]
    # The SDK keeps an idle connection for 5 s.
    threads += [repeat("chat", partial(chat, connect()), pause) for pause in (0.1, 0.5, 1, 4)]
    # Staggered, so that some stream has most of its time left whenever a pod stops.
    for index in range(8):
        threads.append(repeat("stream", partial(stream, connect()), pause=0.1, delay=10 * index))
    for thread in threads:
        thread.join()

    responses = connect().responses
    for stored in chain:
        attempt("retrieve", lambda stored=stored: responses.retrieve(stored).id)


if __name__ == "__main__":
    main()
