"""Measures NIXL over the transports selected by UCX_TLS. Needs `pip install nixl-cu12` or `nixl-cu13`."""

import contextlib
import functools
import importlib
import os
import select
import sys
import time

import numpy
from peer_harness import BUFFER_BYTES, allocate_buffer, argument_parser, measure, send_handshake, target_process

TRANSFER_TIMEOUT_S = 30


def import_nixl():
    for package in ("nixl", "nixl_cu12", "nixl_cu13"):
        with contextlib.suppress(ImportError):
            return importlib.import_module(f"{package}._api")
    sys.exit("NIXL is not installed")


def run_target(args, agent, address):
    send_handshake(metadata=agent.get_agent_metadata().hex(), address=address)
    while not select.select([sys.stdin], [], [], 0)[0]:
        # Without a progress thread, polling for notifications drives the connections.
        agent.get_new_notifs()
        if not args.polling:
            time.sleep(0.001)


def run_initiator(args, agent, address, target):
    target_name = os.fsdecode(agent.add_remote_agent(bytes.fromhex(target["metadata"])))

    @functools.cache
    def descriptors(agent_name, base, page_bytes):
        table = [(base + offset, page_bytes, 0) for offset in range(0, BUFFER_BYTES, page_bytes)]
        return agent.prep_xfer_dlist(agent_name, numpy.array(table, dtype=numpy.uint64), "DRAM")

    def pull(page_bytes, local_pages, remote_pages):
        handle = agent.make_prepped_xfer(
            "READ",
            descriptors("NIXL_INIT_AGENT", address, page_bytes),
            numpy.array(local_pages, dtype=numpy.int32),
            descriptors(target_name, target["address"], page_bytes),
            numpy.array(remote_pages, dtype=numpy.int32),
        )
        start = time.perf_counter()
        state = agent.transfer(handle)
        while state == "PROC":
            state = agent.check_xfer_state(handle)
            if time.perf_counter() - start > TRANSFER_TIMEOUT_S:
                sys.exit("transfer timed out")
        elapsed = time.perf_counter() - start
        if state != "DONE":
            sys.exit(f"transfer failed with state {state}")
        agent.release_xfer_handle(handle)
        return elapsed

    measure(args, pull)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--progress", action="store_true", help="enable the progress thread, as NIXL does by default")
    parser.add_argument("--polling", action="store_true", help="busy-poll in the target instead of every millisecond")
    args = parser.parse_args()
    nixl = import_nixl()
    config = nixl.nixl_agent_config(enable_prog_thread=args.progress, backends=["UCX"])
    agent = nixl.nixl_agent("target" if args.target else "initiator", config)
    buffer = allocate_buffer()
    agent.register_memory([(buffer.ctypes.data, BUFFER_BYTES, 0, "")], "DRAM")
    if args.target:
        run_target(args, agent, buffer.ctypes.data)
        return
    with target_process() as target:
        run_initiator(args, agent, buffer.ctypes.data, target)
    os._exit(0)  # The agent's destructor would wait for the killed target.


if __name__ == "__main__":
    main()
