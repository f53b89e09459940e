"""Runs the seeds of each deployment in a forked process, which saves importing vLLM again."""

import gc
import multiprocessing
import resource
import traceback
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from harness import Cluster

from .deployment import Deployment
from .engine import import_lazy_modules
from .scenario import Scenario
from .settings import choose_deployment, deployment_number

_context = multiprocessing.get_context("fork")
_is_stopping = _context.Event()


@dataclass
class Failure:
    seed: int
    summary: str
    details: str


@dataclass
class Result:
    counts: Counter[str]
    failure: Failure | None = None


def run_seeds(seeds: Iterable[int], num_jobs: int, fail_fast: bool = False) -> Iterator[Result]:
    """Yields one result for each deployment. A deployment stops at its first failure."""
    batches: dict[int, list[int]] = {}
    for seed in seeds:
        batches.setdefault(deployment_number(seed), []).append(seed)

    # Engines never close the files of their caches.
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    import_lazy_modules(choose_deployment(0).model)
    gc.freeze()

    _is_stopping.clear()
    with _context.Pool(num_jobs, maxtasksperchild=1) as pool:
        for result in pool.imap_unordered(_run_deployment, batches.values()):
            if result.failure and fail_fast:
                _is_stopping.set()
            yield result


def _run_deployment(seeds: list[int]) -> Result:
    if _is_stopping.is_set():
        return Result(Counter())

    with Cluster() as cluster:
        deployment = Deployment(cluster, choose_deployment(deployment_number(seeds[0])))
        result = Result(deployment.counts)
        for seed in seeds:
            scenario = Scenario(deployment, seed)
            try:
                scenario.run()
                if seed == seeds[-1]:
                    deployment.record_counters(*deployment.workers)
            except Exception as error:
                result.failure = Failure(seed, repr(error), _describe_failure(cluster, scenario))

            result.counts["seeds"] += 1
            if result.failure or _is_stopping.is_set():
                break

        # A graceful stop would wait for the engines.
        for process in cluster.processes:
            process.kill()
    return result


def _describe_failure(cluster: Cluster, scenario: Scenario) -> str:
    logs = [f"{each.log_file.name}:\n{each.log_tail()}" for each in cluster.processes]
    return "\n".join([*logs, *scenario.events, str(scenario), traceback.format_exc()])
