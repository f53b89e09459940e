"""Transcription with a managed vLLM, compared with the same engine's direct response."""

import io
import json
import math
import struct
import wave
from urllib.request import Request, urlopen

import pytest

from harness import Cluster, HttpError, Vllm, free_port
from harness.client import API_KEY, READ_TIMEOUT_S

WHISPER = "openai/whisper-tiny"
SAMPLE_RATE = 16000
BOUNDARY = "starling-test-boundary"


def tone() -> bytes:
    """Returns a WAV file of one second, at the rate that Whisper takes without resampling."""
    samples = (int(8000 * math.sin(index / 6)) for index in range(SAMPLE_RATE))
    file = io.BytesIO()
    with wave.open(file, "wb") as writer:
        writer.setparams((1, 2, SAMPLE_RATE, 0, "NONE", ""))
        writer.writeframes(struct.pack(f"<{SAMPLE_RATE}h", *samples))
    return file.getvalue()


def transcribe(url: str, **fields: str) -> str:
    fields = {"language": "en", "temperature": "0", "max_completion_tokens": "8", **fields}
    parts = [(f'name="{name}"', value.encode()) for name, value in fields.items()]
    parts.append(('name="file"; filename="tone.wav"', tone()))
    body = b"".join(
        f"--{BOUNDARY}\r\nContent-Disposition: form-data; {params}\r\n\r\n".encode()
        + content
        + b"\r\n"
        for params, content in parts
    )
    body += f"--{BOUNDARY}--\r\n".encode()

    headers = {
        "authorization": f"Bearer {API_KEY}",
        "content-type": f"multipart/form-data; boundary={BOUNDARY}",
    }
    request = Request(f"{url}/v1/audio/transcriptions", body, headers)
    with urlopen(request, timeout=READ_TIMEOUT_S) as response:
        return str(response.read().decode())


def deltas(stream: str) -> list[object]:
    *events, done = (event.removeprefix("data: ") for event in stream.strip().split("\n\n"))
    assert done == "[DONE]"
    return [(chunk["model"], chunk["choices"]) for chunk in map(json.loads, events)]


@pytest.mark.vllm
def test_transcription_equals_the_engines_own(cluster: Cluster) -> None:
    port = free_port()
    command = [Vllm.python(), "-m", Vllm.main_module(), "serve", WHISPER, "--port", port]
    command += ["--served-model-name", "tiny", "whisper-1", "--max-num-seqs", 2]
    command += ["--api-key", API_KEY]
    command += ["--dtype", "float32", "--enforce-eager", "--gpu-memory-utilization", 0.05]
    # One step must hold the encoder's 1,500 positions.
    command += ["--kv-cache-memory-bytes", 200_000_000, "--max-num-batched-tokens", 2048]
    node = cluster.up("--", *command, env=Vllm.base_env())
    engine_url = f"http://127.0.0.1:{port}"

    direct = json.loads(transcribe(engine_url, model="tiny"))
    assert json.loads(transcribe(node.url, model="whisper-1")) == direct

    streamed = deltas(transcribe(engine_url, model="tiny", stream="true"))
    assert deltas(transcribe(node.url, model="tiny", stream="true")) == streamed

    with pytest.raises(HttpError, match=r"HTTP 400.*/v1/chat/completions"):
        node.chat("Hi")
