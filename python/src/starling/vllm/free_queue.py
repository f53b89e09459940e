"""A cursor in vLLM's queue of free pages, with a running count of the pages ahead of it.

vLLM allocates from the front of the queue, and frees cached pages to the back. The pages ahead of
the cursor are *clean*: evicting them loses nothing. Counting them by a walk would take time in
proportion to the cache, so the queue's methods are wrapped to keep the count.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_utils import KVCacheBlock

# The methods of `FreeKVCacheBlockQueue` that change the queue.
_WRAPPED = (
    *("popleft", "popleft_n", "remove"),
    *("append", "append_n", "prepend_n", "insert_before_cached"),
)


@dataclass(slots=True)
class Place:
    """Where the cursor once was: before the first page that it has passed since, if any."""

    page: KVCacheBlock | None = None
    # The page's hash at that time. Another one means that vLLM has reused the page.
    block_hash: object = None


class FreeQueueCursor:
    """Starts at the back of the queue. `on_overrun` gets the pages allocated from behind it."""

    def __init__(
        self, queue: Any, num_pages: int, on_overrun: Callable[[Sequence[KVCacheBlock]], None]
    ) -> None:
        self.num_ahead: int = queue.num_free_blocks
        self.place = Place()
        self._queue = queue
        self._unwrapped = type(queue)
        self._on_overrun = on_overrun
        self._end = queue.fake_free_list_tail
        # The first page behind the cursor, or `_end`.
        self._next = self._end
        # By block ID, for the pages in the queue.
        self._is_behind = bytearray(num_pages)
        for name in _WRAPPED:
            setattr(queue, name, getattr(self, f"_{name}"))

    def close(self) -> None:
        """Gives the queue its own methods back."""
        for name in _WRAPPED:
            delattr(self._queue, name)

    def advance(self, limit: int, is_dirty: Callable[[int], object]) -> KVCacheBlock | None:
        """Passes up to `limit` pages. Stops at one whose block ID `is_dirty`, and returns it."""
        page, end, is_behind = self._next, self._end, self._is_behind
        count = 0
        while count < limit and page is not end and not is_dirty(page.block_id):
            is_behind[page.block_id] = False
            page = page.next_free_block
            count += 1

        if count:
            self.place.page, self.place.block_hash = self._next, self._next.block_hash
            self.place = Place()
        self._next = page
        self.num_ahead += count
        return page if count < limit and page is not end else None

    def hold(self, pages: Sequence[KVCacheBlock]) -> int:
        """References `pages` like `BlockPool.touch`. Returns how many of them were in the queue."""
        queue, is_behind = self._queue, self._is_behind
        first_behind, first_cached = self._next, queue._cached_head
        count = 0
        # A call of `remove` for each page would double the cost of a write-back.
        for page in pages:
            page.ref_cnt += 1
            if page.ref_cnt == 1:
                before, after = page.prev_free_block, page.next_free_block
                before.next_free_block, after.prev_free_block = after, before
                page.prev_free_block = page.next_free_block = None
                count += 1
                if not is_behind[page.block_id]:
                    self.num_ahead -= 1
                if page is first_behind:
                    first_behind = after
                if page is first_cached:
                    first_cached = after

        self._next = first_behind
        queue._cached_head = None if first_cached is self._end else first_cached
        queue.num_free_blocks -= count
        return count

    def insert(self, pages: list[KVCacheBlock], place: Place) -> None:
        """Puts unreferenced pages at `place`, or just ahead of the cursor if that is gone."""
        if not pages:
            return

        target = place.page
        if (
            target is None
            or target.ref_cnt
            or target.block_hash is not place.block_hash
            or self._is_behind[target.block_id]
        ):
            target = None if self._next is self._end else self._next

        # vLLM can insert only before the page that it marks as the oldest cached one.
        queue = self._queue
        first_cached = queue._cached_head
        queue._cached_head = target
        self._unwrapped.insert_before_cached(queue, pages)
        queue._cached_head = pages[0] if first_cached is target else first_cached
        self._mark(pages, is_behind=False)

    def _mark(self, pages: Sequence[KVCacheBlock], is_behind: bool) -> None:
        flags = self._is_behind
        for page in pages:
            flags[page.block_id] = is_behind
        if not is_behind:
            self.num_ahead += len(pages)

    def _popleft(self) -> KVCacheBlock:
        return self._popleft_n(1)[0]

    def _popleft_n(self, count: int) -> list[KVCacheBlock]:
        pages: list[KVCacheBlock] = self._unwrapped.popleft_n(self._queue, count)
        self.num_ahead -= count
        if self.num_ahead < 0:
            overrun = pages[self.num_ahead :]
            self.num_ahead = 0
            self._next = self._queue.fake_free_list_head.next_free_block
            self._on_overrun(overrun)
        return pages

    def _remove(self, page: KVCacheBlock) -> None:
        after = page.next_free_block
        self._unwrapped.remove(self._queue, page)
        if page is self._next:
            self._next = after
        elif not self._is_behind[page.block_id]:
            self.num_ahead -= 1

    def _append(self, page: KVCacheBlock) -> None:
        self._append_n([page])

    def _append_n(self, pages: list[KVCacheBlock]) -> None:
        if pages:
            self._unwrapped.append_n(self._queue, pages)
            self._mark(pages, is_behind=True)
            if self._next is self._end:
                self._next = pages[0]

    def _prepend_n(self, pages: list[KVCacheBlock]) -> None:
        if pages:
            self._unwrapped.prepend_n(self._queue, pages)
            self._mark(pages, is_behind=False)

    def _insert_before_cached(self, pages: list[KVCacheBlock]) -> None:
        self._unwrapped.insert_before_cached(self._queue, pages)
        if pages:
            # The pages are behind the cursor only after a reset of vLLM's prefix cache.
            after = pages[-1].next_free_block
            is_behind = after is self._end or self._is_behind[after.block_id]
            self._mark(pages, is_behind=bool(is_behind) and after is not self._next)
