"""Measures Mooncake's transfer engine over TCP. Needs `pip install mooncake-transfer-engine-non-cuda`."""

import sys
import time

from mooncake.engine import TransferEngine
from peer_harness import BUFFER_BYTES, allocate_buffer, argument_parser, measure, send_handshake, target_process


def main():
    args = argument_parser(__doc__).parse_args()
    buffer = allocate_buffer()
    engine = TransferEngine()
    if engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") != 0:
        sys.exit("failed to initialize the transfer engine")
    if engine.register_memory(buffer.ctypes.data, BUFFER_BYTES) != 0:
        sys.exit("failed to register memory")
    if args.target:
        send_handshake(endpoint=f"127.0.0.1:{engine.get_rpc_port()}", address=buffer.ctypes.data)
        sys.stdin.read()
        return

    with target_process() as target:

        def pull(page_bytes, local_pages, remote_pages):
            local = [buffer.ctypes.data + page * page_bytes for page in local_pages]
            remote = [target["address"] + page * page_bytes for page in remote_pages]
            start = time.perf_counter()
            if engine.batch_transfer_sync_read(target["endpoint"], local, remote, [page_bytes] * len(local)) != 0:
                sys.exit("transfer failed")
            return time.perf_counter() - start

        measure(args, pull)


if __name__ == "__main__":
    main()
