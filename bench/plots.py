"""Draws the plots of report.py. Only `save` needs matplotlib."""

WORKLOAD_TITLES = {"scaled": "Scaled workload", "real": "Real sizes"}


def group_by(rows, column):
    groups = {}
    for row in rows:
        groups.setdefault(row[column], []).append(row)
    return groups


def values(rows, column):
    return [row[column] for row in rows]


def draw_capacity(figure, rows):
    setups = group_by(rows, "setup")
    for axes, (setup, designs) in zip(figure.subplots(1, len(setups), squeeze=False)[0], setups.items()):
        for design, series in group_by(designs, "design").items():
            axes.plot(values(series, "agents"), values(series, "goodput"), marker="o", label=design)
        axes.set(title=setup, xlabel="Concurrent agents", ylabel="Turns/s within the target")

    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)


def draw_wait_target(figure, rows):
    workloads = group_by(rows, "Sizes")
    for index, (sizes, series) in enumerate(workloads.items(), 1):
        axes = figure.add_subplot(1, len(workloads), index)
        points = {row["Wait target, s"]: (row["TTFT p99, s"], row["Turns/s"]) for row in series}
        default = points.pop("default")
        limit = points.pop("unlimited KV", None)

        axes.plot(*zip(*points.values()), marker="o", label="Wait target")
        for target, point in points.items():
            axes.annotate(f"{target} s", point, xytext=(0, -15), textcoords="offset points", ha="center")

        axes.plot(*default, "*", markersize=13, label="Default")
        if limit:
            axes.plot(*limit, "s--", color="gray", clip_on=False, label="Unlimited KV memory")
            axes.axhline(limit[1], color="gray", linestyle="--")

        axes.set(title=WORKLOAD_TITLES[sizes], xlabel="TTFT p99, s", ylabel="Turns/s")
        axes.set_xlim(left=0)

    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)


def draw_batch_day(figure, rows):
    days = group_by(rows, "batch")
    titles = ["Without a batch job", "With a batch job"]
    for axes, title, series in zip(figure.subplots(1, len(days), sharey=True), titles, days.values()):
        hours = values(series, "hour")
        agents = values(series, "agent_tokens_per_second")
        bars = {"width": hours[1] - hours[0], "align": "edge", "edgecolor": "white"}
        axes.bar(hours, agents, label="Agents", **bars)
        axes.bar(hours, values(series, "batch_tokens_per_second"), bottom=agents, label="Batch job", **bars)
        axes.set(title=title, xlabel="Hour of the day", ylabel="Useful tokens/s", xticks=range(0, 25, 6))

    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=2, frameon=False)


def save(path, draw, rows, digest):
    import matplotlib.figure

    figure = matplotlib.figure.Figure(figsize=(12, 3.3), layout="constrained")
    draw(figure, rows)
    for axes in figure.axes:
        axes.set_ylim(0, axes.get_ylim()[1] * 1.05)
        axes.grid(alpha=0.3)

    # Without a date and random element IDs, the same data gives the same file.
    with matplotlib.rc_context({"svg.hashsalt": "starling"}):
        figure.savefig(path, metadata={"Date": None, "Identifier": digest})
