"""Stands in for the model runner and the model of all ranks.

It sees only what vLLM's scheduler sends to a worker. It writes and reads the pages that the real
kernels do, and fails if a page does not hold the value of the request's own prefix.
"""

import random
import zlib
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from .history import History
from .pages import TOKENS_PER_STATE, AttentionPages, StatePages
from .settings import GROUP_KINDS, Layer, Model
from .tokens import generate, prefix_hashes

REJECTED_DRAFT_VALUE = -1


class WrongPageError(AssertionError):
    pass


class Sequence:
    """One request of an engine. Its output is known in advance."""

    def __init__(self, name: str, prompt: list[int], count: int, variant: int, salt: str) -> None:
        self.name = name
        self.prompt = prompt
        self.tokens = prompt + generate(prompt, count, variant)
        self.values = np.array(prefix_hashes(self.tokens, zlib.crc32(salt.encode())), np.int32)
        # Tokens that the engine had or loaded when it first ran the request.
        self.num_cached_tokens: int | None = None
        # The node's self-check loads wrong pages on purpose, and looks for them in the logprobs.
        self.is_self_check = False
        self.has_read_wrong_page = False


@dataclass
class _Row:
    """A worker's state of a running request."""

    sequence: Sequence
    tables: list[list[int]]
    num_computed_tokens: int
    num_known_tokens: int
    # The end of the hit, which vLLM computes again for the layers that it does not cache.
    replay: range
    is_new: bool = True
    # The table index of the last step's first recurrent state, and the drafts accepted since.
    state_index: int | None = None
    state_offset: int = 0


@dataclass
class _Chunk:
    """A request's part of a step. It ends with its draft tokens."""

    row: _Row
    positions: range
    num_drafts: int
    num_accepted: int
    values: np.ndarray


@dataclass
class _Group:
    table: int
    layer: Layer
    # The pages of the group's layers on all ranks.
    pages: list[Any] = field(default_factory=list)


class StandInModel:
    def __init__(self, model: Model, rng: random.Random, history: History) -> None:
        self.sequences: dict[str, Sequence] = {}
        self._model = model
        self._rng = rng
        self._history = history
        self._rows: dict[str, _Row] = {}
        self._groups: dict[int, _Group] = {}

    def add_rank(self, cache: Any, pages: dict[str, AttentionPages | StatePages]) -> None:
        self._cache = cache
        for table, group in enumerate(cache.kv_cache_groups):
            for each in map(pages.__getitem__, group.layer_names):
                self._groups.setdefault(table, _Group(table, each.layer)).pages.append(each)

    def execute(self, step: Any) -> dict[str, list[int]]:
        """Runs a `SchedulerOutput` and returns the sampled tokens by request."""
        self._update_rows(step)
        self._zero_and_copy_blocks(step)

        chunks = [self._prepare_chunk(step, name) for name in step.num_scheduled_tokens]
        for group in self._groups.values() if chunks else ():
            if group.layer.kind == "recurrent":
                for chunk in chunks:
                    self._advance_state(step, group, chunk)
            elif group.layer.kind == "ring":
                for chunk in chunks:
                    self._advance_ring(group, chunk)
            else:
                self._attend(group, chunks)

        return {chunk.row.sequence.name: self._sample(chunk) for chunk in chunks}

    def check_block(
        self, sequence: Sequence, num_tokens: int, number: int, index: int, block_ids: list[int]
    ) -> None:
        """Checks block `index` of a prefix. `number` is the connector protocol's group."""
        kinds = [each for each in GROUP_KINDS if each & self._model.block_sizes.keys()][number]
        groups = [each for _, each in sorted(self._groups.items()) if each.layer.kind in kinds]
        size = groups[0].layer.block_size
        values = sequence.values[:num_tokens][index * size :][:size]

        for group, block in zip(groups, block_ids, strict=True):
            for pages in group.pages:
                if not pages.holds_block(block, values):
                    raise WrongPageError(
                        f"block {block} of {pages.layer} is wrong when it is saved as block "
                        f"{index} of request {sequence.name}"
                    )

    def _update_rows(self, step: Any) -> None:
        self._history.counts["preemptions"] += len(step.preempted_req_ids or ())
        for name in step.finished_req_ids:
            self._rows.pop(name, None)
        for new in step.scheduled_new_reqs:
            num_known = len(new.prefill_token_ids or new.prompt_token_ids)
            self._admit(new.req_id, new.block_ids, new.num_computed_tokens, num_known)

        cached = step.scheduled_cached_reqs
        for index, name in enumerate(cached.req_ids):
            if blocks := cached.new_block_ids[index]:
                for table, new_blocks in zip(self._rows[name].tables, blocks, strict=True):
                    table += new_blocks

    def _admit(self, name: str, tables: Any, num_computed: int, num_known: int) -> None:
        sequence = self.sequences[name]
        num_hit = num_computed + self._model.num_replayed_tokens if num_computed else 0
        if sequence.num_cached_tokens is None:
            sequence.num_cached_tokens = num_hit

        replay = range(num_computed, num_hit)
        self._history.counts["replays"] += bool(replay)
        row = _Row(sequence, [list(table) for table in tables], num_computed, num_known, replay)
        if num_computed and (block_size := self._model.block_sizes.get("recurrent")):
            row.state_index = (num_computed - 1) // block_size
        self._rows[name] = row

    def _zero_and_copy_blocks(self, step: Any) -> None:
        all_pages = [pages for group in self._groups.values() for pages in group.pages]
        if block_ids := step.new_block_ids_to_zero:
            self._history.add(f"zero blocks {block_ids}")
            self._history.counts["zeroed blocks"] += len(block_ids)
            for pages in all_pages:
                if isinstance(pages, AttentionPages):
                    pages.blocks[block_ids] = 0

        for source, destination in step.kv_cache_block_copies or ():
            self._history.add(f"copy block {source} to {destination}")
            self._history.counts["copies on write"] += 1
            for pages in all_pages:
                pages.blocks[destination] = pages.blocks[source]

    def _prepare_chunk(self, step: Any, name: str) -> _Chunk:
        row = self._rows[name]
        # With async scheduling, only the worker knows how many drafts the last step rejected.
        start = row.num_computed_tokens
        positions = range(start, start + step.num_scheduled_tokens[name])

        num_drafts = len(step.scheduled_spec_decode_tokens.get(name, ()))
        # vLLM pads the first step of a request with drafts that no model proposed.
        num_accepted = 0 if row.is_new else self._rng.randint(0, num_drafts)
        self._history.counts["rejected drafts"] += num_drafts - num_accepted

        drafts = f", {num_accepted} of {num_drafts} drafts right" if num_drafts else ""
        self._history.add(f"run request {name}, {positions}{drafts}, blocks {row.tables}")

        values = row.sequence.values[: positions.stop].copy()
        values[positions.stop - num_drafts + num_accepted :] = REJECTED_DRAFT_VALUE
        return _Chunk(row, positions, num_drafts, num_accepted, values)

    def _attend(self, group: _Group, chunks: list[_Chunk]) -> None:
        """Writes the whole batch first, so a request can read what another computes in the step."""
        size = group.layer.block_size
        reads = []
        for chunk in chunks:
            start = chunk.positions.start
            first = max(start - self._model.window + 1, 0) if group.layer.kind == "window" else 0
            if group.layer.kind == "replayed":
                first = max(start - self._model.window + 1, chunk.row.replay.start)
            else:
                start = max(start, chunk.row.replay.stop)

            positions = np.arange(first, chunk.positions.stop)
            table = np.array(chunk.row.tables[group.table])
            slots = table[positions // size] * size + positions % size
            reads.append([slots, chunk.values[first:], positions, positions >= start])

        slots, values, positions, is_new = map(np.concatenate, zip(*reads, strict=True))
        new_slots, new_values = slots[is_new], values[is_new]
        for pages in group.pages:
            pages.write(new_slots, new_values)

        for pages in group.pages:
            if (wrong := pages.find_wrong(slots, values)) is not None:
                ends = np.cumsum([len(read[0]) for read in reads])
                chunk = chunks[np.searchsorted(ends, wrong, side="right")]
                what = f"token {positions[wrong]} in block {slots[wrong] // size}"
                _report_wrong_page(chunk, pages.layer, what)

    def _advance_ring(self, group: _Group, chunk: _Chunk) -> None:
        """A request's one block holds the tokens that no compressed state covers yet."""
        size = group.layer.block_size
        [block] = chunk.row.tables[group.table]
        start = chunk.positions.start
        read = np.arange(start - start % TOKENS_PER_STATE, start)
        written = np.array(chunk.positions[-size:])

        for pages in group.pages:
            if pages.find_wrong(block * size + read % size, chunk.values[read]) is not None:
                _report_wrong_page(chunk, pages.layer, f"the ring in block {block}")
            pages.write(block * size + written % size, chunk.values[written])

    def _advance_state(self, step: Any, group: _Group, chunk: _Chunk) -> None:
        """Follows vLLM's `align` mode: the state moves to the block of the step's last token."""
        row, positions, values = chunk.row, chunk.positions, chunk.values
        size = group.layer.block_size
        table = row.tables[group.table]
        index = (positions.stop - 1) // size
        # The states after the last real token and after each draft occupy consecutive blocks.
        num_real = positions.stop - chunk.num_drafts
        writes = [
            (num_real + offset, table[index + offset]) for offset in range(chunk.num_drafts + 1)
        ]

        if checkpoint := self._find_prefill_checkpoint(step, group, chunk):
            self._history.counts["prefill checkpoints"] += 1
            writes.insert(0, checkpoint)

        # If accepted tokens complete a block, their state is copied back into that block.
        boundary = (num_real + chunk.num_accepted) // size * size
        if boundary >= num_real:
            writes.append((boundary, table[boundary // size - 1]))

        for pages in group.pages:
            if row.state_index is not None:
                source = table[row.state_index + row.state_offset]
                if not pages.holds_block(source, values[: positions.start]):
                    _report_wrong_page(chunk, pages.layer, f"the state in block {source}")
            for num_tokens, block in writes:
                pages.write(block, values[num_tokens - 1])

    def _find_prefill_checkpoint(
        self, step: Any, group: _Group, chunk: _Chunk
    ) -> tuple[int, int] | None:
        """Returns the token count and block of the state that a prefill writes on its way."""
        if not self._model.has_prefill_checkpoints or chunk.num_drafts:
            return None

        planned = (step.mamba_prefill_checkpoints or {}).get(group.table, {})
        offset, block = planned.get(chunk.row.sequence.name, (0, 0))
        return (chunk.positions.start + offset, block) if block else None

    def _sample(self, chunk: _Chunk) -> list[int]:
        row = chunk.row
        row.is_new = False
        row.num_computed_tokens = chunk.positions.stop - chunk.num_drafts + chunk.num_accepted
        if size := self._model.block_sizes.get("recurrent"):
            row.state_index = (chunk.positions.stop - 1) // size
            row.state_offset = chunk.num_accepted
            # The copy to a block boundary has replaced the first state if it is in that block.
            if row.num_computed_tokens == (row.state_index + 1) * size:
                row.state_offset = 0

        sampled = row.sequence.tokens[row.num_known_tokens : row.num_computed_tokens + 1]
        row.num_known_tokens += len(sampled)
        return sampled


def _report_wrong_page(chunk: _Chunk, layer: Layer, what: str) -> None:
    sequence = chunk.row.sequence
    sequence.has_read_wrong_page = True
    if sequence.is_self_check:
        return

    raise WrongPageError(
        f"{what} of {layer} is wrong when request {sequence.name} computes {chunk.positions}; "
        f"its prompt has {len(sequence.prompt)} tokens, {sequence.num_cached_tokens} of them cached"
    )
