"""Trains a tiny model with REINFORCE on samples from a gateway. See README.md in this directory.

`init DIR` writes a model with random weights. `train DIR OUTPUT` trains it, and updates the
workers after each step.
"""

import argparse
import json
import os
import shutil
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import tokenizers
import torch
import transformers

import starling

NUM_STEPS = 5
BATCH_SIZE = 16
OUTPUT_TOKENS = 16
# Longer than a KV block, so that a stale prefix cache would show in the logprobs.
PROMPTS = [list(range(start, start + 40)) for start in range(10, 10 + BATCH_SIZE)]
# Covers rounding in float32.
TOLERANCE = 1e-3


@dataclass
class Sample:
    prompt: list[int]
    output: list[int]
    logprobs: torch.Tensor
    version: int


def draw_sample(args: argparse.Namespace, prompt: list[int], min_version: int) -> Sample:
    body = {
        "model": args.model,
        "prompt": prompt,
        "max_tokens": OUTPUT_TOKENS,
        "temperature": 1,
        "ignore_eos": True,
        "logprobs": 1,
        "return_token_ids": True,
    }
    headers = {
        "authorization": f"Bearer {os.environ['STARLING_API_KEY']}",
        "content-type": "application/json",
        "x-starling-min-weights-version": str(min_version),
    }
    request = urllib.request.Request(
        f"{args.url}/v1/completions", json.dumps(body).encode(), headers
    )

    with urllib.request.urlopen(request, timeout=120) as response:
        [choice] = json.load(response)["choices"]
        version = int(response.headers["x-starling-weights-version"])
    logprobs = torch.tensor(choice["logprobs"]["token_logprobs"])
    return Sample(prompt, choice["token_ids"], logprobs, version)


def draw_batch(args: argparse.Namespace, min_version: int) -> list[Sample]:
    with ThreadPoolExecutor(BATCH_SIZE) as pool:
        return list(pool.map(lambda prompt: draw_sample(args, prompt, min_version), PROMPTS))


def compute_logprobs(policy: torch.nn.Module, sample: Sample) -> torch.Tensor:
    tokens = torch.tensor([sample.prompt + sample.output[:-1]])
    [logits] = policy(tokens, logits_to_keep=len(sample.output)).logits
    return torch.distributions.Categorical(logits=logits).log_prob(torch.tensor(sample.output))


def compute_rewards(batch: list[Sample]) -> torch.Tensor:
    """Rewards the share of even token IDs."""
    outputs = torch.tensor([sample.output for sample in batch])
    return (outputs % 2 == 0).float().mean(dim=1)


def train(args: argparse.Namespace) -> None:
    admin = starling.Admin(args.url, os.environ["STARLING_API_KEY"])
    policy = transformers.AutoModelForCausalLM.from_pretrained(args.directory)
    optimizer = torch.optim.Adam(policy.parameters(), lr=1e-3)
    checkpoints: dict[int, Path] = {}

    def publish(step: int) -> int:
        # Each step has its own directory, because a rollback reads the previous checkpoint.
        checkpoint = shutil.copytree(args.directory, args.output.resolve() / f"step-{step}")
        policy.save_pretrained(checkpoint)

        update = admin.update_weights(args.model, str(checkpoint))
        checkpoints[update.version] = checkpoint
        print(f"step {step}: version {update.version} on {len(update.workers)} workers")
        return update.version

    # The workers may still have the weights of an earlier run.
    batch = draw_batch(args, min_version=publish(0))
    samples = list(batch)

    for step in range(1, NUM_STEPS + 1):
        rewards = compute_rewards(batch)
        logprobs = torch.stack([compute_logprobs(policy, sample).sum() for sample in batch])
        loss = -((rewards - rewards.mean()) * logprobs).mean()

        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

        batch = draw_batch(args, min_version=publish(step))
        samples += batch

    verify(samples, checkpoints)


@torch.no_grad()
def verify(samples: list[Sample], checkpoints: dict[int, Path]) -> None:
    """Checks that each sample has the logprobs of the version that it names, and of no other."""
    assert {sample.version for sample in samples} == checkpoints.keys()

    for version, checkpoint in checkpoints.items():
        policy = transformers.AutoModelForCausalLM.from_pretrained(checkpoint)
        errors = torch.stack(
            [(compute_logprobs(policy, each) - each.logprobs).abs().max() for each in samples]
        )
        is_own = torch.tensor([sample.version == version for sample in samples])
        own = errors[is_own].max()
        others = errors[~is_own].min()

        print(f"version {version}: logprob error <= {own:.1e}, other versions >= {others:.1e}")
        assert own < TOLERANCE < others
    print(f"all {len(samples)} samples match only the version that they name")


def init(args: argparse.Namespace) -> None:
    """Writes a two-layer Llama whose tokens are bytes."""
    alphabet = ["<eos>", *sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())]
    vocab = {token: index for index, token in enumerate(alphabet)}
    tokenizer = transformers.GPT2Tokenizer(
        vocab=vocab, merges=[], unk_token=None, bos_token=None, eos_token="<eos>"
    )
    tokenizer.save_pretrained(args.directory)

    config = transformers.LlamaConfig(
        vocab_size=len(vocab),
        bos_token_id=0,
        eos_token_id=0,
        num_hidden_layers=2,
        num_attention_heads=2,
        hidden_size=128,
        intermediate_size=128,
    )
    transformers.LlamaForCausalLM(config).save_pretrained(args.directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    command = commands.add_parser("init")
    command.add_argument("directory", type=Path)
    command.set_defaults(run=init)

    command = commands.add_parser("train")
    command.add_argument("directory", type=Path, help="the model that the engines started with")
    command.add_argument("output", type=Path, help="a new directory that every worker can read")
    command.add_argument("--url", default="http://127.0.0.1:8000")
    command.add_argument("--model", default="policy")
    command.set_defaults(run=train)

    args = parser.parse_args()
    transformers.logging.disable_progress_bar()
    args.run(args)


if __name__ == "__main__":
    main()
