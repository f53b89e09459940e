"""Draws the README's plot from the first table under "Agent sessions" in bench/RESULTS.md. Needs matplotlib."""

import itertools
from collections import defaultdict

from matplotlib.figure import Figure

from harness import ROOT

PANELS = ["Turns per second", "Prefix cache hit rate", "End-to-end p50, s", "TTFT p99, s"]


def read_table():
    """Returns each router's rows of the number of clients, followed by one value per panel."""
    section = (ROOT / "bench/RESULTS.md").read_text().split("## Agent sessions\n")[1]
    lines = itertools.dropwhile(lambda line: not line.startswith("|"), section.splitlines())
    rows = list(itertools.takewhile(lambda line: line.startswith("|"), lines))[2:]

    series = defaultdict(list)
    num_clients = None
    for row in rows:
        clients, router, turns, hit_rate, latencies, _, ttft = (cell.strip() for cell in row.strip("|").split("|"))
        num_clients = clients or num_clients
        values = (num_clients, turns, hit_rate, latencies.split(",")[0], ttft)
        series[router].append([float(value) for value in values])
    return series


def main():
    series = read_table()
    figure = Figure(figsize=(12, 3), layout="constrained")
    for column, (axes, title) in enumerate(zip(figure.subplots(1, len(PANELS)), PANELS), 1):
        for router, rows in series.items():
            clients = [row[0] for row in rows]
            axes.plot(clients, [row[column] for row in rows], marker="o", label=router)
        axes.set(title=title, xlabel="Concurrent agents", xticks=clients)
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)

    figure.axes[0].legend(loc="lower right")
    figure.savefig(ROOT / "docs/images/sessions.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
