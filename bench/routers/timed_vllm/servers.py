"""Installs and starts the timed vLLM servers."""

import contextlib
import json
import os
import shutil
import signal
import struct
import subprocess
from pathlib import Path

from harness import DOWNLOADS, ROOT, free_port
from routers.timed_vllm.spec import BLOCK_SIZE, HIDDEN_SIZE, MODEL, PAGE_BYTES, Counters, EngineSpec

RELEASE = "vllm-0.36.0"
INSTALLED = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "starling/engines")
LOG = DOWNLOADS / "vllm.log"
TIERS = ["none", "eager", "lazy", "starling"]
TIERS_MODULE = "routers.timed_vllm.tiers"
# Starling stores a label and a checksum after each block, which is negligible beside a real block.
STARLING_BLOCK_BYTES = PAGE_BYTES + 64
DISK_BLOCK_BYTES = PAGE_BYTES + 4_096


def install_engine(name):
    subprocess.check_call([ROOT / "scripts/install_engine.sh", name])


def install():
    for name in ("vllm", RELEASE):
        install_engine(name)
    LOG.write_text("")


def write_model(parent, source, max_model_len, num_layers=1, **settings):
    """Returns a new directory with the tokenizer of the Llama model in `source`, small layers and weights of zeros."""
    model = parent / MODEL
    model.mkdir()
    for path in source.glob("*.json"):
        shutil.copyfile(path, model / path.name)

    config = json.loads((model / "config.json").read_text())
    config |= {"hidden_size": HIDDEN_SIZE, "intermediate_size": HIDDEN_SIZE, "max_position_embeddings": max_model_len}
    config |= {"num_hidden_layers": num_layers, "num_attention_heads": 1, "num_key_value_heads": 1, **settings}
    (model / "config.json").write_text(json.dumps(config))

    projections = [f"self_attn.{name}" for name in "qkvo"] + [f"mlp.{name}" for name in ("gate", "up", "down")]
    shapes = {"embed_tokens": [config["vocab_size"], HIDDEN_SIZE], "norm": [HIDDEN_SIZE]}
    for layer in range(num_layers):
        shapes |= {f"layers.{layer}.{name}_proj": [HIDDEN_SIZE, HIDDEN_SIZE] for name in projections}
        shapes |= {f"layers.{layer}.{name}_layernorm": [HIDDEN_SIZE] for name in ("input", "post_attention")}

    tensors = {}
    end = 0
    for name, shape in shapes.items():
        start, end = end, end + 2 * shape[0] * (shape[1] if len(shape) > 1 else 1)
        tensors[f"model.{name}.weight"] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    (model / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bytes(end))
    return model


def python_environment(*paths):
    """Returns the variables that any engine needs. A `starling` package on the caller's PYTHONPATH takes precedence."""
    inherited = map(os.path.abspath, filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)))
    return {
        "PYTHONPATH": os.pathsep.join(map(str, [ROOT / "bench", *inherited, ROOT / "python/src", *paths])),
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONPYCACHEPREFIX": str(INSTALLED / "bytecode"),
        "OMP_NUM_THREADS": "1",
        "TORCHDYNAMO_DISABLE": "1",
        "HF_HUB_OFFLINE": "1",
    }


def vllm_environment():
    return python_environment(ROOT / "tests/engines/environments/vllm_site", INSTALLED / RELEASE) | {
        "LD_PRELOAD": str(INSTALLED / "vllm/lib/libiomp5.so"),
        "VLLM_TARGET_DEVICE": "cpu",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "VLLM_NO_USAGE_STATS": "1",
    }


def timed_flags(model, num_blocks, block_size=BLOCK_SIZE):
    """Returns the arguments of `vllm serve` that replace the GPU."""
    flags = [model, "--served-model-name", model.name]
    flags += ["--worker-cls", "routers.timed_vllm.worker.TimedWorker", "--enforce-eager"]
    # vLLM keeps one block for itself.
    num_bytes = (num_blocks + 1) * PAGE_BYTES * block_size // BLOCK_SIZE
    return [*flags, "--block-size", block_size, "--kv-cache-memory-bytes", num_bytes, "--gpu-memory-utilization", 0.05]


class ForkServer(contextlib.AbstractContextManager):
    def __init__(self):
        # Python's API servers would need more CPU time than the rest of the benchmark.
        environment = os.environ | vllm_environment() | {"VLLM_USE_RUST_FRONTEND": "1"}
        command = [INSTALLED / "vllm/bin/python", "-m", "routers.timed_vllm.fork_server"]
        with LOG.open("a") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            self.process = subprocess.Popen(command, env=environment, text=True, **pipes)

    def __exit__(self, *_):
        self.process.communicate()

    def fork(self, flags, environment):
        order = {"flags": list(map(str, flags)), "environment": environment, "log": str(LOG)}
        print(json.dumps(order), file=self.process.stdin, flush=True)
        if not (reply := self.process.stdout.readline()):
            raise SystemExit(f"failed to import vLLM; see {LOG}")
        return int(reply)


class TimedEngine:
    """One server, with `num_blocks` on its device and `num_host_blocks` in the host tier that `tier` names."""

    def __init__(self, directory, num_blocks, tier, num_host_blocks):
        directory.mkdir()
        self.directory = directory
        self.num_blocks = num_blocks
        self.tier = tier
        self.num_host_blocks = num_host_blocks
        self.num_disk_blocks = 0
        self.flags = ()
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.events_url = f"ipc://{directory}/events"
        self.replay_url = f"ipc://{directory}/replay"
        self.socket = directory / "connector"

    @property
    def node_flags(self):
        """The flags that connect a Starling worker to this server."""
        flags = ["--engine-url", self.url, "--kv-events-endpoint", self.events_url]
        flags += ["--kv-events-replay-endpoint", self.replay_url]
        if self.tier == "starling":
            flags += ["--kv-connector-socket", self.socket]
            flags += ["--kv-host-size", self.num_host_blocks * STARLING_BLOCK_BYTES]
        if self.tier == "starling" and self.num_disk_blocks:
            flags += ["--kv-disk-dir", self.directory / "disk"]
            flags += ["--kv-disk-size", self.num_disk_blocks * DISK_BLOCK_BYTES]
        return flags

    def start(self, fork_server, model, timing, output_token, max_num_batched_tokens, publishes_events):
        flags = timed_flags(model, self.num_blocks)
        flags += ["--host", "127.0.0.1", "--port", self.port, "--enable-prompt-tokens-details"]
        flags += ["--max-num-batched-tokens", max_num_batched_tokens, "--max-num-seqs", 256, *self.flags]

        if publishes_events:
            events = {"enable_kv_cache_events": True, "endpoint": self.events_url, "replay_endpoint": self.replay_url}
            flags += ["--kv-events-config", json.dumps(events | {"publisher": "zmq"})]
        if self.tier != "none":
            flags += ["--kv-transfer-config", json.dumps(self.describe_connector() | {"kv_role": "kv_both"})]

        spec = EngineSpec(timing, output_token, str(self.directory / "counters"))
        self.pid = fork_server.fork(flags, spec.to_environment())

    def describe_connector(self):
        if self.tier == "eager":
            options = {"spec_name": "EagerSpec", "spec_module_path": TIERS_MODULE}
            options["cpu_bytes_to_use"] = self.num_host_blocks * PAGE_BYTES
            return {"kv_connector": "OffloadingConnector", "kv_connector_extra_config": options}

        if self.tier == "lazy":
            name, module = "LazyConnector", TIERS_MODULE
            options = {"lazy_offload": True, "num_cpu_blocks": self.num_host_blocks}
        else:
            name, module, options = "StarlingConnector", "starling.vllm", {"socket": str(self.socket)}
        return {
            "kv_connector": name,
            "kv_connector_module_path": module,
            "kv_connector_extra_config": options,
            "kv_load_failure_policy": "recompute",
        }

    def read_counters(self):
        return Counters.read(self.directory / "counters")

    def check_running(self):
        if not Path(f"/proc/{self.pid}").exists():
            raise SystemExit(f"vLLM has exited; see {LOG}")

    def stop(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
