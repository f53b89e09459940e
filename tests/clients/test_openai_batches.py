"""The Files and Batch APIs through OpenAI's SDK, at their limits and across crashes."""

import json
import re
from pathlib import Path

import openai

from harness import Cluster, Node, wait_until
from harness.client import API_KEY

NUM_LINES = 50_000
# Makes the file nearly as large as one may be.
LINE_BYTES = 4_000
# Each wait has a deadline, so it covers few enough lines for a slow machine.
LINES_PER_WAIT = 250
CHAT = "/v1/chat/completions"


def write_requests(path: Path) -> None:
    with path.open("w") as file:
        for number in range(NUM_LINES):
            body = {
                "model": "simulated",
                "messages": [{"role": "user", "content": str(number)}],
                "max_tokens": 1 + number % 3,
                "ignore_eos": True,
            }
            line = {"custom_id": str(number), "method": "POST", "url": CHAT, "body": body}
            print(json.dumps(line).ljust(LINE_BYTES), file=file)


def peak_memory(node: Node) -> int:
    status = Path(f"/proc/{node.child.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) << 10


def test_largest_batch_has_one_result_per_line_after_gateways_and_workers_are_killed():
    with Cluster() as cluster:
        router = cluster.up("--role", "router")
        flags = ("--role", "gateway", "--actor-store", cluster.dir / "store")
        workers = [cluster.join(router, "--engine", "simulated") for _ in range(2)]
        gateways = [cluster.join(router, *flags) for _ in range(2)]
        idle_memory = max(map(peak_memory, gateways))
        client = openai.OpenAI(base_url=f"{gateways[0].url}/v1", api_key=API_KEY, max_retries=10)

        path = cluster.dir / "requests.jsonl"
        write_requests(path)
        with path.open("rb") as requests:
            file = client.files.create(file=requests, purpose="batch")
        batch = client.batches.create(input_file_id=file.id, endpoint=CHAT, completion_window="24h")

        def wait_for_lines(count: int) -> None:
            def is_reached():
                counts = client.batches.retrieve(batch.id).request_counts
                return counts.completed + counts.failed >= count

            wait_until(is_reached, f"{count} lines")

        peaks = []
        victims = [gateways[0], workers[0], gateways[1], workers[1]] * 2
        kill_interval = NUM_LINES // 10
        for count in range(LINES_PER_WAIT, NUM_LINES + 1, LINES_PER_WAIT):
            wait_for_lines(count)
            if victims and count % kill_interval == 0:
                peaks += map(peak_memory, gateways)
                victims.pop(0).restart()

        wait_until(lambda: client.batches.retrieve(batch.id).status == "completed", "the batch")
        batch = client.batches.retrieve(batch.id)
        results = map(json.loads, client.files.content(batch.output_file_id).iter_lines())
        lengths = [
            (int(it["custom_id"]), it["response"]["body"]["usage"]["completion_tokens"])
            for it in results
        ]
        assert sorted(lengths) == [(number, 1 + number % 3) for number in range(NUM_LINES)]
        assert batch.error_file_id is None

        growth = max(*peaks, *map(peak_memory, gateways)) - idle_memory
        print(f"a gateway's memory grew by at most {growth >> 20} MiB")
        assert growth < file.bytes * 3 // 4
