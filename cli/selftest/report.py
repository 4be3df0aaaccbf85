"""The report of a self-test: JSON for bug reports, and a table for the terminal. Pure."""

from collections import Counter
from collections.abc import Iterator, Sequence

import msgspec

from ...controller.views.restarts import table_of
from ...protocol.host.text import size
from ...worker_runtime.selftest.cases import BY_NAME, DEFAULT_STATE_BYTES
from .advice import TimeoutAdvice
from .judging import CaseResult
from .shared_directory import SelftestNode

FORMAT_VERSION = 1
"""Keys may be added without a new version. Removing a key or changing its meaning needs one."""

_NAME_WIDTH = max(map(len, BY_NAME))

HEADER = f"{'case':<{_NAME_WIDTH}}  result  {'recovery':>9}  survivors"
SHARED_GPU_NOTE = (
    "The ranks shared this machine's only GPU, and connected through sockets. They took turns, so the times are "
    "longer than with a GPU for each rank. NVLink and InfiniBand were not tested."
)


class SelftestReport(msgspec.Struct, frozen=True):
    """The content of the self-test's JSON report.

    Attributes:
        error: Why the self-test ended early, if it did.
        started: The time of the start, in UTC.
        versions: The software versions on the first node.
        ranks: Each rank's node, device, and effective NCCL and gloo variables.
        state_bytes: The size of each rank's state, from which `timeouts` is derived.
        shares_gpu: Whether all ranks used the same GPU.
    """

    format_version: int
    passed: bool
    error: str
    started: str
    duration_s: float
    backend: str
    versions: dict[str, str]
    nodes: list[SelftestNode]
    ranks: list[dict[str, str]]
    cases: list[CaseResult]
    state_bytes: int = DEFAULT_STATE_BYTES
    timeouts: list[TimeoutAdvice] = []
    shares_gpu: bool = False


def row(result: CaseResult) -> str:
    seconds = result.recovery_s
    recovery = "-" if seconds is None else f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
    survivors = "-" if result.survivors is None else f"{result.survivors} of {result.world_size}"
    cells = f"{result.name:<{_NAME_WIDTH}}  {result.status.upper():<6}  {recovery:>9}  {survivors:<9}"
    return f"{cells}  {' '.join(result.detail.split())}".rstrip()


def figures(results: Sequence[CaseResult]) -> Iterator[str]:
    """Yield the lines with the costs of the default jobs, and with the parts of their recoveries."""
    measured = [result for result in results if result.recovery_parts_s]
    if not measured:
        return
    yield ""
    by_parallelism = {BY_NAME[result.name].scenario: result.measurements for result in measured}
    for parallelism, numbers in by_parallelism.items():
        yield from _costs(parallelism, numbers)
    yield from _restarts(measured)


def _restarts(results: Sequence[CaseResult]) -> Iterator[str]:
    restarts = {result.name: result.restart for result in results if result.restart is not None}
    if not restarts:
        return
    yield ""
    headers, rows = table_of(list(restarts.values()))
    widths = [max(len(header), 6) for header in headers[:-1]]
    for name, (*seconds, slowest) in zip(("seconds to recover", *restarts), (headers, *rows), strict=True):
        cells = [cell.rjust(width) for cell, width in zip(seconds, widths, strict=True)]
        yield "  ".join([name.ljust(_NAME_WIDTH), *cells, slowest])
    for name, restart in restarts.items():
        if restart.note:
            yield f"{name}: {restart.note}"
    for advice in dict.fromkeys(text for restart in restarts.values() for text in restart.advice):
        yield f"advice for your own jobs: {advice}"


def _costs(parallelism: str, numbers: dict[str, float]) -> Iterator[str]:
    conditions = f"{parallelism.upper()} with {size(int(numbers['state_bytes']))} of state per rank"
    if "gpu_memory_percent" in numbers:
        conditions += f" and {numbers['gpu_memory_percent']:.0f} % of the GPU's memory in use"
    yield f"{conditions}:"
    times = f"{numbers['plain_step_ms']:.1f} ms in a plain loop, and {numbers['step_ms']:.1f} ms in perdure's"
    yield f"  a step takes {times} ({numbers['step_cost_ms']:+.1f} ms)"
    if "standby_stall_ms" in numbers:
        yield f"  a standby checkpoint adds {numbers['standby_stall_ms']:.1f} ms to the steps that it touches"


def summary(results: Sequence[CaseResult], duration_s: float) -> str:
    counts = Counter(result.status for result in results)
    return f"{counts['pass']} passed, {counts['fail']} failed, {counts['skip']} skipped in {duration_s:.0f} s"
