#!/usr/bin/env python3
"""Usage: run_tests.py [NEXTEST ARGUMENTS...]

Builds the workspace, sets up test prerequisites, and runs the Rust and Python tests; with arguments, only nextest.
A test fails if its prerequisite is missing, so this script filters such tests out and reports them as skipped.
With CI set, an unlisted skip is a failure.
"""

import ctypes
import json
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

# Every Cargo command selects the same packages and features, so that nothing is compiled twice.
CARGO_ARGUMENTS = ["--locked", "--workspace"]

DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

# The rest of tests/clients needs the packages that `make test-clients` installs.
SDK_TESTS = [f"tests/clients/test_{name}.py" for name in ("anthropic", "openai", "openai_background", "openai_real_model")]

# Sessions spend part of their time waiting for processes, so three keep two cores busy.
CONCURRENT_PYTEST_SESSIONS = 3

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
        "::system cluster_join::greedy_outputs_match",
        "::system engine_discovery::",
        "::system failover::failover_preserves_output_with_greedy",
        "::system kv_transfer::",
        "::system managed_engine::(?!launch_errors)",
        "::system model_download::cached_model",
        "::system multi_tenancy::engine_without_cache_control",
        "::system remote_engine::",
        "::system rollout::disk_tier",
        "::system rollout::external_engine",
        "::system rollout::rolling_update",
        "::system rollout::worker_with_another_template",
        "::system supervision::hung_external_server",
    ],
    "llama.cpp": [],
    "vLLM's scheduler": [],
}

DEPENDENT_PYTHON_TESTS = {
    "model": ["tests/clients *real_model*", "tests/engines", "tests/gpu", "python/tests *real_model*"],
    "llama.cpp": ["tests/engines -m llama_cpp"],
    "vLLM's scheduler": ["tests/engines/differential"],
}

# Prerequisites that CI may lack. Container runtimes often disable IPv6, and nothing can be installed to enable it.
OPTIONAL_IN_CI = {"IPv6"}

# The only tests that may be marked #[ignore].
IGNORED = {
    "peer_process": "child process of another test",
    "every_planted_bug_is_detected": "needs the patch that `make simulate-bugs` applies",
    "mechanisms_do_no_harm_and_win_their_scenarios": "takes minutes; `make simulate-mechanisms` runs it",
    "release_before_the_sleep_is_detected": "needs the patch that `make simulate-bugs` applies",
    "sweep": "manual benchmark",
    "join_with_500_workers_of_20_models": "manual benchmark",
    "update_cost_at_10_000_nodes": "manual benchmark",
}

stage_durations = {}


class RustTest(NamedTuple):
    binary_id: str
    name: str
    is_ignored: bool

    def __str__(self):
        return f"{self.binary_id} {self.name}"


@contextmanager
def stage(name):
    print(f"\n== {name}", flush=True)
    start = time.monotonic()
    yield
    stage_durations[name] = time.monotonic() - start


def output(*command, env=None):
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=env, check=False)
    if done.returncode != 0:
        raise OSError(done.stderr.strip() or f"{command[0]} exited with {done.returncode}")
    return done.stdout.strip()


def probe_ucx():
    ctypes.CDLL(os.environ.get("STARLING_UCX_LIB", "libucp.so.0"))


def probe_chromium():
    if not any(map(shutil.which, ["chromium-headless-shell", "chromium", "google-chrome"])):
        raise OSError("not on PATH")


def probe_namespaces():
    if os.geteuid() != 0:
        raise OSError("not running as root")

    os.close(os.open("/dev/net/tun", os.O_RDWR))
    name = f"starling-test-{os.getpid()}-0"
    output("ip", "netns", "add", name)
    output("ip", "netns", "delete", name)


def probe_ipv6():
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
        probe.bind(("::", 0))


def fetch(*arguments, env=None):
    """Only an unreachable hub is a reason to skip; any other failure of `starling fetch` fails the run."""
    try:
        return output(os.environ["STARLING_TEST_BINARY"], "fetch", *arguments, DEFAULT_MODEL, env=env)
    except OSError as error:
        if "cannot be reached" in str(error):
            raise
        sys.exit(f"starling fetch failed: {error}")


def fetch_model():
    os.environ["STARLING_TEST_MODEL"] = fetch()


def probe_hub():
    with tempfile.TemporaryDirectory() as cache:
        fetch("--engine", "vllm", env={**os.environ, "HF_HUB_CACHE": cache})


def install_llama_cpp():
    output("scripts/install_engine.sh", "llama.cpp")


def install_vllm_scheduler():
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        raise OSError("not x86-64 Linux")
    output("scripts/install_vllm_scheduler.sh", "newest")


def set_up(probe, package=None):
    """Returns why `probe` raises OSError even after need.sh has installed `package`, or None."""
    try:
        probe()
    except OSError as error:
        if package is None:
            return str(error)
        subprocess.run(["scripts/need.sh", package], stdin=subprocess.DEVNULL, check=False)
        return set_up(probe)
    return None


def build():
    """Builds the tests and the `starling` binary, and lists the tests."""
    listing = subprocess.run(
        ["cargo", "nextest", "list", *CARGO_ARGUMENTS, "--message-format", "json"], stdout=subprocess.PIPE, check=False
    )
    if listing.returncode != 0:
        sys.exit("FAILED: build")

    summary = json.loads(listing.stdout)
    target = Path(summary["rust-build-meta"]["target-directory"])
    os.environ.setdefault("STARLING_TEST_BINARY", str(target / "debug/starling"))
    return [
        RustTest(binary_id, name, case["ignored"])
        for binary_id, suite in summary["rust-suites"].items()
        for name, case in suite.get("testcases", {}).items()
    ]


def prepare(needs_python):
    """Builds while it installs. Returns the tests, why each missing prerequisite is missing, and the interpreter."""
    # apt and micromamba each allow one installation at a time, and venv.sh may call apt too.
    with ThreadPoolExecutor(1) as apt, ThreadPoolExecutor(1) as conda, ThreadPoolExecutor() as downloads:
        with stage("build"):
            reasons = {
                "UCX": apt.submit(set_up, probe_ucx, "ucx"),
                "Chromium": apt.submit(set_up, probe_chromium, "chromium"),
                "network namespaces": apt.submit(set_up, probe_namespaces, "ip"),
                "IPv6": downloads.submit(set_up, probe_ipv6),
            }
            if needs_python:
                venv = apt.submit(output, "scripts/venv.sh")
                reasons["llama.cpp"] = conda.submit(set_up, install_llama_cpp)
                reasons["vLLM's scheduler"] = conda.submit(set_up, install_vllm_scheduler)
            tests = build()

        with stage("remaining downloads"):
            reasons["hub"] = downloads.submit(set_up, probe_hub)
            reasons["model"] = downloads.submit(set_up, fetch_model)
            missing = {name: reason.result() for name, reason in reasons.items() if reason.result() is not None}
            return tests, missing, venv.result() if needs_python else None


def dependent_tests(tests, prerequisite):
    dependent = set()
    for pattern in DEPENDENT_TESTS[prerequisite]:
        matches = {test for test in tests if re.search(pattern, str(test))}
        if not matches:
            sys.exit(f"pattern for prerequisite {prerequisite} matches no test: {pattern}")
        dependent |= matches
    return sorted(dependent)


def describe_skips(tests, unavailable):
    """Returns the skips that CI accepts and those that it does not."""
    expected = []
    unexpected = []
    for name, dependent in unavailable.items():
        skips = expected if name in OPTIONAL_IN_CI else unexpected
        skips += [f"{test} (needs {name})" for test in [*dependent, *DEPENDENT_PYTHON_TESTS.get(name, [])]]

    for test in tests:
        if test.is_ignored:
            reason = IGNORED.get(test.name.split("::")[-1])
            (expected if reason else unexpected).append(f"{test} ({reason or 'ignored'})")
    return expected, unexpected


def run_nextest(skipped, arguments):
    exclusions = [f"!(binary_id(={test.binary_id}) & test(={test.name}))" for test in skipped]
    runnable = " & ".join(["all()", *exclusions])
    return subprocess.call(["cargo", "nextest", "run", *CARGO_ARGUMENTS, "--no-fail-fast", "-E", runnable, *arguments])


def pytest_sessions(missing):
    """Returns the arguments of each session by name, longest first."""
    sessions = {}
    if "model" not in missing:
        # One session runs all llama.cpp tests, because the first of them converts the model.
        if "llama.cpp" not in missing:
            sessions["llama.cpp"] = ["tests/engines", "-m", "llama_cpp"]
        serverless = ["-m", "not vllm and not sglang and not llama_cpp"]
        sessions["KV connector"] = ["tests/engines", *serverless, "-k", "kv_connector"]
        sessions["emulated GPUs"] = ["tests/gpu", "-m", "not (full_size or ucx or rdma or in_vm)"]
        sessions["engines"] = ["tests/engines", *serverless, "-k", "not kv_connector"]

    deselect = ["-k", "not real_model"] if "model" in missing else []
    sessions["package"] = ["python/tests", *deselect]
    sessions["templates and tokenizers"] = ["tests/models"]
    sessions["SDKs"] = [*SDK_TESTS, *deselect]
    return sessions


def python_test_commands(python, missing):
    commands = {
        name: [python, "-m", "pytest", "--quiet", "--durations=5", *arguments]
        for name, arguments in pytest_sessions(missing).items()
    }
    if "vLLM's scheduler" not in missing:
        commands["differential"] = ["env", "VERSION=newest", "scripts/test_differential.sh", "--jobs", "2"]
    return commands


def run_python_tests(commands):
    """Runs the sessions concurrently, prints each one's output when it ends, and returns the names of the failed."""

    def run(name):
        command = commands[name]
        return name, subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)

    failed = []
    with ThreadPoolExecutor(CONCURRENT_PYTEST_SESSIONS) as pool:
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


def main(nextest_arguments):
    os.chdir(Path(__file__).resolve().parents[1])
    if subprocess.call(["scripts/need.sh", "cargo", "cc", "kill", "nextest"]) != 0:
        return 1

    runs_everything = not nextest_arguments
    tests, missing, python = prepare(needs_python=runs_everything)
    for name, reason in missing.items():
        print(f"unavailable: {name}: {reason}", flush=True)

    dependent = {name: dependent_tests(tests, name) for name in DEPENDENT_TESTS}
    unavailable = {name: dependent[name] for name in missing}
    expected, unexpected = describe_skips(tests, unavailable)
    if unexpected and os.environ.get("CI", "") not in ("", "0", "false"):
        return "\n  ".join(["CI must not skip these tests; see docs/testing.md:", *unexpected])

    failed = []
    with stage("Rust tests"):
        if run_nextest(sorted(set().union(*unavailable.values())), nextest_arguments) != 0:
            failed.append("Rust tests")
    if runs_everything:
        with stage("doc tests"):
            if subprocess.call(["cargo", "test", *CARGO_ARGUMENTS, "--doc", "--quiet"]) != 0:
                failed.append("doc tests")
        with stage("Python tests"):
            failed += run_python_tests(python_test_commands(python, missing))

    print()
    for test in expected + unexpected:
        print(f"SKIPPED {test}")
    for name, seconds in stage_durations.items():
        print(f"{seconds:6.0f} s  {name}")
    verdict = f"FAILED: {', '.join(failed)}" if failed else "PASSED"
    print(verdict, *(f"(skipped tests that need {name})" for name in missing))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
