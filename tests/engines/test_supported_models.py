"""Generates the table of docs/getting-started/supported-models.md from the models under test."""

from dataclasses import dataclass

from harness import ROOT, model_families, tiny_models
from harness.generated_docs import assert_current, render_table
from test_codec import FAMILIES
from test_vllm_matrix import MODELS


@dataclass(frozen=True)
class Row:
    models: str
    # The model of the connector's tests with the same kind of KV cache.
    cache: type[tiny_models.TinyVllm] | None
    # Whether that model also has the family's architecture.
    is_same_architecture: bool = False
    chat_format: type[model_families.Family] | None = None
    # SGLang's connector takes only full attention and MLA.
    has_sglang_connector: bool = False
    # False if vLLM or the model's attention backend refuses the connector.
    has_vllm_connector: bool = True


CACHES = {
    tiny_models.TinyLlama: "Llama",
    tiny_models.TinyLlama4: "Llama 4",
    tiny_models.TinyDeepSeekV3: "DeepSeek V3",
    tiny_models.TinyGptOss: "gpt-oss",
    tiny_models.TinyGemma4: "Gemma 4",
    tiny_models.TinyQwen35: "Qwen3.5",
    tiny_models.TinyNemotronH: "Nemotron-H",
    tiny_models.TinyCompressed: "Llama with compressed states",
    tiny_models.TinyIndexed: "Llama with sparse attention",
}
CHAT_FORMATS = {
    model_families.Family: "Hermes",
    model_families.Reasoning: "Qwen3",
    model_families.DeepSeekV31: "DeepSeek V3.1",
    model_families.DeepSeekV4: "DeepSeek V4",
    model_families.Mistral: "Mistral",
    model_families.GptOss: "Harmony",
}


def full_attention(models: str, chat_format: type[model_families.Family] | None = None) -> Row:
    return Row(models, tiny_models.TinyLlama, chat_format=chat_format, has_sglang_connector=True)


ROWS = [
    Row(
        "DeepSeek V3, V3.1, R1",
        tiny_models.TinyDeepSeekV3,
        is_same_architecture=True,
        chat_format=model_families.DeepSeekV31,
        has_sglang_connector=True,
    ),
    Row("DeepSeek V3.2, GLM-5", tiny_models.TinyIndexed),
    Row("DeepSeek V4", tiny_models.TinyCompressed, chat_format=model_families.DeepSeekV4),
    Row("DeepSeek V4.1, GLM-5.3-Flash, Kimi K3.1", tiny_models.TinyCompressed),
    Row("Gemma 4", tiny_models.TinyGemma4, is_same_architecture=True),
    full_attention("GLM-4.5 to 4.7, MiniMax M2"),
    Row(
        "gpt-oss",
        tiny_models.TinyGptOss,
        is_same_architecture=True,
        chat_format=model_families.GptOss,
    ),
    Row("Kimi K2", tiny_models.TinyDeepSeekV3, has_sglang_connector=True),
    Row("Llama 3", tiny_models.TinyLlama, is_same_architecture=True, has_sglang_connector=True),
    # Only its restore from host memory is tested.
    Row("Llama 4", tiny_models.TinyLlama4),
    full_attention("Mistral with full attention", model_families.Mistral),
    Row("Nemotron-H, Nemotron 3", tiny_models.TinyNemotronH, is_same_architecture=True),
    full_attention("Qwen2.5", model_families.Family),
    full_attention("Qwen3", model_families.Reasoning),
    Row("Qwen3.5, Qwen3.6, Qwen3.8-27B", tiny_models.TinyQwen35, is_same_architecture=True),
    Row("Qwen4, Step 5", None, has_vllm_connector=False),
]


def render_row(row: Row) -> list[str]:
    offloading = "Yes" if row.is_same_architecture else "Expected"
    tested = [f"A tiny {CACHES[row.cache]}"] if row.cache else []
    tested += [f"{CHAT_FORMATS[row.chat_format]} chats"] if row.chat_format else []
    return [
        row.models,
        "Yes" if row.chat_format else "Expected",
        offloading if row.has_vllm_connector else "No",
        offloading if row.has_sglang_connector else "No",
        "; ".join(tested) or "Nothing",
    ]


def test_table_cites_exactly_the_models_under_test() -> None:
    matrix = {model if isinstance(model, type) else model.values[0] for model in MODELS}
    assert {row.cache for row in ROWS} - {None, tiny_models.TinyLlama4} == matrix
    assert {row.chat_format for row in ROWS} - {None} == set(FAMILIES)


def test_documented_table_is_current() -> None:
    header = ["Family", "Failover", "Offloading on vLLM", "Offloading on SGLang", "Tested on"]
    table = render_table(header, list(map(render_row, ROWS)))
    assert_current(ROOT / "docs/getting-started/supported-models.md", table)
