#!/usr/bin/env python3
"""Runs `make test`, and then every Rust and Python test that it left out.

Prerequisites are checked before the build. A test fails without its prerequisite, so such tests are filtered out and
reported as skipped. With CI set, a missing prerequisite is an error instead.
"""

import argparse
import ctypes
import json
import math
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

# Every Cargo command selects the same packages and features, so that nothing is compiled twice.
CARGO_ARGUMENTS = ["--locked", "--workspace"]

NEXTEST = ["scripts/tool.sh", "cargo-nextest", "nextest"]

DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

# The rest of tests/clients needs the packages that `make test-clients` installs.
SDK_TESTS = [f"tests/clients/test_{name}.py" for name in ("anthropic", "openai", "openai_background", "openai_real_model")]

# The user's own node settings, which the nodes of the Python tests would inherit.
USER_SETTINGS = "STARLING_(?!TEST_|CHAOS_|UCX_LIB)"

# .config/nextest.toml gives each test some of these slots.
SLOTS_PER_CORE = 3

# The Rust tests that need each prerequisite, as regular expressions for "BINARY_ID TEST". Each must match a test.
DEPENDENT_TESTS = {
    "UCX": [
        "^starling-kv-direct tests::.*ucx::",
        "^starling-cuda.*over_ucx",
        "::loopback (?!.*missing_library)",
        "::system kv_transfer_faults::ucx_",
    ],
    "Chromium": ["::system dashboard::dashboard_renders", "::system dashboard::dashboard_requires_login"],
    "network namespaces": [
        "::system mesh_(?!.*node_behind_port_forward)",
        "::system key_rotation::key_rotation_leaks_no_names",
        "::system kv_transfer_faults::partition_kill_or_freeze",
    ],
    "IPv6": ["dual_stack_socket_supports_ipv4"],
    "hub": ["::system model_download::fetch_for_remote_engine"],
    "model": [
        "real_model",
        "^starling-backend-cpu tests::structured_output::",
        "::system engine_discovery::",
        "::system engine_group::",
        "::system kv_transfer::",
        "::system managed_engine::(?!launch_errors)",
        "::system model_download::cached_model",
        "::system rollout::disk_tier",
        "::system rollout::rolling_update",
        "::system rollout::worker_with_another_template",
    ],
}

DEPENDENT_PYTHON_TESTS = {
    "model": ["tests/clients *real_model*", "tests/engines", "tests/gpu", "python/tests *real_model*"],
    "llama.cpp": ["tests/engines -m llama_cpp"],
    "vLLM's scheduler": ["tests/engines/differential"],
}

# Prerequisites that CI may lack. Container runtimes often disable IPv6, and nothing can be installed to enable it.
OPTIONAL_IN_CI = {"IPv6"}

# The tests marked #[ignore] that do not run here either, with patterns as above.
MANUAL_TESTS = {
    "::peer_process$": "child process of another test",
    "::simulation (.*::)?planted_bugs::": "needs the patch that `make simulate-bugs` applies",
    "::mechanisms_do_no_harm_and_win_their_scenarios$": "takes minutes; `make simulate-mechanisms` runs it",
    "::system .*::benchmark_": "`bench/run.py network-faults` runs it",
    "::(sweep|join_with_500_workers_of_20_models|update_cost_at_10_000_nodes)$": "manual benchmark",
}

stage_durations = {}


class RustTest(NamedTuple):
    binary_id: str
    name: str

    def __str__(self):
        return f"{self.binary_id} {self.name}"


@contextmanager
def stage(name):
    print(f"\n== {name}", flush=True)
    start = time.monotonic()
    yield
    stage_durations[name] = time.monotonic() - start


def output(*command):
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise OSError(done.stderr.strip() or f"{command[0]} exited with {done.returncode}")
    return done.stdout.strip()


def count_cores():
    """Returns the number of usable cores, within a container's CPU quota."""
    num_cores = len(os.sched_getaffinity(0))
    try:
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_text().split())
    except (OSError, ValueError):
        return num_cores
    return min(num_cores, math.ceil(quota / period))


def probe_ucx():
    try:
        ctypes.CDLL(os.environ.get("STARLING_UCX_LIB", "libucp.so.0"))
    except OSError as error:
        raise OSError(f"{error}; install the package libucx0") from error


def probe_chromium():
    if not any(map(shutil.which, ["chromium-headless-shell", "chromium", "google-chrome"])):
        raise OSError("install the package chromium-headless-shell")


def probe_namespaces():
    if os.geteuid() != 0:
        raise OSError("run as root")
    if not shutil.which("ip"):
        raise OSError("install the package iproute2")

    os.close(os.open("/dev/net/tun", os.O_RDWR))
    name = f"starling-test-{os.getpid()}-0"
    output("ip", "netns", "add", name)
    output("ip", "netns", "delete", name)


def probe_ipv6():
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
        probe.bind(("::", 0))


def probe_hub():
    endpoint = os.environ.get("HF_ENDPOINT", "https://huggingface.co").rstrip("/")
    urllib.request.urlopen(f"{endpoint}/{DEFAULT_MODEL}/resolve/main/config.json", timeout=60).close()


def probe_model():
    home = Path(os.environ.get("HF_HOME", Path.home() / ".cache/huggingface"))
    cache = Path(os.environ.get("HF_HUB_CACHE", home / "hub"))
    if not any(cache.glob(f"models--{DEFAULT_MODEL.replace('/', '--')}/snapshots/*/*.safetensors")):
        probe_hub()


def probe_micromamba():
    if not shutil.which("micromamba"):
        raise OSError("install micromamba; see https://mamba.readthedocs.io")


def probe_vllm_scheduler():
    if platform.machine() != "x86_64":
        raise OSError("needs x86-64")
    probe_micromamba()


def find_missing_prerequisites():
    """Returns the reason for each prerequisite that is missing. Installs nothing."""
    probes = {
        "UCX": probe_ucx,
        "Chromium": probe_chromium,
        "network namespaces": probe_namespaces,
        "IPv6": probe_ipv6,
        "hub": probe_hub,
        "model": probe_model,
        "llama.cpp": probe_micromamba,
        "vLLM's scheduler": probe_vllm_scheduler,
    }
    missing = {}
    for name, probe in probes.items():
        try:
            probe()
        except OSError as error:
            missing[name] = str(error)
    return missing


def install_tools(missing):
    """Installs pinned tools into target/, .venv and the user's cache. Returns the Python interpreter."""
    print("nextest, the Python packages, llama.cpp and vLLM's scheduler; the first run takes a few minutes", flush=True)
    with ThreadPoolExecutor(1) as pool:
        python = pool.submit(output, "scripts/venv.sh")

        # micromamba allows one installation at a time.
        output(*NEXTEST, "--version")
        if "llama.cpp" not in missing:
            output("scripts/install_engine.sh", "llama.cpp")
        if "vLLM's scheduler" not in missing:
            output("scripts/install_vllm_scheduler.sh", "newest")
        return python.result()


def list_tests():
    """Builds the tests. Returns whether each has passed in `make test`, and Cargo's output directory."""
    listing = subprocess.run(
        [*NEXTEST, "list", *CARGO_ARGUMENTS, "--message-format", "json"], stdout=subprocess.PIPE, check=False
    )
    if listing.returncode != 0:
        sys.exit("FAILED: build")

    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    tests = {}
    listed = json.loads(listing.stdout)
    for binary_id, suite in listed["rust-suites"].items():
        # A rebuilt executable keeps its name, so an older log says nothing about it.
        binary = Path(suite["binary-path"])
        logs = [log for log in target.glob(f"test-logs/*/{binary.name}") if log.stat().st_mtime > binary.stat().st_mtime]
        text = "".join(log.read_text(errors="replace") for log in logs)
        passed = set(re.findall(r"^test (\S+)(?: - should panic)? \.\.\. ok$", text, re.MULTILINE))
        tests |= {RustTest(binary_id, name): name in passed for name in suite.get("testcases", {})}
    return tests, Path(listed["rust-build-meta"]["target-directory"], "debug")


def matching_tests(tests, pattern):
    matches = [test for test in tests if re.search(pattern, str(test))]
    if not matches:
        sys.exit(f"scripts/test_all.py has a pattern that matches no test: {pattern}")
    return matches


def find_skips(tests, missing):
    """Returns the reason for each Rust test that does not run."""
    skips = {}
    for prerequisite, patterns in DEPENDENT_TESTS.items():
        dependent = [test for pattern in patterns for test in matching_tests(tests, pattern)]
        if prerequisite in missing:
            skips |= dict.fromkeys(dependent, f"needs {prerequisite}")

    for pattern, reason in MANUAL_TESTS.items():
        skips |= dict.fromkeys(matching_tests(tests, pattern), reason)
    return skips


def run_nextest(tests):
    filters = [f"--filterset=binary_id(={test.binary_id}) & test(={test.name})" for test in tests]
    options = ["--no-fail-fast", "--run-ignored=all", f"--test-threads={max(count_cores(), 2) * SLOTS_PER_CORE}"]
    return subprocess.call([*NEXTEST, "run", *CARGO_ARGUMENTS, *options, *filters]) == 0


def pytest_sessions(missing):
    """Returns the arguments of each session by name, longest first."""
    sessions = {}
    if "model" not in missing:
        sessions["emulated GPUs"] = ["tests/gpu", "-m", "not (full_size or ucx or rdma or in_vm)"]
        # One session runs all llama.cpp tests, because the first of them converts the model.
        if "llama.cpp" not in missing:
            sessions["llama.cpp"] = ["tests/engines", "-m", "llama_cpp"]
        serverless = ["-m", "not vllm and not sglang and not llama_cpp"]
        sessions["KV connector"] = ["tests/engines", *serverless, "-k", "kv_connector"]
        sessions["engines"] = ["tests/engines", *serverless, "-k", "not kv_connector"]

    deselect = ["-k", "not real_model"] if "model" in missing else []
    sessions["package"] = ["python/tests", *deselect]
    sessions["backups"] = ["tests/upgrade/test_backup.py"]
    sessions["templates and tokenizers"] = ["tests/models"]
    sessions["SDKs"] = [*SDK_TESTS, *deselect]
    return sessions


def python_test_commands(python, missing):
    commands = {
        name: [python, "-m", "pytest", "--quiet", "--tb=short", "--durations=5", *arguments]
        for name, arguments in pytest_sessions(missing).items()
    }
    if "vLLM's scheduler" not in missing:
        commands["differential"] = ["env", "VERSION=newest", "scripts/test_differential.sh", "--jobs", "2"]
        commands["scheduler at scale"] = [*commands["differential"], "--scale"]
    return commands


def run_python_tests(commands):
    """Runs the sessions concurrently, prints each one's output when it ends, and returns the names of the failed."""
    env = {name: value for name, value in os.environ.items() if not re.match(USER_SETTINGS, name)}

    def run(name):
        command = commands[name]
        return name, subprocess.run(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)

    failed = []
    # Sessions spend part of their time waiting for processes.
    with ThreadPoolExecutor(count_cores() + 1) as pool:
        try:
            for session in as_completed([pool.submit(run, name) for name in commands]):
                name, done = session.result()
                print(f"\n-- {name}\n{done.stdout}", end="", flush=True)
                if done.returncode != 0:
                    failed.append(f"Python tests ({name})")
        finally:
            # After Ctrl-C, no further session starts.
            pool.shutdown(cancel_futures=True)
    return failed


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", help='run only the Rust tests whose "BINARY_ID TEST" matches one of these regexes')
    parser.add_argument("--after-test", action="store_true", help="`make test` has just run; do not repeat it")
    return parser.parse_args()


def bypass_proxy_on_loopback():
    bypass = os.environ.get("NO_PROXY") or os.environ.get("no_proxy")
    os.environ["NO_PROXY"] = os.environ["no_proxy"] = ",".join(filter(None, [bypass, "127.0.0.1,::1,localhost"]))


def check_prerequisites():
    """Returns the missing prerequisites that only skip tests, and exits if any other is missing."""
    if subprocess.call(["scripts/need.sh", "cargo", "cc", "git", "venv"]) != 0:
        sys.exit(1)
    if not Path(".git").exists():
        sys.exit("`make test-all` lists the project's files with Git; run it in a clone")

    missing = find_missing_prerequisites()
    for name, reason in missing.items():
        print(f"tests that need {name} will be skipped: {reason}", flush=True)
    if missing.keys() - OPTIONAL_IN_CI and os.environ.get("CI", "") not in ("", "0", "false"):
        sys.exit("CI must not skip these tests; see docs/development/testing.md")
    return missing


def main(arguments):
    os.chdir(Path(__file__).resolve().parents[1])
    bypass_proxy_on_loopback()
    pattern = "|".join(arguments.filters)
    runs_everything = not arguments.filters
    failed = []

    with stage("prerequisites"):
        missing = check_prerequisites()
    if runs_everything:
        with stage("tools"):
            python = install_tools(missing)
    if runs_everything and not arguments.after_test:
        with stage("make test"):
            if subprocess.call(["scripts/test.sh"]) != 0:
                failed.append("make test")

    with stage("build"):
        tests, output_directory = list_tests()
        os.environ.setdefault("STARLING_TEST_BINARY", str(output_directory / "starling"))
    if "model" not in missing:
        with stage("model"):
            os.environ["STARLING_TEST_MODEL"] = output(os.environ["STARLING_TEST_BINARY"], "fetch", DEFAULT_MODEL)

    skips = find_skips(tests, missing)
    runnable = tests.keys() - skips.keys()
    if runs_everything:
        selected = {test for test in runnable if not tests.get(test)}
    else:
        selected = {test for test in runnable if re.search(pattern, str(test))}
    if not selected:
        return f"FAILED: no test that can run here matches {pattern}"

    with stage("Rust tests"):
        if not run_nextest(selected):
            failed.append("Rust tests")

    if runs_everything:
        with stage("doc tests"):
            if subprocess.call(["cargo", "test", *CARGO_ARGUMENTS, "--doc", "--quiet"]) != 0:
                failed.append("doc tests")
        with stage("Python tests"):
            failed += run_python_tests(python_test_commands(python, missing))

    print("\n== summary")
    for test, reason in skips.items():
        print(f"SKIPPED {test} ({reason})")
    for name in missing:
        for selection in DEPENDENT_PYTHON_TESTS.get(name, []):
            print(f"SKIPPED {selection} (needs {name})")
    for name, seconds in stage_durations.items():
        print(f"{seconds:6.0f} s  {name}")
    verdict = f"FAILED: {', '.join(failed)}" if failed else "PASSED"
    print(verdict, *(f"(skipped tests that need {name})" for name in missing))
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main(parse_arguments()))
    except OSError as error:
        sys.exit(f"FAILED: {error}")
