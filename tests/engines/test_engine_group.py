"""A vLLM engine whose two ranks run in different network namespaces. Needs root."""

import json
import os
import random
import re
import secrets
import signal
import subprocess
from collections.abc import Iterator
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from harness import Cluster, Node, free_port, wait_until
from harness.paths import NEWEST_VLLM
from harness.process import START_TIMEOUT_S
from harness.tiny_models import TinyDeepSeekV3, TinyLlama, TinyVllm

pytestmark = [pytest.mark.vllm, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

NUM_TOKENS = 400


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


class Network:
    """Hosts 1 and 2 are namespaces, bridged to this machine as host 254."""

    def __init__(self) -> None:
        self.name = f"sg{secrets.token_hex(3)}"
        # From the range that is reserved for benchmarks.
        self.subnet = f"198.19.{secrets.randbelow(256)}"

    def create(self) -> None:
        ip(f"link add {self.name} up type bridge")
        ip(f"address add {self.subnet}.254/24 dev {self.name}")
        for host in (1, 2):
            name = f"{self.name}-{host}"
            ip(f"netns add {name}")
            ip(f"link add {name} up master {self.name} type veth peer name eth0 netns {name}")
            ip(f"-n {name} address add {self.subnet}.{host}/24 dev eth0")
            ip(f"-n {name} link set eth0 up")
            ip(f"-n {name} link set lo up")

    def close(self) -> None:
        for host in (1, 2):
            subprocess.run(["ip", "netns", "delete", f"{self.name}-{host}"])
        subprocess.run(["ip", "link", "delete", self.name])


class Member(Node):
    """A node in the network namespace $NETNS."""

    def spawn(self) -> None:
        self.command = ["ip", "netns", "exec", self.env["NETNS"], *self.command]
        super().spawn()

    def rank_pids(self) -> list[int]:
        return [int(pid) for pid in re.findall(r"engine process started pid=(\d+)", self.log())]


def start_member(
    cluster: Cluster,
    network: Network,
    host: int,
    flags: str,
    engine_flags: str = "-tp=2",
    model: type[TinyVllm] = TinyLlama,
) -> Member:
    env = model.base_env() | {
        "NETNS": f"{network.name}-{host}",
        "EMULATE_OFFLOADING": "nvidia",
        "GLOO_SOCKET_IFNAME": "eth0",
        "UCX_NET_DEVICES": "eth0",
        "UCX_TLS": "tcp,self",
        # The default port. The test environment preloads NIXL only if this is set.
        "VLLM_NIXL_SIDE_CHANNEL_PORT": "5600",
    }
    flags += f" --bind={network.subnet}.{host}:0 --engine=vllm --engine-group-size=2"
    command = [*model.script_command(cluster.dir), *engine_flags.split()]
    return cluster.start(Member, "join", *flags.split(), "--", *command, env=env, wait=False)


@pytest.fixture
def network() -> Iterator[Network]:
    network = Network()
    try:
        network.create()
        yield network
    finally:
        network.close()


def test_two_ranks_serve_as_one_worker_and_survive_the_death_of_either(
    network: Network, cluster: Cluster
) -> None:
    seed = f"{network.subnet}.254:{free_port()}"
    flags = [f"--bind={seed}", "--engine=vllm", "--kv-connector=off"]
    command = TinyLlama.base_command()
    single = cluster.up(*flags, "--", *command, env=TinyLlama.base_env(), wait=False)
    single.address = seed
    group = f"--seeds={seed} --engine-group=tiny"
    # The connector, which selects the host tier, needs this release.
    model = TinyLlama.on_release(NEWEST_VLLM)
    leader = start_member(cluster, network, 1, f"{group} --kv-host-size=20MiB", model=model)
    follower = start_member(cluster, network, 2, f"{group} --kv-host-size=10MiB", model=model)
    cluster.wait_ready()

    def workers() -> dict[str, str]:
        rows = single.cli_json("instances")
        return {row["node"]: row["routable"] for row in rows if row["kind"] == "worker"}

    def wait_for_group(starts: int) -> None:
        def serves() -> bool:
            restarted = all(len(node.rank_pids()) == starts for node in (leader, follower))
            return restarted and workers() == {single.name: "yes", leader.name: "yes"}

        wait_until(serves, "the group", START_TIMEOUT_S)
        texts = [single.complete("1, 2, 3,", node.pin).text for node in (single, leader)]
        assert texts[0] == texts[1]

    wait_for_group(1)
    assert "using vLLM's own host tier of 10 MiB" in leader.log()

    for starts, victim in enumerate([follower, leader], 2):
        failovers = single.metric("starling_gateway_failovers_total")
        streams = [
            single.stream(f"{index}: {starts}", max_tokens=NUM_TOKENS, ignore_eos=True)
            for index in range(6)
        ]
        for stream in streams:
            next(stream)

        os.killpg(os.getpgid(victim.rank_pids()[-1]), signal.SIGKILL)
        for stream in streams:
            assert stream.finish().usage["completion_tokens"] == NUM_TOKENS
        assert single.metric("starling_gateway_failovers_total") > failovers
        wait_for_group(starts)


def test_each_member_of_an_expert_parallel_group_serves_its_rank(
    network: Network, cluster: Cluster
) -> None:
    seed = f"{network.subnet}.254:{free_port()}"
    gateway = cluster.up(f"--bind={seed}", "--role=gateway,router")
    gateway.address = seed
    flags = f"--seeds={seed} --engine-group=wide --kv-host-size=20MiB"
    recipe = "-dp=2 --data-parallel-size-local=1 --data-parallel-hybrid-lb --enable-expert-parallel"
    members = [start_member(cluster, network, it, flags, recipe, TinyDeepSeekV3) for it in (1, 2)]
    cluster.wait_ready()

    def check_ranks(starts: int) -> None:
        def serves() -> bool:
            has_started = all(len(member.rank_pids()) == starts for member in members)
            return has_started and gateway.count_routable_workers() == 2

        wait_until(serves, "both ranks", START_TIMEOUT_S)
        for token, member in enumerate(members, 1000 * starts):
            cold = gateway.complete([token] * 300, member.pin)
            warm = gateway.complete([token] * 300)
            assert (cold.cached_tokens, cold.text) == (0, warm.text)
            assert warm.cached_tokens >= 256

    check_ranks(1)
    assert re.search(r"exact-routing +on", gateway.cli("status", "--all"))

    os.killpg(os.getpgid(members[1].rank_pids()[-1]), signal.SIGKILL)
    check_ranks(2)


@pytest.mark.full
def test_groups_disaggregate_through_nixl(network: Network, cluster: Cluster) -> None:
    seed = f"{network.subnet}.254:{free_port()}"
    gateway = cluster.up(f"--bind={seed}", "--role=gateway,router")
    # The leaders are on different hosts, so both can use NIXL's default port.
    for role, hosts in [("prefill", (1, 2)), ("decode", (2, 1))]:
        for rank, host in enumerate(hosts):
            flags = f"--seeds={seed} --worker-role={role}"
            flags += f" --engine-group={role} --engine-group-rank={rank}"
            address = f"--host={network.subnet}.{host} --port={8000 + rank}"
            start_member(cluster, network, host, flags, f"-tp=2 {address}")
    cluster.wait_ready()

    def transferred_tokens() -> float:
        url = f"http://{network.subnet}.2:8000/metrics"
        metrics = build_opener(ProxyHandler({})).open(url, timeout=60).read().decode()
        pattern = r'by_source_total.*source="external_kv_transfer".* (\S+)'
        return sum(map(float, re.findall(pattern, metrics)))

    rng = random.Random(0)

    def complete_remotely() -> tuple[list[int], str] | None:
        prompt = rng.sample(range(1000, 20000), 600)
        before = transferred_tokens()
        text = gateway.complete(prompt).text
        return (prompt, text) if transferred_tokens() - before >= len(prompt) - 1 else None

    prompt, text = wait_until(complete_remotely, "a remote prefill")

    # A direct request bypasses the transfer, and a new salt bypasses the prefix cache.
    body = {"prompt": prompt, "max_tokens": 8, "temperature": 0, "cache_salt": "reference"}
    url = f"http://{network.subnet}.2:8000/v1/completions"
    request = Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    local = json.load(build_opener(ProxyHandler({})).open(request, timeout=60))
    assert local["choices"][0]["text"] == text
