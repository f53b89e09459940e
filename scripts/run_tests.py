#!/usr/bin/env python3
"""Usage: run_tests.py BINARY [NEXTEST ARGUMENTS...]

Sets up test prerequisites, then runs nextest and the Python tests. A test fails if its prerequisite is missing,
so this script filters such tests out and reports them as skipped. With CI set, an unlisted skip is a failure.
"""

import ctypes
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from typing import Callable, NamedTuple, Optional

DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

# The rest of tests/clients needs the packages that `make test-clients` installs.
SDK_TESTS = [f"tests/clients/test_{name}.py" for name in ("anthropic", "openai", "openai_real_model")]

# Prerequisites that CI may lack. Container runtimes often disable IPv6, and nothing can be installed to enable it.
OPTIONAL_IN_CI = {"IPv6"}

# The only tests that may be marked #[ignore].
IGNORED = {
    "peer_process": "child process of the transport tests",
    "consumer_process": "child process of the transport tests",
    "join_with_500_workers_of_20_models": "manual benchmark",
    "update_cost_at_10_000_nodes": "manual benchmark",
}


class Prerequisite(NamedTuple):
    name: str
    probe: Callable[[], object]  # raises OSError if the prerequisite is missing
    filters: list[str]  # nextest filtersets; each must match a test
    install: Optional[str] = None  # argument of need.sh

    @property
    def tests(self):
        return " | ".join(self.filters) or "none()"


def output(*command, env=None):
    done = subprocess.run(command, capture_output=True, text=True, env=env, check=False)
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


def fetch(binary, *arguments, env=None):
    """Only an unreachable hub is a reason to skip; any other failure of `starling fetch` fails the run."""
    try:
        return output(binary, "fetch", *arguments, DEFAULT_MODEL, env=env)
    except OSError as error:
        if "cannot be reached" in str(error):
            raise
        sys.exit(f"starling fetch failed: {error}")


def system_tests(*prefixes):
    return [f"binary(system) & test(/^{prefix}/)" for prefix in prefixes]


def prerequisites(binary):
    def fetch_model():
        os.environ["STARLING_TEST_MODEL"] = fetch(binary)

    def probe_hub():
        with tempfile.TemporaryDirectory() as cache:
            fetch(binary, "--engine", "vllm", env={**os.environ, "HF_HUB_CACHE": cache})

    model_tests = [
        "test(real_model)",
        "package(starling-backend-cpu) & test(/^tests::structured_output::/)",
        *system_tests(
            "cluster_join::greedy_outputs_match",
            "failover::failover_preserves_output_with_greedy",
            "kv_transfer::",
            "mesh_freeze::workers_keep_serving",
            "model_download::cached_model",
            "multi_tenancy::engine_without_cache_control",
            "remote_engine::",
            "rollout::disk_tier",
            "rollout::external_engine",
            "rollout::rolling_update",
            "rollout::worker_with_another_template",
            "supervision::hung_external_server",
        ),
    ]
    ucx_tests = [
        "package(starling-kv-transport) & test(/^tests::ucx/)",
        "package(starling-kv-transport) & test(capture_of_ucx)",
        "package(starling-cuda) & test(over_ucx)",
        "binary(loopback) & !test(missing_library)",
        *system_tests("kv_transfer_faults::ucx_"),
    ]
    browser_tests = system_tests("dashboard::dashboard_renders", "dashboard::dashboard_requires_login")
    namespace_tests = [
        "binary(system) & test(/^mesh_/) & !test(node_behind_port_forward)",
        *system_tests("key_rotation::key_rotation_leaks_no_names", "kv_transfer_faults::partition_kill_or_freeze"),
        *system_tests("kv_transfer_faults::ucx_"),
    ]
    return [
        Prerequisite("UCX", probe_ucx, ucx_tests, "ucx"),
        Prerequisite("Chromium", probe_chromium, browser_tests, "chromium"),
        Prerequisite("network namespaces", probe_namespaces, namespace_tests, "ip"),
        Prerequisite("IPv6", probe_ipv6, ["test(dual_stack_socket_supports_ipv4)"]),
        Prerequisite("hub", probe_hub, system_tests("model_download::fetch_for_remote_engine")),
        Prerequisite("model", fetch_model, model_tests),
        Prerequisite("llama.cpp", lambda: output("scripts/install_engine.sh", "llama.cpp"), []),
    ]


def set_up(prerequisite):
    """Returns why the prerequisite is unavailable, or None."""
    try:
        prerequisite.probe()
    except OSError as error:
        if prerequisite.install is None:
            return str(error)
        subprocess.run(["scripts/need.sh", prerequisite.install], check=False)
        return set_up(prerequisite._replace(install=None))
    return None


def list_tests(*arguments):
    command = ["cargo", "nextest", "list", "--locked", "--workspace", "--cargo-quiet", "--message-format", "json"]
    suites = json.loads(subprocess.check_output([*command, "--ignore-default-filter", *arguments]))["rust-suites"]
    return [
        f"{binary} {name}"
        for binary, suite in suites.items()
        for name, case in suite.get("testcases", {}).items()
        if case["filter-match"]["status"] == "matches"
    ]


def main(binary, *nextest_arguments):
    expected = []
    unexpected = []
    missing = {}
    for prerequisite in prerequisites(binary):
        for filterset in prerequisite.filters:
            if not list_tests("-E", filterset):
                return f"filter for prerequisite {prerequisite.name} matches no test: {filterset}"
        print(f"setting up: {prerequisite.name}", flush=True)
        reason = set_up(prerequisite)
        if reason is not None:
            print(f"unavailable: {prerequisite.name}: {reason}", flush=True)
            missing[prerequisite.name] = prerequisite.tests
            skips = expected if prerequisite.name in OPTIONAL_IN_CI else unexpected
            skips += [f"{test} (needs {prerequisite.name})" for test in list_tests("-E", prerequisite.tests)]
    if "model" in missing:
        unexpected += ["tests/clients *real_model* (needs model)", "tests/engines (needs model)"]
        unexpected.append("python/tests *real_model* (needs model)")
    if "llama.cpp" in missing:
        unexpected.append("tests/engines -m llama_cpp (needs llama.cpp)")
    for test in list_tests("--run-ignored", "only"):
        reason = IGNORED.get(test.split()[-1].split("::")[-1])
        (expected if reason else unexpected).append(f"{test} ({reason or 'ignored'})")
    if unexpected and os.environ.get("CI", "") not in ("", "0", "false"):
        return "\n  ".join(["CI must not skip these tests; see docs/testing.md:", *unexpected])

    runnable = " & ".join(["all()", *(f"!({tests})" for tests in missing.values())])
    nextest = ["cargo", "nextest", "run", "--locked", "--workspace", "--no-fail-fast", "-E", runnable]
    status = subprocess.call([*nextest, *nextest_arguments])
    if status == 0 and not nextest_arguments:
        python = subprocess.check_output(["scripts/venv.sh"], text=True).strip()
        os.environ["STARLING_TEST_BINARY"] = binary
        deselect = ["-k", "not real_model"] if "model" in missing else []
        status = subprocess.call([python, "-m", "pytest", "--quiet", *deselect, "python/tests"])
        status = status or subprocess.call([python, "-m", "pytest", "--quiet", *deselect, *SDK_TESTS])
        status = status or subprocess.call([python, "-m", "pytest", "--quiet", "tests/models"])
        if status == 0 and "model" not in missing:
            markers = "not vllm and not sglang" + (" and not llama_cpp" if "llama.cpp" in missing else "")
            status = subprocess.call([python, "-m", "pytest", "--quiet", "tests/engines", "-m", markers])
    for test in expected + unexpected:
        print(f"SKIPPED {test}")
    print("FAILED" if status else "PASSED", *(f"(skipped tests that need {name})" for name in missing))
    return status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 1 else __doc__)
