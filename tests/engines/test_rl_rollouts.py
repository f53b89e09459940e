"""SkyRL's inference client generates through the gateway, and updates the engines directly.

The oracle is Transformers. It scores each rollout under every checkpoint, without a cache, so
a token that was computed from KV of other weights matches none.
"""

import itertools
import json
import os
import re
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from harness import SERVED_NAME, Client, Cluster, Node, wait_until
from harness.client import READ_TIMEOUT_S
from harness.kv_connector import random_prompt
from harness.paths import NEWEST_VLLM, installed
from harness.process import START_TIMEOUT_S, free_port
from harness.tiny_models import TinyLlama
from harness.weights import write_retrained

pytestmark = pytest.mark.vllm

VLLM = TinyLlama.on_release(NEWEST_VLLM)
ENGINE_ENV = {"VLLM_SERVER_DEV_MODE": "1", "VLLM_RELOAD_MODE": "layerwise"}
# SkyRL's client sends no API key.
KEYLESS = {"STARLING_API_KEYS_FILE": ""}
PROMPTS = [random_prompt(0, 96) + random_prompt(seed, 70) for seed in range(1, 5)]
# SkyRL's defaults, with a fixed length.
SAMPLING = {
    "min_tokens": 1,
    "skip_special_tokens": True,
    "include_stop_str_in_output": True,
    "max_tokens": 1_000,
    "temperature": 1.0,
    "top_p": 1.0,
    "top_k": -1,
    "min_p": 0.0,
    "logprobs": 1,
    "stop": None,
    "ignore_eos": True,
}
CALL_SKYRL = """
import asyncio, json, sys
from skyrl.backends.skyrl_train.inference_servers import remote_inference_client

async def call(options, method, arguments):
    async with remote_inference_client.RemoteInferenceClient(*options) as client:
        return await getattr(client, method)(*arguments)

print(json.dumps(asyncio.run(call(*json.loads(sys.argv[1])))))
"""
SCORE_ROLLOUTS = """
import json, sys, torch, transformers

@torch.no_grad()
def errors(model, prompt, output, logprobs):
    logits = model(torch.tensor([prompt + output])).logits[0, len(prompt) - 1 : -1]
    expected = logits.log_softmax(-1)[range(len(output)), output]
    return (expected - torch.tensor(logprobs)).abs().tolist()

models = [transformers.AutoModelForCausalLM.from_pretrained(path) for path in sys.argv[1:]]
print(json.dumps([[errors(model, *each) for model in models] for each in json.load(sys.stdin)]))
"""


class Replica(Client):
    """A managed engine, at the address that its operator has opened for the trainer."""

    def __init__(self, cluster: Cluster, gateway: Node) -> None:
        super().__init__(free_port())
        self.host = interface_address()
        self.url = f"http://{self.host}:{self.port}"

        command = [*VLLM.script_command(cluster.dir), "--host", self.host, "--port", self.port]
        command += ["--worker-extension-cls", "file_weight_transfer.WorkerExtension"]
        command += ["--weight-transfer-config", json.dumps({"backend": "file"})]
        flags = ["--label", "weight-changes=continue,revision=run", "--kv-host-size", "64MiB"]
        env = VLLM.base_env() | ENGINE_ENV | KEYLESS
        self.node = cluster.join(gateway, *flags, "--", *command, env=env, wait=False)

    def connect(self) -> HTTPConnection:
        return HTTPConnection(self.host, self.port, timeout=READ_TIMEOUT_S)


class Trainer:
    def __init__(self, cluster: Cluster) -> None:
        self.directory = cluster.dir
        self.gateway = cluster.up("--role", "router,gateway", env=KEYLESS)
        self.replicas = [Replica(cluster, self.gateway) for _ in range(2)]
        self.checkpoints = [Path(VLLM.checkpoint())]

        cluster.wait_ready()
        wait_until(lambda: self.gateway.count_routable_workers() == 2, "both workers")
        assert self.sum_metric("starling_kv_connector_up") == 2

    def call(self, method: str, *arguments: object) -> Any:
        """Runs one method of SkyRL's client."""
        options = [self.gateway.url, [replica.url for replica in self.replicas], 1, SERVED_NAME]
        call = json.dumps([options, method, arguments])
        command = [installed("skyrl", "bin/python"), "-c", CALL_SKYRL, call]
        return json.loads(subprocess.check_output(command, timeout=READ_TIMEOUT_S))

    def post_to_engines(self, path: str, **body: object) -> None:
        for replica in self.replicas:
            replica.request(path, body).read()

    def update(self, method: str) -> None:
        step = len(self.checkpoints)
        checkpoint = write_retrained(self.directory / f"step-{step}", self.checkpoints[0], step)
        self.checkpoints.append(checkpoint)

        self.call("pause_generation")
        if method == "reload":
            arguments = {"weights_path": str(checkpoint)}
            self.post_to_engines("/collective_rpc", method="reload_weights", kwargs=arguments)
        else:
            self.post_to_engines("/init_weight_transfer_engine", init_info={})
            self.post_to_engines("/start_weight_update")
            self.call("update_named_weights", {"path": str(checkpoint / "model.safetensors")})
            self.post_to_engines("/finish_weight_update")
        if method != "unnamed transfer":
            self.post_to_engines("/update_weight_version", new_version=checkpoint.name)
        self.call("resume_generation")

    def sum_metric(self, name: str) -> float:
        return sum(replica.node.metric(name) for replica in self.replicas)

    def wait_for_decoding(self, num_rollouts: int) -> None:
        running = "starling_worker_sequences_running"
        generated = "starling_worker_tokens_generated_total"
        wait_until(lambda: self.sum_metric(running) == num_rollouts, "the rollouts to run")
        target = self.sum_metric(generated) + 40 * num_rollouts
        wait_until(lambda: self.sum_metric(generated) > target, "more tokens")

    def match_checkpoints(self, rollouts: list[Any]) -> list[list[list[bool]]]:
        """Takes each rollout's prompt, output and log probabilities. Returns, by rollout,
        checkpoint and token, whether the oracle has the same log probability."""
        command = [VLLM.python(), "-c", SCORE_ROLLOUTS, *self.checkpoints]
        errors = json.loads(subprocess.check_output(command, input=json.dumps(rollouts).encode()))
        return [
            [[error < TinyLlama.logprob_tolerance for error in by_token] for by_token in rollout]
            for rollout in errors
        ]


def interface_address() -> str:
    """Returns the address of the default route's interface. Sends no packet."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect(("198.51.100.1", 9))
        return str(probe.getsockname()[0])


@pytest.fixture(scope="module")
def trainer() -> Iterator[Trainer]:
    with Cluster() as cluster:
        yield Trainer(cluster)


def test_rollouts_continue_across_three_updates(trainer: Trainer) -> None:
    batch = {"prompt_token_ids": PROMPTS, "sampling_params": SAMPLING, "session_ids": list("abcd")}
    # SkyRL drops the spans, so one rollout is sent without it.
    request = {"token_ids": PROMPTS[0], "sampling_params": SAMPLING}

    with ThreadPoolExecutor() as pool:
        rollouts = pool.submit(trainer.call, "generate", batch)
        plain = pool.submit(trainer.gateway.post, "/inference/v1/generate", request)
        for method in ["reload", "transfer", "unnamed transfer"]:
            trainer.wait_for_decoding(len(PROMPTS) + 1)
            trainer.update(method)

    result = rollouts.result()
    [choice] = plain.result()["choices"]
    logprobs = [entry["logprob"] for entry in choice["logprobs"]["content"]]
    *skyrl_matches, plain_matches = trainer.match_checkpoints(
        [
            *zip(PROMPTS, result["response_ids"], result["response_logprobs"], strict=True),
            (PROMPTS[0], choice["token_ids"], logprobs),
        ]
    )

    for by_checkpoint in skyrl_matches:
        ends = [0]
        for matches in by_checkpoint:
            ends.append([*matches, False].index(False, ends[-1]))
        print(f"the checkpoints generated up to {ends[1:]}")
        assert ends[-1] == SAMPLING["max_tokens"]
        assert all(start < end for start, end in itertools.pairwise(ends))

    spans = choice["weight_versions"]
    names = [span["version"] for span in spans]
    assert names[:3] == ["default", "step-1", "step-2"] and len(set(names)) == 4
    assert [0, *(span["end"] for span in spans)] == [*(span["start"] for span in spans), 1_000]

    for span, matches in zip(spans, plain_matches, strict=True):
        assert all(matches[span["start"] : span["end"]]) and not all(matches), span


def test_restarted_engine_stays_out_until_the_next_update(trainer: Trainer) -> None:
    def count_stale_workers() -> int:
        rows = trainer.gateway.cli_json("workers")["workers"]
        return sum("lacks the model's current weights" in str(row) for row in rows)

    def served_versions() -> set[str]:
        request = {"token_ids": PROMPTS[0], "sampling_params": {"max_tokens": 1}}
        bodies = [trainer.gateway.post("/inference/v1/generate", request) for _ in range(16)]
        return {body["choices"][0]["weight_versions"][0]["version"] for body in bodies}

    trainer.update("transfer")
    [pid] = re.findall(r"engine process started pid=(\d+)", trainer.replicas[0].node.log())
    os.kill(int(pid), signal.SIGKILL)
    wait_until(count_stale_workers, "the engine to restart", START_TIMEOUT_S)
    assert served_versions() == {trainer.checkpoints[-1].name}

    trainer.update("transfer")
    wait_until(lambda: trainer.gateway.count_routable_workers() == 2, "both workers")
    assert served_versions() == {trainer.checkpoints[-1].name}
