"""Runs one seed: traffic, sometimes a fault, and then requests that load what was saved."""

import dataclasses
import json
import random
import selectors
from http.client import HTTPConnection
from typing import Any

from harness.client import DEFAULT_HEADERS

from .deployment import Deployment, Worker
from .history import History
from .server import MAX_EXTRA_TOKENS, MODEL_NAME, Call
from .settings import EngineSettings, choose_engine
from .tokens import generate, is_possible_output
from .traffic import RequestPlan, TrafficGenerator

# Faults strike the second worker. They take real time, which makes them expensive.
FAULT_RATES = {None: 0.88, "kill": 0.03, "drain": 0.04, "disconnect": 0.025, "stall": 0.025}
# How long the engines stand still for a request or its cancellation to arrive.
ARRIVAL_TIMEOUT_S = 0.3
# The connector loads a prefix only if the pool also has room to recompute it.
MIN_POOL_SIZE_FOR_LOADS = 2.5
# A pool for one sequence of this length has room for a node's self-check.
SELF_CHECK_MODEL_LEN = 160
PROBE = RequestPlan([0], "probe", worker=0)


class Exchange:
    """A client's request to the gateway."""

    def __init__(self, deployment: Deployment, plan: RequestPlan, is_pinned: bool) -> None:
        self.plan = plan
        self.is_done = False
        self.response: tuple[int, Any] | None = None
        # The engine requests that this one has caused on arrival.
        self.calls: list[Call] = []
        self._selector = deployment.selector

        body = {
            "model": MODEL_NAME,
            "prompt": plan.prompt,
            "cache_salt": plan.salt,
            "max_tokens": plan.max_tokens,
            "n": plan.n,
            "temperature": int(plan.n > 1),
            "return_token_ids": True,
        }
        pin = deployment.workers[plan.worker].node.pin if is_pinned else {}
        self._connection = HTTPConnection("127.0.0.1", deployment.gateway.port)
        self._connection.request("POST", "/v1/completions", json.dumps(body), DEFAULT_HEADERS | pin)
        self._socket = self._connection.sock
        self._selector.register(self._socket, selectors.EVENT_READ, self._read_response)

    def _read_response(self) -> None:
        self._selector.unregister(self._socket)
        response = self._connection.getresponse()
        self.response = response.status, json.load(response)
        self.is_done = True

    def abort(self) -> None:
        self._selector.unregister(self._socket)
        self._connection.close()
        self.is_done = True

    def find_calls(self, worker: Worker) -> list[Call]:
        """Returns this request's calls to `worker`, or after a late arrival all with its prompt."""
        prompt = self.plan.prompt
        calls = [call for call in worker.engine.calls.values() if call.sequence.prompt == prompt]
        arrived = [call for call in calls if call in self.calls]
        # One choice can start here at once, while another follows its remote prefill.
        return arrived if len(arrived) >= self.plan.n else calls

    def check_output(self) -> None:
        if self.response is None:
            return
        status, body = self.response
        assert status == 200, f"{self.plan}: {body}"

        plan = self.plan
        outputs = [choice["token_ids"] for choice in body["choices"]]
        assert list(map(len, outputs)) == [plan.max_tokens] * plan.n, outputs
        assert all(is_possible_output(plan.prompt, output) for output in outputs), outputs
        assert plan.n > 1 or outputs == [generate(plan.prompt, plan.max_tokens)], outputs


class Scenario:
    def __init__(self, deployment: Deployment, seed: int) -> None:
        self._deployment = deployment
        self._rng = rng = random.Random(seed)
        self.events: list[str] = []
        self._step = 0
        self._aborts: dict[Exchange, int] = {}
        self._exchanges: list[Exchange] = []

        [self.fault] = rng.choices(list(FAULT_RATES), list(FAULT_RATES.values()))
        traffic = TrafficGenerator(seed, rng, deployment.settings)
        self._requests = traffic.requests(max_output_tokens=36)
        if self.fault == "drain":
            for plan in self._requests:
                plan.max_tokens += 40
        self._follow_ups = list(map(traffic.follow_up, rng.sample(self._requests, 2)))

        plans = self._requests + self._follow_ups
        max_len = max(len(plan.prompt) + plan.max_tokens for plan in plans) + MAX_EXTRA_TOKENS
        model = deployment.settings.model
        self.engines = [choose_engine(rng, model, max_len) for _ in deployment.workers]
        if self.fault == "stall":
            self.engines[1] = dataclasses.replace(self.engines[1], timeout_seconds=0.01)
        if self.fault in ("kill", "drain"):
            max_len = max(max_len, SELF_CHECK_MODEL_LEN)
            self.engines[1] = dataclasses.replace(self.engines[1], max_model_len=max_len)

    def __str__(self) -> str:
        parts = [self._deployment.settings, *self.engines, f"fault: {self.fault}"]
        return "\n".join(map(str, parts))

    def run(self) -> None:
        deployment = self._deployment
        if not deployment.is_routable:
            # New nodes check their engines, for which this seed's may be too small.
            rng = random.Random(str(self))
            settings = choose_engine(rng, deployment.settings.model, SELF_CHECK_MODEL_LEN)
            self._start_engines([settings] * len(self.engines), rng)
        self._start_engines(self.engines, self._rng)

        # A pinned request cannot move to another worker.
        is_pinned = self.fault not in ("kill", "drain")
        exchanges = [self._send(plan, is_pinned) for plan in self._requests]
        if self.fault in ("kill", "drain"):
            self._restart_node(deployment.workers[1])
        self._finish_requests()
        self._check_hand_offs(exchanges)
        self._wait_until_serving()

        # A wrong block shows only when an engine loads it.
        for worker in deployment.workers:
            worker.engine.reset_prefix_cache()
        self._load_saved_blocks(exchanges)
        deployment.check_nodes_are_idle()

    def _start_engines(self, engines: list[EngineSettings], rng: random.Random) -> None:
        for worker, settings in zip(self._deployment.workers, engines, strict=True):
            history = History(worker.node.name, self.events, self._deployment.counts)
            worker.engine.restart(settings, random.Random(rng.random()), history)
        self._wait_until_serving()

    def _wait_until_serving(self) -> None:
        deployment = self._deployment
        deployment.run_until_registered()
        if deployment.is_routable:
            return

        deployment.run_until_checked()
        # The gateway learns of a new worker by gossip.
        for index, worker in enumerate(deployment.workers):
            deployment.run_until(
                lambda index=index: self._is_routable(index), worker.node.name, 0.05
            )
        deployment.is_routable = True
        deployment.run_until_idle()

    def _is_routable(self, worker: int) -> bool:
        plan = dataclasses.replace(PROBE, worker=worker)
        exchange = Exchange(self._deployment, plan, is_pinned=True)
        self._deployment.run_until(lambda: exchange.is_done, "a response")
        return exchange.response is not None and exchange.response[0] == 200

    def _load_saved_blocks(self, exchanges: list[Exchange]) -> None:
        victim = self._deployment.workers[1].engine
        victim.relay.is_stalled = self.fault == "stall"

        finished = [exchange for exchange in exchanges if exchange.response]
        repeat = None
        if finished:
            original = self._rng.choice(finished)
            plan = original.plan
            holder = self._find_checkpoint_holder(original)
            repeat = self._send(RequestPlan(plan.prompt, plan.salt, holder))
            if holder != plan.worker:
                self._deployment.counts["repeats on prefill workers"] += 1
                self._send(RequestPlan(plan.prompt, plan.salt, plan.worker))
        for plan in self._follow_ups:
            self._send(plan)

        if self.fault == "disconnect":
            self._run_steps(self._rng.randint(0, 3))
            victim.relay.disconnect()
        self._finish_requests()
        if repeat:
            self._check_repeat_was_loaded(repeat)

    def _find_checkpoint_holder(self, exchange: Exchange) -> int:
        """Returns the worker that must be able to resume at the prompt's last block boundary.

        A direct transfer bypasses the host cache, and carries only the checkpoint before the
        prompt's last token. The decode engine saves that one only if it is at a block boundary.
        """
        plan = exchange.plan
        model = self._deployment.settings.model
        is_hybrid = len(model.block_sizes) > 1
        if not is_hybrid or (len(plan.prompt) - 1) % model.alignment == 0:
            return plan.worker

        worker = self._deployment.workers[plan.worker]
        is_direct = any(map(worker.engine.has_loaded_directly, exchange.find_calls(worker)))
        return 1 - plan.worker if is_direct else plan.worker

    def _send(self, plan: RequestPlan, is_pinned: bool = True) -> Exchange:
        deployment = self._deployment
        if plan.delay is None and self.fault != "drain":
            self._finish_requests()
        self._run_steps(plan.delay or 0)

        engines = [worker.engine for worker in deployment.workers]
        starts = [len(engine.calls) for engine in engines]
        self.events.append(f"client: {plan}")
        exchange = Exchange(deployment, plan, is_pinned)

        def has_arrived() -> bool:
            pairs = zip(engines, starts, strict=True)
            calls = (call for each, start in pairs for call in [*each.calls.values()][start:])
            exchange.calls = [call for call in calls if call.is_for(plan.prompt)]
            return len(exchange.calls) >= plan.n or exchange.is_done

        deployment.poll_until(has_arrived, ARRIVAL_TIMEOUT_S)
        deployment.counts["late arrivals"] += not has_arrived()
        self._exchanges.append(exchange)
        if plan.abort_after is not None:
            self._aborts[exchange] = self._step + plan.abort_after
        return exchange

    def _run_steps(self, count: int) -> None:
        for _ in range(count):
            self._abort_due_requests()
            self._deployment.step()

    def _abort_due_requests(self) -> None:
        for exchange, step in self._aborts.items():
            if step == self._step and not exchange.is_done:
                self._deployment.counts["aborts"] += 1
                exchange.abort()
                self._deployment.poll_until(
                    lambda calls=exchange.calls: not any(call.is_open for call in calls),
                    ARRIVAL_TIMEOUT_S,
                )
        self._step += 1

    def _finish_requests(self) -> None:
        def is_done() -> bool:
            self._abort_due_requests()
            return all(exchange.is_done for exchange in self._exchanges)

        self._deployment.run_until(is_done, "the responses")
        self._deployment.run_until_idle()
        while self._exchanges:
            self._exchanges.pop().check_output()

    def _restart_node(self, worker: Worker) -> None:
        deployment = self._deployment
        self._run_steps(self._rng.randint(0, 12))
        deployment.record_counters(worker)
        deployment.counts[f"{self.fault}s"] += 1

        if self.fault == "drain":
            worker.node.child.terminate()
            deployment.run_until(lambda: not worker.node.is_running(), "the drain", pause=0.01)
            assert worker.node.child.returncode == 0
        worker.node.restart(wait=False)
        worker.engine.relay.disconnect()
        deployment.is_routable = False

    def _must_load(self, worker: Worker) -> bool:
        return (
            self.fault is None
            and not self._deployment.settings.is_host_cache_small
            and worker.engine.settings.pool_size >= MIN_POOL_SIZE_FOR_LOADS
        )

    def _lacks_aligned_checkpoints(self) -> bool:
        """Returns whether vLLM computes a checkpoint within a block, and none at its boundary."""
        return self._deployment.settings.model.has_prefill_checkpoints and any(
            engine.prefix_match_unit for engine in self.engines
        )

    def _was_prefilled_remotely(self, exchange: Exchange) -> bool:
        prompt = exchange.plan.prompt
        calls = exchange.calls
        # In a direct transfer, the prefill call arrives later, so only its prompt identifies it.
        if [plan.prompt for plan in self._requests].count(prompt) == 1:
            peer = self._deployment.workers[1 - exchange.plan.worker]
            calls = list(peer.engine.calls.values())
        return any(call.is_prefill_only and call.is_for(prompt) for call in calls)

    def _check_hand_offs(self, exchanges: list[Exchange]) -> None:
        """After a remote prefill, the decode worker computes only the prompt's last token."""
        model = self._deployment.settings.model
        if "ring" in model.block_sizes and self._lacks_aligned_checkpoints():
            return

        for exchange in exchanges:
            worker = self._deployment.workers[exchange.plan.worker]
            is_remote = self._was_prefilled_remotely(exchange)
            if not (is_remote and exchange.response and self._must_load(worker)):
                continue

            self._deployment.counts["required hand-offs"] += 1
            expected = len(exchange.plan.prompt) - 1
            # The connector does not load less than a block on top of a local hit.
            prompts = [call.sequence.prompt for call in worker.engine.calls.values()]
            first, *later = (each for each in prompts if each != PROBE.prompt)
            if "ring" in model.block_sizes:
                # No ring buffer is transferred, so the decode worker resumes where that is empty.
                expected -= expected % model.alignment
            elif first != exchange.plan.prompt or first in later:
                expected -= model.alignment - 1
            self._check_cached_tokens(exchange, worker, expected)

    def _check_repeat_was_loaded(self, repeat: Exchange) -> None:
        worker = self._deployment.workers[repeat.plan.worker]
        model = self._deployment.settings.model
        if self._must_load(worker) and not self._lacks_aligned_checkpoints():
            self._deployment.counts["required loads"] += 1
            expected = (len(repeat.plan.prompt) - 1) // model.alignment * model.alignment
            self._check_cached_tokens(repeat, worker, expected)

    def _check_cached_tokens(self, exchange: Exchange, worker: Worker, expected: int) -> None:
        # vLLM drops a hit that it would replay in full.
        if 0 < expected <= self._deployment.settings.model.num_replayed_tokens:
            return

        prompt = exchange.plan.prompt
        actual = max(call.sequence.num_cached_tokens or 0 for call in exchange.find_calls(worker))
        assert actual >= expected, f"{actual} of {len(prompt)} tokens were cached, not {expected}"
