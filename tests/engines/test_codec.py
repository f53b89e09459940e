"""Sends generated conversations to vLLM directly and through Starling, and compares the results.

The engine's worker records prompts and sampling parameters that reach it, and generates scripted
tokens. Everything before it, including the renderers and the parsers, is vLLM's.
"""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count, islice
from typing import Any, ClassVar

import pytest

from harness import Cluster
from harness.client import Client, HttpError, Stream
from harness.conversations import Generator
from harness.engines import Engine
from harness.model_families import (
    DeepSeekV4,
    DeepSeekV31,
    Family,
    GptOss,
    Mistral,
    Reasoning,
    RustFrontend,
)
from harness.node import Node
from harness.paths import NEWEST_VLLM
from harness.process import wait_until
from harness.tiny_models import TinyLlama

pytestmark = pytest.mark.vllm

NUM_CONVERSATIONS = 80
CHAT = "/v1/chat/completions"
HELLO = [{"role": "user", "content": "Hi"}]
MALFORMED = "malformed_tool_call"
# These do not affect the tokens. A request without a seed gets one if a failover may need it.
IGNORED_PARAMS = {"output_kind", "skip_clone", "skip_special_tokens", "seed"}
# Only vLLM returns these tokens of a truncated header; see docs/concepts/codecs.md.
HARMONY_HEADER = re.compile(r"<\|(start|channel|constrain)\|>")


@dataclass
class Case:
    number: int
    request: dict[str, Any]
    expected: dict[str, Any]
    is_malformed: bool


@dataclass
class Deployment:
    cluster: Cluster
    family: Family
    gateway: Node
    worker: Node
    cases: list[Case]


def chat(client: Client, request: dict[str, Any]) -> dict[str, Any]:
    """Returns the parsed message, whether it is streamed or not. An engine's gets the checks that
    the gateway adds."""
    try:
        response = client.request(CHAT, request)
        is_streamed = request.get("stream")
        chunks = Stream(response).finish().chunks if is_streamed else [json.load(response)]
    except HttpError as error:
        is_malformed = error.status == 200 and f'"code": "{MALFORMED}"' in error.body
        return {"error": MALFORMED if is_malformed else error.body}

    choices = [choice for chunk in chunks for choice in chunk["choices"]]
    parts = [choice.get("message") or choice["delta"] for choice in choices]
    calls: dict[int, list[str]] = {}
    for part in parts:
        for position, call in enumerate(part.get("tool_calls") or []):
            texts = calls.setdefault(call.get("index", position), ["", ""])
            texts[0] += call["function"].get("name") or ""
            texts[1] += call["function"].get("arguments") or ""

    message = {
        "reasoning": "".join(part.get("reasoning") or "" for part in parts),
        "content": HARMONY_HEADER.sub("", "".join(part.get("content") or "" for part in parts)),
        "calls": list(calls.values()),
        "finish_reason": choices[-1]["finish_reason"],
        "prompt_tokens": chunks[-1]["usage"]["prompt_tokens"],
        "completion_tokens": chunks[-1]["usage"]["completion_tokens"],
    }
    if calls and isinstance(client, Engine):
        has_stop_string = isinstance(choices[-1].get("stop_reason"), str)
        is_cut = has_stop_string or message["finish_reason"] == "length"
        return check_calls(message, is_cut, bool(is_streamed))
    return message


def check_calls(message: dict[str, Any], is_cut: bool, is_streamed: bool) -> dict[str, Any]:
    """vLLM finishes with `tool_calls` whatever the arguments are, and the gateway does not."""
    is_malformed = False
    for call in message["calls"][: -1 if is_cut else None]:
        call[1] += "" if call[1].strip() else "{}"
        try:
            is_malformed |= not isinstance(json.loads(call[1]), dict)
        except ValueError:
            is_malformed = True

    if is_malformed and is_streamed:
        return message | {"error": MALFORMED}
    if (is_malformed or is_cut) and message["finish_reason"] == "tool_calls":
        return message | {"finish_reason": "stop"}
    return message


def build_case(family: Family, number: int) -> Case | None:
    """Returns `None` if the engine rejects the conversation."""
    engine = family.engine
    generator = Generator(number)
    request = generator.request() | {"model": engine.model, "logit_bias": {str(number): 1}}
    try:
        tokens = engine.post(f"{CHAT}/render", request)["token_ids"]
    except HttpError:
        return None

    prompt = engine.post("/detokenize", {"tokens": tokens})["prompt"]
    calls = generator.calls() if "tools" in request and generator.random() < 0.8 else []
    output = family.write_output(prompt, generator.text(), generator.text(), calls)
    if is_malformed := bool(calls) and generator.random() < 0.2:
        output = generator.choice([output[:-15], output.replace("read", "undeclared")])
    write_script(family, number, output)

    expected = chat(engine, request)
    return Case(number, request, expected, is_malformed) if "calls" in expected else None


def write_script(family: Family, number: int, output: str) -> dict[str, Any]:
    """Returns the fields with which a request generates `output`."""
    (family.scripts / f"{number}.json").write_text(json.dumps(family.encode_output(output)))
    return {"model": family.engine.model, "logit_bias": {str(number): 1}}


def read_inputs(family: Family, number: int) -> list[dict[str, Any]]:
    """Returns what the engine's worker got, for each request with the script `number`."""
    lines = (family.scripts / f"{number}.jsonl").read_text().splitlines()
    inputs = (record["params"] | {"prompt": record["prompt"]} for record in map(json.loads, lines))
    return [{name: it[name] for name in it.keys() - IGNORED_PARAMS} for it in inputs]


def find_differences(case: Case, ours: dict[str, Any], theirs: dict[str, Any]) -> list[str]:
    options = {name: case.request[name] for name in case.request.keys() - {"messages", "tools"}}
    return [
        f"{options}: {name} is {ours.get(name)!r}, not {theirs.get(name)!r}"
        for name in (["error"] if "error" in ours else ours | theirs)
        if ours.get(name) != theirs.get(name)
    ]


def cut_at_stop(message: dict[str, Any]) -> dict[str, Any]:
    """Removes what may differ after a failover: a stop string's own tokens."""
    texts = {name: json.dumps(message[name]) for name in message.keys() - {"completion_tokens"}}
    return {name: text.partition("H")[0].rstrip(' "\\]}') for name, text in texts.items()}


def expect_late_stop(family: Family, case: Case, position: int) -> dict[str, Any]:
    """Returns the message after a failover at `position`, for an engine that misses a stop string
    which spans it. Unless another one follows, nothing cuts the call that held it."""
    script = json.loads((family.scripts / f"{case.number}.json").read_text())
    rest = family.engine.post("/detokenize", {"tokens": script[position:]})["prompt"]
    if not case.expected["calls"] or any(stop in rest for stop in case.request["stop"]):
        return case.expected

    uncut = chat(family.engine, case.request | {"stop": []})
    return case.expected | {name: uncut[name] for name in uncut.keys() & {"finish_reason", "error"}}


def add_worker(
    cluster: Cluster, gateway: Node, family: Family, engine: Engine | None = None
) -> Node:
    """By default the workers share the family's engine, which keeps no state of a request."""
    url = (engine or family.engine).url
    num_workers = gateway.count_routable_workers()
    worker = cluster.join(gateway, "--engine-url", url, *family.node_flags)
    wait_until(lambda: gateway.count_routable_workers() > num_workers, "the worker")
    return worker


@contextmanager
def deploy(kind: type[Family]) -> Iterator[Deployment]:
    with Cluster() as cluster:
        family = kind(cluster)
        gateway = cluster.up("--role", "router,gateway")
        worker = add_worker(cluster, gateway, family)
        assert "invalid tool call" not in worker.log()

        numbers = islice(count(1000), 4 * NUM_CONVERSATIONS)
        accepted = filter(None, (build_case(family, number) for number in numbers))
        cases = list(islice(accepted, NUM_CONVERSATIONS))
        assert len(cases) == NUM_CONVERSATIONS
        assert sum(bool(case.expected["calls"]) for case in cases) >= 10
        yield Deployment(cluster, family, gateway, worker, cases)


FAMILIES = [Family, Reasoning, DeepSeekV4, DeepSeekV31, Mistral, GptOss]


@pytest.fixture(scope="module", params=FAMILIES)
def deployment(request: pytest.FixtureRequest) -> Iterator[Deployment]:
    with deploy(request.param) as deployment:
        yield deployment


def test_prompts_parameters_and_messages_equal_the_engines(deployment: Deployment) -> None:
    differences = []
    for case in deployment.cases:
        differences += find_differences(case, chat(deployment.gateway, case.request), case.expected)
        inputs = read_inputs(deployment.family, case.number)
        differences += find_differences(case, inputs[-1], inputs[0])

    assert not differences, "\n".join(differences)
    served = {
        codec: deployment.gateway.metric("starling_gateway_codec_requests_total", codec=codec)
        for codec in ("gateway", "engine_parser", "engine")
    }
    print(served)
    assert sum(served.values()) == NUM_CONVERSATIONS
    assert (served["gateway"] > 0) == (type(deployment.family) is Family)


def test_thinking_switch_is_accepted_whether_or_not_the_engine_takes_template_variables(
    deployment: Deployment,
) -> None:
    request = {"model": deployment.gateway.model, "messages": HELLO, "max_tokens": 2}
    message = deployment.gateway.post("/v1/messages", request | {"thinking": {"type": "adaptive"}})
    assert message["usage"]["output_tokens"] == 2


def count_parse_calls(engine: Engine) -> float:
    return engine.metric("http_requests_total", handler=f"{CHAT}/derender")


def wait_for_tokens(worker: Node, count: float) -> None:
    wait_until(lambda: worker.metric(worker.generated_metric) >= count, f"{count} tokens")


def fail_over(deployment: Deployment, positions: list[int]) -> tuple[list[dict[str, Any]], float]:
    """Kills the worker once each case has as many tokens as its position. Returns the messages, and
    the number of calls in which the engine has parsed them since."""
    family, gateway, worker = deployment.family, deployment.gateway, deployment.worker
    num_tokens = worker.metric(worker.generated_metric) + sum(positions)
    for case, position in zip(deployment.cases, positions, strict=True):
        (family.scripts / f"{case.number}.hang").write_text(str(position))

    with ThreadPoolExecutor(len(positions)) as pool:
        responses = pool.map(lambda case: chat(gateway, case.request), deployment.cases)
        wait_until(lambda: not list(family.scripts.glob("*.hang")), "all requests to start")
        wait_for_tokens(worker, num_tokens)
        deployment.worker = add_worker(deployment.cluster, gateway, family)
        num_calls = count_parse_calls(family.engine)
        worker.kill()

    assert deployment.worker.metric("starling_engine_resumes_total") > len(positions) * 0.8
    return list(responses), count_parse_calls(family.engine) - num_calls


def fail_over_at_random_tokens(deployment: Deployment, has_plugin: bool) -> float:
    """Compares the messages with the engine's, and returns the number of calls that parsed them."""
    cases = deployment.cases
    positions = [Generator(it.number).randrange(it.expected["completion_tokens"]) for it in cases]
    responses, num_calls = fail_over(deployment, positions)

    differences = []
    for case, position, response in zip(cases, positions, responses, strict=True):
        expected, is_streamed = case.expected, "stream" in case.request
        if "stop" in case.request and not (is_streamed and has_plugin):
            expected = expect_late_stop(deployment.family, case, position)
            response, expected = cut_at_stop(response), cut_at_stop(expected)
        differences += find_differences(case, response, expected)

    assert not differences, "\n".join(differences)
    return num_calls


def test_messages_are_equal_after_a_worker_is_killed_at_a_random_token(
    deployment: Deployment,
) -> None:
    num_calls = fail_over_at_random_tokens(deployment, has_plugin=True)

    # A whole message takes one call, and a stream none.
    assert 0 < num_calls <= sum("stream" not in case.request for case in deployment.cases)


def test_stream_resumes_twice_inside_any_character_or_stop_string(cluster: Cluster) -> None:
    family = Reasoning(cluster)
    gateway = cluster.up("--role", "router,gateway")
    output = family.write_output("", "Hm 🙂.", "日本", [("read", {"text": "🙂 HALT here"})])
    options = {"stream": True, "stream_options": {"include_usage": True}, "stop": ["HALT here"]}
    tools = [{"type": "function", "function": {"name": "read"}}]

    def build(number: int) -> Case:
        request = write_script(family, number, output) | {"messages": HELLO, "tools": tools}
        return Case(number, request | options, chat(family.engine, request | options), False)

    def count_reasoning(client: Client) -> int:
        usage = Stream(client.request(CHAT, cases[0].request)).finish().usage
        return int(usage["completion_tokens_details"]["reasoning_tokens"])

    first = build(1)
    positions = list(range(1, first.expected["completion_tokens"]))
    cases = [first, *map(build, positions[1:])]
    deployment = Deployment(cluster, family, gateway, add_worker(cluster, gateway, family), cases)

    assert fail_over(deployment, positions) == ([first.expected] * len(cases), 0)
    assert re.search("fast-resume +on", gateway.degraded_status())

    worker, hang = deployment.worker, family.scripts / "1.hang"
    with ThreadPoolExecutor(1) as pool:
        hang.write_text("3")
        num_tokens = worker.metric(worker.generated_metric)
        response = pool.submit(count_reasoning, gateway)
        for has_next_hang in (True, False):
            wait_for_tokens(worker, num_tokens + 3)
            successor, num_tokens = add_worker(cluster, gateway, family), 0
            if has_next_hang:
                hang.write_text("3")
            worker.kill()
            worker = successor
    assert response.result() == count_reasoning(family.engine) > 3


class WithoutPlugin(Reasoning):
    env: ClassVar = {"VLLM_PLUGINS": ""}


def test_engine_without_the_plugin_parses_resumed_streams_in_rounds() -> None:
    with deploy(WithoutPlugin) as deployment:
        num_calls = fail_over_at_random_tokens(deployment, has_plugin=False)

        assert num_calls > NUM_CONVERSATIONS
        assert re.search("fast-resume +off", deployment.gateway.degraded_status())


def test_completions_get_the_engines_penalties_and_its_meaning_of_no_seed(cluster: Cluster) -> None:
    defaults = {"temperature": 0.5, "presence_penalty": 1, "frequency_penalty": 0.5}
    family = Family(cluster, "--override-generation-config", json.dumps(defaults))
    node = cluster.up("--engine-url", family.engine.url)
    request = write_script(family, 1, "Yes.") | {"prompt": "Hi", "max_tokens": 4, "seed": -1}

    for client in (family.engine, node, node):
        client.post("/v1/completions", request)

    lines = (family.scripts / "1.jsonl").read_text().splitlines()
    params = [json.loads(line)["params"] for line in lines]
    assert [{name: it[name] for name in defaults} for it in params] == [defaults] * 3
    # A request with penalties gets a random seed, with which a failover repeats its output.
    assert params[1]["seed"] != params[2]["seed"]


def test_rollout_of_other_parsers_gives_each_chat_one_engines_response(cluster: Cluster) -> None:
    family = DeepSeekV4(cluster)
    no_thinking = ["--default-chat-template-kwargs", '{"thinking": false}']
    engines = [family.engine, family.start_engine(*family.flags[:2], *no_thinking)]
    gateway = cluster.up("--role", "router,gateway")
    for engine in engines:
        add_worker(cluster, gateway, family, engine)
    script = write_script(family, 1, "Hm.</think>Yes.")

    def ask(client: Client, number: int) -> str:
        messages = [{"role": "user", "content": f"Is it {number}?"}]
        message = chat(client, script | {"messages": messages})
        return json.dumps([message["reasoning"], message["content"], opens_reasoning(number)])

    def opens_reasoning(number: int) -> bool:
        texts = (
            family.engine.post("/detokenize", {"tokens": it["prompt"]})["prompt"]
            for it in reversed(read_inputs(family, 1))
        )
        return bool(next(it for it in texts if f"it {number}?" in it).endswith("<think>"))

    expected = {ask(engine, number) for number, engine in enumerate(engines)}
    with ThreadPoolExecutor(4) as pool:
        responses = set(pool.map(lambda number: ask(gateway, number), range(10, 50)))

    assert len(expected) == 2
    assert responses == expected


def normalize(message: dict[str, Any]) -> dict[str, Any]:
    """Removes the whitespace in which the gateway's parsers may differ from an engine's."""
    calls = [(name, json.loads(arguments)) for name, arguments in message["calls"]]
    texts = {name: message[name].strip() for name in ("reasoning", "content", "finish_reason")}
    return texts | {"calls": calls}


def test_rust_frontend_renders_the_prompts_and_its_streams_resume_inside_a_call() -> None:
    # The gateway's codec has its own rules for these.
    own_fields = {"stop", "max_tokens", "tool_choice", "parallel_tool_calls", "response_format"}

    with deploy(RustFrontend) as it:
        plain = [c for c in it.cases if not (c.is_malformed or own_fields & c.request.keys())]
        for case in it.cases:
            message = chat(it.gateway, case.request)
            theirs, ours = read_inputs(it.family, case.number)
            assert ours | {"structured_outputs": None} == theirs | {"structured_outputs": None}
            if case in plain:
                assert normalize(message) == normalize(case.expected), case.request

        case = next(c for c in plain if c.expected["calls"] and "stream" in c.request)
        position = case.expected["completion_tokens"] - 20
        (it.family.scripts / f"{case.number}.hang").write_text(str(position))
        num_tokens = it.worker.metric(it.worker.generated_metric) + position
        with ThreadPoolExecutor(1) as pool:
            response = pool.submit(chat, it.gateway, case.request)
            wait_until(
                lambda: it.worker.metric(it.worker.generated_metric) >= num_tokens, "the call"
            )
            add_worker(it.cluster, it.gateway, it.family)
            it.worker.kill()
        assert normalize(response.result()) == normalize(case.expected)


def test_managed_rust_frontend_gets_the_defaults_and_parsers_of_its_command(
    cluster: Cluster,
) -> None:
    vllm = TinyLlama.on_release(NEWEST_VLLM)
    command = [
        *vllm.script_command(cluster.dir),
        "--tool-call-parser=hermes",
        "--reasoning-parser=none",
    ]
    command += ["--override-generation-config", '{"temperature": 0}']
    node = cluster.up("--", *command, env=vllm.base_env() | RustFrontend.env)

    assert node.chat("Hi", temperature=None).text == node.chat("Hi", temperature=0).text
    status = node.cli("status", "--all")
    assert "the engine renders prompts" in status
    for capability in ("exact-routing", "failover", "offloading"):
        assert re.search(f"{capability} +on", status), status
