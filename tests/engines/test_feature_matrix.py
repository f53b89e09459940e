"""Every kind of request with every capability, on vLLM, as in docs/reference/features.md."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from harness import ROOT, Cluster, capabilities
from harness.capabilities import NODE_ENV, Chat, parse_answers, random_text
from harness.generated_docs import assert_current, render_table
from harness.kv_connector import Deployment
from harness.vision import TinyQwen2Vl, image_part, random_png
from harness.weights import RANK, write_adapter

ADAPTER = "tuned"
# An answer that is interrupted must outlast a drain.
LONG_ANSWER_TOKENS = 160
# A grammar that started over, or lost count, would give another answer.
SCHEMA = {
    "type": "object",
    "properties": {"code": {"type": "string", "pattern": "^[a-m]{70}[n-z]{60}$"}},
    "required": ["code"],
    "additionalProperties": False,
}
FORMAT = {"type": "json_schema", "json_schema": {"name": "answer", "schema": SCHEMA}}
TOOL = {"type": "function", "function": {"name": "run", "parameters": SCHEMA, "strict": True}}


def conversation(*media: Any) -> list[Any]:
    task = {"type": "text", "text": random_text(0, 700)}
    return [
        {"role": "user", "content": [*media, task]},
        {"role": "assistant", "content": "Done."},
        {"role": "user", "content": random_text(2, 40)},
    ]


@dataclass
class Kind:
    name: str
    params: dict[str, Any]
    logprob_span: range | None = None
    processing: str = "auto"
    # The capabilities that it gets only while its client has seen nothing, and never.
    before_output: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)

    def chat(self, deployment: Deployment, max_tokens: int) -> Chat:
        params = {"messages": conversation(), "max_tokens": max_tokens, **self.params}
        return Chat(deployment, params, self.logprob_span)


@dataclass
class Capability:
    name: str
    page: str
    check: Callable[[Chat], None]
    max_tokens: int = 16
    roles: tuple[str, str] = ("both", "both")


KINDS = [
    Kind("Text", {}),
    # Log probabilities depend on the grammar, and vLLM's equals ours only within the string.
    Kind("Tools", {"tools": [TOOL], "tool_choice": "required", "max_tokens": 256}, range(50, 175)),
    # Only vLLM reports the log probability of the end-of-sequence token.
    Kind("JSON schema", {"response_format": FORMAT, "max_tokens": 256}, range(140)),
    Kind("Penalties", {"presence_penalty": 0.5, "frequency_penalty": 0.5}),
    Kind("Image", {"messages": conversation(image_part(random_png(0)))}),
    Kind("LoRA", {"model": ADAPTER}),
    # vLLM refuses several choices at temperature 0.
    Kind("`n` > 1", {"n": 2, "temperature": 1, "top_k": 1}),
    Kind("Engine codec", {}, processing="engine"),
    Kind(
        "Pass-through",
        # The token routes lack this feature.
        {"return_prompt_text": True},
        processing="engine",
        before_output=["Failover", "Preemption"],
        missing=["Migration", "Offloading", "Disaggregation"],
    ),
]
CAPABILITIES = [
    Capability(
        "Cache routing", "../concepts/kv-aware-routing.md", capabilities.check_cache_routing
    ),
    Capability("Sessions", "../concepts/sessions.md", capabilities.check_sessions),
    Capability(
        "Failover",
        "../concepts/migration.md#failover",
        capabilities.check_failover,
        LONG_ANSWER_TOKENS,
    ),
    Capability(
        "Migration", "../concepts/migration.md", capabilities.check_migration, LONG_ANSWER_TOKENS
    ),
    Capability(
        "Preemption",
        "../guides/operate/tenants.md#preemption",
        capabilities.check_preemption,
        LONG_ANSWER_TOKENS,
    ),
    Capability("Offloading", "../guides/serve/offloading.md", capabilities.check_offloading),
    Capability(
        "Disaggregation",
        "../guides/serve/disaggregation.md",
        capabilities.check_disaggregation,
        roles=("prefill", "decode"),
    ),
]
# In the order that restarts the nodes least often.
CELLS = sorted(
    ((kind, each) for kind in KINDS for each in CAPABILITIES if each.name not in kind.missing),
    key=lambda cell: (cell[0].processing, cell[1].roles),
)


def slug(value: Kind | Capability) -> str:
    return "_".join(re.findall(r"\w+", value.name.lower()))


@dataclass
class SharedDeployment:
    """Keeps the engines running, and restarts the nodes only if necessary."""

    deployment: Deployment
    processing: str = "auto"
    roles: tuple[str, str] = ("both", "both")

    def configure(self, processing: str, roles: tuple[str, str]) -> Deployment:
        # The load and speeds that an earlier test left behind could rule out a remote prefill.
        if "prefill" in roles or (processing, roles) != (self.processing, self.roles):
            self.deployment.switch_roles(roles, processing=processing)
            self.processing = processing
            self.roles = roles
        return self.deployment


@pytest.fixture(scope="module")
def shared(release: str) -> Iterator[SharedDeployment]:
    with Cluster() as cluster:
        adapter = cluster.dir / ADAPTER
        write_adapter(adapter, Path(TinyQwen2Vl.checkpoint()), seed=0)
        flags = ["--enable-lora", "--max-lora-rank", RANK, "--lora-modules", f"{ADAPTER}={adapter}"]
        # Only a prompt that fills 1/32 of the cache belongs to a session.
        flags += ["--num-gpu-blocks-override", 256]
        engine = TinyQwen2Vl.on_release(release)
        # An adapter's blocks leave the engine only with this label.
        env = NODE_ENV | {"STARLING_LABEL": "revision=1"}
        yield SharedDeployment(Deployment(cluster, engine, *flags, node_env=env))


@pytest.mark.vllm
@pytest.mark.parametrize("check", [capabilities.check_failover, capabilities.check_migration])
def test_image_with_schema_penalties_and_lora(
    shared: SharedDeployment, check: Callable[[Chat], None]
) -> None:
    kinds = {kind.name: kind for kind in KINDS}
    chat = kinds["JSON schema"].chat(shared.configure("auto", ("both", "both")), LONG_ANSWER_TOKENS)
    for name in ["Image", "Penalties", "LoRA"]:
        chat = chat.with_params(**kinds[name].params)
    check(chat)


@pytest.mark.vllm
@pytest.mark.parametrize(("kind", "capability"), CELLS, ids=slug)
def test_cell(shared: SharedDeployment, release: str, kind: Kind, capability: Capability) -> None:
    chat = kind.chat(shared.configure(kind.processing, capability.roles), capability.max_tokens)
    capability.check(chat.with_params(stream=capability.name not in kind.before_output))


@pytest.mark.vllm
def test_an_ignored_parameter_would_change_the_answer(shared: SharedDeployment) -> None:
    text, *others = (
        parse_answers(kind.chat(shared.deployment, 16).expected)
        for kind in KINDS
        if kind.processing == "auto"
    )
    assert text not in others


def render_tables() -> str:
    def describe(kind: Kind, capability: Capability) -> str:
        if (kind, capability) not in CELLS:
            return "No"
        return "Before output" if capability.name in kind.before_output else "Yes"

    matrix = render_table(
        ["Request", *(f"[{each.name}]({each.page})" for each in CAPABILITIES)],
        [[kind.name, *(describe(kind, each) for each in CAPABILITIES)] for kind in KINDS],
    )
    checks = [[each.name, str(each.check.__doc__)] for each in CAPABILITIES]
    return f"{matrix}\n{render_table(['Capability', 'Test'], checks)}"


def test_documented_matrix_is_current() -> None:
    assert_current(ROOT / "docs/reference/features.md", render_tables())
