"""The flags, the agents and the deployment that both batch benchmarks use."""

import contextlib
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from typing import Any

import records
from routers import deployment, network, sessions
from routers.sizes import SIZES
from routers.timed_vllm import servers

# The default of --planner-itl-ms, which is 20 tokens/s.
ITL_TARGET_MS = 50
# With more agents for each engine, the `agents` benchmark serves no more turns.
AGENTS_PER_ENGINE = 36
STRIDE = 4
INCLUDE_USAGE = {"stream_options": {"include_usage": True}}


def parse_arguments(parser: ArgumentParser, seconds: float) -> Namespace:
    add = parser.add_argument
    add("--engines", type=int, default=2)
    add("--slowdown", type=float, default=1, help="stretch time, if the run is short of CPU")
    add("--seconds", type=float, default=seconds, help="duration of the measurement")
    sessions.add_sessions_flag(parser)
    records.add_json_flag(parser)
    parser.set_defaults(blocks=None, gateways=1, peers=None, network=400)
    parser.set_defaults(host_ratio=2, disk_ratio=0)

    args = parser.parse_args()
    args.sizes = SIZES["scaled"].stretch(STRIDE, args.slowdown)
    args.warm_up = args.sizes.warm_up_seconds * args.slowdown
    args.seconds *= args.slowdown
    return args


def starling(args: Namespace) -> deployment.Router:
    """Has the default ITL target, stretched like the steps."""
    target_ms = round(ITL_TARGET_MS * STRIDE * args.slowdown)
    return deployment.ROUTERS["starling"]._replace(flags=f"--planner-itl-ms {target_ms}")


@contextlib.contextmanager
def prepare(args: Namespace, routers: list[deployment.Router]) -> Iterator[tuple[list[Any], str]]:
    """Yields the scaled sessions, and their description."""
    recorded = sessions.load(args.sessions)
    args.routers = routers
    deployment.prepare(args)
    servers.install()
    network.enter_namespace()

    with servers.ForkServer() as args.fork_server:
        scaled = [sessions.scale(session, args.sizes) for session in recorded]
        yield scaled, f"Input: {sessions.describe(recorded)}."
