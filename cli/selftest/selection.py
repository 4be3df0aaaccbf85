"""Chooses the cases of a self-test, and packs them into jobs. Pure."""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import takewhile

from ...worker_runtime.selftest.cases import BY_NAME, CASES, SelftestCase
from ..options import nearest
from ..printing import UsageError


def select(patterns: Sequence[str]) -> list[SelftestCase]:
    """Return the cases that match a shell-style pattern, in running order. Raises UsageError if one matches none."""
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in BY_NAME):
            meant = nearest(pattern, BY_NAME)
            fix = f"did you mean {meant}?" if meant else "--list shows all of them"
            raise UsageError(f"--cases: no case matches {pattern!r}; {fix}")
    return [case for case in CASES if any(fnmatchcase(case.name, pattern) for pattern in patterns)]


def skip_reason(
    case: SelftestCase, patterns: Sequence[str], backend: str, nodes: int, ranks: int, *, shares_gpu: bool = False
) -> str:
    """Return why the self-test must skip `case`, or an empty string if it is to run."""
    if case.needs_gpu and backend != "nccl":
        return "needs GPUs and NCCL"
    if case.fault == "node-loss" and nodes < 2:
        return "needs two nodes or more"
    if case.scenario == "devices" and shares_gpu:
        return "needs a GPU for each rank"
    if ranks < 2 and not case.is_default_job:
        return "needs two ranks or more"
    return "" if case.name in patterns else case.optional


def next_job(pending: Sequence[SelftestCase]) -> list[SelftestCase]:
    """Return the leading self-test cases of `pending` that can share one job."""
    if pending[0].is_default_job:
        return list(takewhile(lambda case: case.scenario == pending[0].scenario, pending))
    shared = next((index for index, case in enumerate(pending) if case.own_job), len(pending))
    return list(pending[: max(shared, 1)])
