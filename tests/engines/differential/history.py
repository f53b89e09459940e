"""What happened in one engine during a seed. A replay can differ, so every failure reports it."""

from collections import Counter


class History:
    def __init__(self, name: str, events: list[str], counts: Counter[str]) -> None:
        self._name = name
        self._events = events
        self.counts = counts

    def add(self, event: str) -> None:
        self._events.append(f"{self._name}: {event}")
