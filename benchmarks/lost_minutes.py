"""Computes the minutes that a fault costs two large jobs, under perdure and under its peers. **No job runs here.**

Each kind of fault sends a system back to some saved state. For perdure, `fault_mix.py` has measured which, and its
result is stored in `fault_matrix.json`. For the peers, that follows from their documentation. The cost of each kind is
weighed by its share in a published mix of faults. The options change all times, most of which are assumed.

The jobs train Llama 405B with eight pipeline stages, on 8,192 and on 1,024 GPUs (`large_jobs.py`). An option applies to
both. The first step after a restart is not known, so each result is a range from warm to cold caches.

Every system gets the same detection, storage, spare nodes and interval of durable checkpoints. perdure's `auto` learns
its intervals from the job's faults, so its loss is the mean over a whole training. The peers get the best interval from
the start.

Each system is charged the parts of a restart that it runs. perdure has imported in advance. A restart in process also
keeps the survivors' kernels, and `--warm-up-stages` lets all stages compile at once.

perdure alone is also charged two costs that were measured on CPUs: its own part of a restart (`large_world.py`), and
the CPU time of its replication (`transfer.py`). Its new processes must pin new staging buffers too. That time is
unknown, because it needs a GPU, and is not charged.

Each system has its own stall for a copy, in a dense model and in one with experts, which differ in nothing else. The
stall has a CPU part (`large_jobs.py`), and the GPU's transfers that training waits for. **perdure's transfer is assumed
to overlap the next step, which has never been measured on a GPU.**
"""

import argparse
import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from fault_mix import Source
from large_jobs import (
    BRIDGE_STALLS,
    JOBS,
    LLAMA_PARAMETERS,
    OWN_LOOP_STALLS,
    STATE_BYTES,
    WEIGHT_BYTES,
    WEIGHTS_LOAD_S,
    Compilation,
    Restart,
    Stalls,
    assumption,
    copy_times,
    state_gb,
)
from published_faults import MIXES, UPDATE_SHARE, shares_of

from perdure.checkpoint_io.saving.interval import Cost, next_local_intervals, standby_steps
from perdure.protocol.reports.standby import FaultRate, StandbyHistory

MATRIX = Path(__file__).with_name("fault_matrix.json")
LAYOUTS = {"bridge": "Megatron Bridge", "hsdp": "with replicas", "fsdp2": "fully sharded"}
NEEDS_TIMEOUT = {"node", "hang", "network"}
"""The faults that may show only as a lack of progress."""
KEEPS_NODES = {"oom", "hang", "network"}
"""The faults after which every rank restarts on its own node. After the others, a spare node needs the state."""
DAY_S = 86_400
LONG_INTERVAL = 10**9
"""From this many steps, the local tier goes straight to the interval that it wants. Its first minutes are left out."""
REPLICATED = "perdure, --replication 1"
NVRX = "NVRx, replicated local checkpoints"
IN_PROCESS = ", in process"
DURABLE_S = WEIGHTS_LOAD_S * STATE_BYTES / WEIGHT_BYTES
RANK_GB = state_gb(LLAMA_PARAMETERS, 8192)
COPY_TIMES = copy_times(RANK_GB)


@dataclass(frozen=True)
class Job:
    """The assumed job. The defaults fit Llama 405B on 8,192 GPUs."""

    step_s: float = assumption(12, "a step")
    between_faults_s: float = assumption(3 * 3600, "the mean time between two faults")
    ranks: float = assumption(8192, "the number of GPUs, from which auto expects the first fault")
    training_s: float = assumption(30 * DAY_S, "the whole training")
    save_interval_s: float = assumption(1800, "the time between two durable checkpoints")
    timeout_s: float = assumption(60, "until a hang, a broken network or a lost node is noticed")
    restart_s: float = assumption(200, "a whole restart without the restore, for all systems and in place of its parts")
    stall_s: float = assumption(0.1, "the training time that a copy costs, for all systems and in place of its parts")
    to_host_s: float = assumption(COPY_TIMES["to_host_s"], "the transfer of a rank's state from its GPU to host memory")
    durable_s: float = assumption(DURABLE_S, "writing or reading a checkpoint on shared storage")
    local_s: float = assumption(COPY_TIMES["local_s"], "writing a local checkpoint")
    transfer_s: float = assumption(COPY_TIMES["transfer_s"], "moving a node's state to another node")
    memory_s: float = assumption(COPY_TIMES["memory_s"], "restoring from the node's own memory")
    rank_gb: float = assumption(RANK_GB, "the state of one rank, from which the times of its copies follow")
    own_restart_s: float = assumption(5.0, "perdure's own part of a restart, as measured")
    cpu_s_per_gb: float = assumption(3.2, "the CPU time of perdure's replication at both ends, as measured")
    replicas: float = assumption(8, "the number of replicas in the layout that has them")

    def behind_s(self, steps: int, write_s: float = 0.0) -> float:
        """Return the mean finished work that a state lacks if it is saved every `steps`, and ready after `write_s`."""
        return (steps - 1) * self.step_s / 2 + write_s

    def copies_s(self, steps: float) -> float:
        """Return what a copy every `steps` costs between two faults."""
        return self.stall_s * self.between_faults_s / (steps * self.step_s)

    @property
    def save_interval(self) -> int:
        return max(round(self.save_interval_s / self.step_s), 1)

    @property
    def replication_s(self) -> float:
        """How long perdure replicates a checkpoint. A node's shards move in parallel, each at the speed of one core."""
        return max(self.transfer_s, self.cpu_s_per_gb * self.rank_gb)

    def faults_in(self, seconds: float) -> int:
        return max(round(seconds / self.between_faults_s), 1)

    def restore_s(self, kind: str) -> float:
        """Return the time to restore a state that the nodes hold."""
        if kind in KEEPS_NODES:
            return self.memory_s
        return self.transfer_s


class Loss(NamedTuple):
    """The mean seconds that a fault costs.

    idle_s: the detection, the restart and the restore.
    repeated_s: the unfinished step, and the finished steps that run again.
    copies_s: the stalls for all checkpoints since the fault before. A job pays these while no fault occurs.
    """

    idle_s: float
    repeated_s: float
    copies_s: float


class Way(NamedTuple):
    """How a job gets its state back: the seconds of the restore, and those of the finished steps that it lacks."""

    restore_s: float
    behind_s: float


def weighted(job: Job, shares: Mapping[str, float], ways: Mapping[str, Way], *, copy_steps: float) -> Loss:
    idle_s = job.restart_s + detection_s(job, shares)
    idle_s += sum(share * ways[kind].restore_s for kind, share in shares.items())
    repeated_s = job.step_s / 2 + sum(share * ways[kind].behind_s for kind, share in shares.items())
    return Loss(idle_s, repeated_s, job.copies_s(copy_steps))


def detection_s(job: Job, shares: Mapping[str, float]) -> float:
    return job.timeout_s * sum(shares.get(kind, 0.0) for kind in NEEDS_TIMEOUT)


def from_durable(job: Job) -> Way:
    return Way(job.durable_s, job.behind_s(job.save_interval, job.durable_s))


# ---- the peers ------------------------------------------------------------------------------------------------


def durable_checkpoints_only(job: Job, shares: Mapping[str, float]) -> Loss:
    return weighted(job, shares, dict.fromkeys(shares, from_durable(job)), copy_steps=job.save_interval)


def young_daly_steps(job: Job) -> int:
    return round(math.sqrt(2 * job.stall_s * job.between_faults_s) / job.step_s)


def replicated_in_memory(job: Job, shares: Mapping[str, float]) -> Loss:
    """Return the loss with Young and Daly's interval. Only a lost node has to wait for the replication."""
    steps = max(young_daly_steps(job), math.ceil(job.transfer_s / job.step_s))
    ways = {kind: Way(job.restore_s(kind), job.behind_s(steps)) for kind in shares}
    ways["node"] = Way(job.transfer_s, job.behind_s(steps, job.transfer_s))
    return weighted(job, shares, ways, copy_steps=steps)


def blocking_replication(job: Job, shares: Mapping[str, float]) -> Loss:
    """Return NVRx's loss as its source has it, in 0.7.1's `BaseCheckpointManager.save`.

    The training thread exchanges the shards between GPUs, and waits until both are on the host. So the replica is ready
    with the write. The time of the exchange is left out.
    """
    steps = max(young_daly_steps(job), math.ceil(job.local_s / job.step_s))
    ways = {kind: Way(job.restore_s(kind), job.behind_s(steps, job.local_s)) for kind in shares}
    return weighted(job, shares, ways, copy_steps=steps)


def torchft(job: Job, shares: Mapping[str, float]) -> Loss:
    """Return the loss if only one replica restarts. The others train on with a smaller batch, so the result differs."""
    idle_s = detection_s(job, shares) + (job.restart_s + job.transfer_s) / job.replicas
    return Loss(idle_s, job.step_s / 2, job.copies_s(job.save_interval))


# ---- perdure --------------------------------------------------------------------------------------------------


class Intervals(NamedTuple):
    """The steps between all copies, and between those that are written to the local tier if there is one."""

    staged: int
    written: int | None = None


def automatic_intervals(job: Job, *, rescued: float, lost_nodes: float, has_local_tier: bool) -> Iterator[Intervals]:
    """Yield what `auto` has chosen at each fault of a training. Its history of faults outlives a requeue.

    Args:
        rescued, lost_nodes: The shares of the faults that are rescued, and that lose a node without a rescue.
    """
    ranks = math.ceil(job.ranks)
    history = StandbyHistory(ranks)
    cost = Cost(job.step_s, job.stall_s, job.local_s, job.replication_s)
    for earlier in range(job.faults_in(job.training_s)):
        history = history.plus(FaultRate(worked_s=job.between_faults_s))
        if has_local_tier:
            local, _ = next_local_intervals(LONG_INTERVAL, cost, job.stall_s, history.rate, ranks)
            yield Intervals(local.staged, local.written)
        else:
            yield Intervals(min(standby_steps(job.stall_s, job.step_s, history.rate, ranks), job.save_interval))
        needing = is_among(1 - rescued - lost_nodes, earlier)
        history = history.plus(FaultRate(faults=1, needing=needing, memory_losses=is_among(lost_nodes, earlier)))


def is_among(share: float, number: int) -> int:
    """Return 1 if the fault with this number belongs to a kind that has an evenly spread `share` of them, else 0."""
    return round(share * (number + 1)) - round(share * number)


def perdure(job: Job, shares: Mapping[str, float], sources: Mapping[str, Source], *, has_local_tier: bool) -> Loss:
    """Return the mean loss of a training in which each kind of fault resumes from its entry in `sources`."""
    rescued = {kind: share * (1 - UPDATE_SHARE) for kind, share in shares.items() if sources[kind] is Source.RESCUE}
    lost_nodes = shares["node"] - rescued.get("node", 0.0)
    chosen = automatic_intervals(
        job, rescued=sum(rescued.values()), lost_nodes=lost_nodes, has_local_tier=has_local_tier
    )
    losses = [loss_at(intervals, job, shares, sources) for intervals in chosen]
    return Loss(*map(fmean, zip(*losses, strict=True)))


def loss_at(intervals: Intervals, job: Job, shares: Mapping[str, float], sources: Mapping[str, Source]) -> Loss:
    """Return perdure's loss with these intervals.

    A fault that arrives during the update has no rescue. It resumes as the kind `update` does, or from a written
    checkpoint if it takes the node's memory with it.
    """
    staged_behind_s = job.behind_s(intervals.staged, job.to_host_s)  # a step is safe only once its transfer has ended

    def without_rescue(kind: str, source: Source) -> Way:
        if source is Source.EARLIER:
            return from_durable(job)
        # A local checkpoint is a staged step too, and is usable from memory before it is written.
        if kind != "node":
            return Way(job.restore_s(kind), staged_behind_s)
        if intervals.written is None:
            return from_durable(job)
        return Way(job.transfer_s, job.behind_s(intervals.written, job.local_s + job.replication_s))

    def way_of(kind: str) -> Way:
        if sources[kind] is not Source.RESCUE:
            return without_rescue(kind, sources[kind])
        in_update = without_rescue(kind, sources["update"])
        rescue_s = job.stall_s + job.to_host_s + job.restore_s(kind)
        restore_s = (1 - UPDATE_SHARE) * rescue_s + UPDATE_SHARE * in_update.restore_s
        return Way(restore_s, UPDATE_SHARE * in_update.behind_s)

    loss = weighted(job, shares, {kind: way_of(kind) for kind in shares}, copy_steps=intervals.staged)
    return loss._replace(idle_s=loss.idle_s + job.own_restart_s)


def sources_of(matrix: Mapping[str, Any], layout: str, settings: str) -> dict[str, Source]:
    """Return what each kind of fault resumes from.

    A job makes no rescue if its standby checkpoint happens to hold the last finished step. So a kind counts as rescued
    if any job of the layout was, because none of their settings changes what can be rescued.
    """
    jobs = [column["faults"] for name, column in matrix["columns"].items() if name.split()[0] == layout]
    sources: dict[str, Source] = {}
    for kind, cell in matrix["columns"][f"{layout} {settings}"]["faults"].items():
        sources[kind] = Source(cell["source"])
        if cell["lost_steps"] == 0 and any(job[kind]["source"] == Source.RESCUE for job in jobs):
            sources[kind] = Source.RESCUE
    return sources


def layouts_of(matrix: Mapping[str, Any]) -> list[str]:
    """Return the layouts to compute. A matrix that was measured without Bridge's packages lacks that layout."""
    return [layout for layout in LAYOUTS if layout != "bridge" or "bridge large" in matrix["columns"]]


# ---- the table ------------------------------------------------------------------------------------------------


class Restarts(NamedTuple):
    """Gives a job the restart of one system.

    parts: None if all systems take the job's own `restart_s`.
    is_cold: whether the first step is at the upper end of its range.
    """

    parts: Restart | None = None
    is_cold: bool = False

    def of(self, job: Job, *, has_imports: bool, compilation: Compilation = Compilation.IN_TURN) -> Job:
        if self.parts is None:
            return job
        seconds = self.parts.seconds(has_imports=has_imports, compilation=compilation, is_cold=self.is_cold)
        return replace(job, restart_s=seconds)


EQUAL_RESTARTS = Restarts()


class Copies(NamedTuple):
    """Gives a job the stall of one system. cpu: None if all systems take the job's own `stall_s`."""

    cpu: Stalls | None = None

    def of_perdure(self, job: Job, *, awaited_transfers: int = 0) -> Job:
        if self.cpu is None:
            return job
        return replace(job, stall_s=self.cpu.perdure_s + awaited_transfers * job.to_host_s)

    def of_peer(self, job: Job, *, awaited_transfers: int = 1) -> Job:
        if self.cpu is None:
            return job
        return replace(job, stall_s=self.cpu.peer_s + awaited_transfers * job.to_host_s)


EQUAL_COPIES = Copies()


def losses_of(
    job: Job,
    shares: Mapping[str, float],
    matrix: Mapping[str, Any],
    layout: str,
    restarts: Restarts = EQUAL_RESTARTS,
    copies: Copies = EQUAL_COPIES,
) -> dict[str, Loss]:
    """Return the loss under each system that is compared in a layout."""

    def replicated(compilation: Compilation, *, awaited_transfers: int = 0) -> Loss:
        restarted = restarts.of(job, has_imports=False, compilation=compilation)
        ours = copies.of_perdure(restarted, awaited_transfers=awaited_transfers)
        return perdure(ours, shares, sources_of(matrix, layout, "large"), has_local_tier=True)

    def nvrx(restarted: Job) -> Loss:
        return blocking_replication(copies.of_peer(restarted, awaited_transfers=2), shares)

    forked = copies.of_perdure(restarts.of(job, has_imports=False))
    default = perdure(forked, shares, sources_of(matrix, layout, "readme"), has_local_tier=False)
    launched = restarts.of(job, has_imports=True)
    if layout != "bridge":
        losses = {REPLICATED: replicated(Compilation.IN_TURN), "perdure, default": default}
        if layout == "hsdp":
            return losses | {"torchft": torchft(copies.of_peer(launched), shares)}
        return losses | {"lm-resiliency": replicated_in_memory(copies.of_peer(launched), shares)}
    # Without a local tier, Bridge's restart waits until the state in memory is in `save`.
    default = default._replace(idle_s=default.idle_s + (1 - shares["node"]) * job.durable_s)
    return {
        REPLICATED + IN_PROCESS: replicated(Compilation.KEPT),
        f"{REPLICATED}{IN_PROCESS}, without the overlap": replicated(Compilation.KEPT, awaited_transfers=1),
        NVRX + IN_PROCESS: nvrx(restarts.of(job, has_imports=False, compilation=Compilation.KEPT)),
        f"{REPLICATED} --warm-up-stages": replicated(Compilation.AT_ONCE),
        REPLICATED: replicated(Compilation.IN_TURN),
        NVRX: nvrx(launched),
        "perdure, default": default,
        "torchrun + DCP": durable_checkpoints_only(copies.of_peer(launched), shares),
    }


def rows_of(
    job: Job, shares: Mapping[str, float], matrix: Mapping[str, Any], restarts: Restarts, *, has_own_stalls: bool
) -> list[dict[str, Any]]:
    """Return a row for each layout, model and system. Bridge's have the ratio to NVRx with the same kind of restart."""
    rows: list[dict[str, Any]] = []
    for layout in layouts_of(matrix):
        models = BRIDGE_STALLS if layout == "bridge" else OWN_LOOP_STALLS
        for model, stalls in models.items():
            copies = Copies(stalls) if has_own_stalls else EQUAL_COPIES
            losses = losses_of(job, shares, matrix, layout, restarts, copies)
            for system, loss in losses.items():
                row: dict[str, Any] = {"layout": LAYOUTS[layout], "model": model, "system": system, "ratio": None}
                parts = {"lost": sum(loss), "idle": loss.idle_s, "repeated": loss.repeated_s, "copies": loss.copies_s}
                row |= {name: round(seconds / 60, 1) for name, seconds in parts.items()}
                if layout == "bridge":
                    rival = NVRX + IN_PROCESS if IN_PROCESS in system else NVRX
                    row["ratio"] = round(sum(loss) / sum(losses[rival]), 2)
                rows.append(row)
    return rows


def job_from(given: Mapping[str, float]) -> tuple[Job, Restart | None]:
    """Return the job with these assumptions, and the parts of its restart unless the whole is given."""
    rank_gb = given.get("rank_gb") or state_gb(given["parameters"], given.get("ranks", Job.ranks))
    values = {"rank_gb": rank_gb, **copy_times(rank_gb), **given}
    job = Job(**{each.name: values[each.name] for each in fields(Job) if each.name in values})
    if "restart_s" in given:
        return job, None
    return job, Restart(**{each.name: values[each.name] for each in fields(Restart) if each.name in values})


def result_of(name: str, options: argparse.Namespace) -> dict[str, Any]:
    """Return the rows of one job. `lost_cold` and `ratio_cold` are for cold caches, and all else for warm ones."""
    given = {key: value for key, value in vars(options).items() if isinstance(value, float)}
    job, parts = job_from(JOBS[name] | given)
    shares = shares_of(MIXES[options.mix])
    matrix = json.loads(options.matrix.read_text())
    has_own_stalls = "stall_s" not in given
    warm_rows = rows_of(job, shares, matrix, Restarts(parts), has_own_stalls=has_own_stalls)
    cold_rows = rows_of(job, shares, matrix, Restarts(parts, is_cold=True), has_own_stalls=has_own_stalls)
    rows = [
        warm | {"lost_cold": cold["lost"], "ratio_cold": cold["ratio"]}
        for warm, cold in zip(warm_rows, cold_rows, strict=True)
    ]
    return {"job": name, "ranks": job.ranks, "rank_gb": round(job.rank_gb, 1), "rows": rows}


def range_of(row: Mapping[str, Any], key: str, *, digits: int) -> str:
    if row[key] is None:
        return "-"
    warm = f"{row[key]:.{digits}f}"
    cold = f"{row[f'{key}_cold']:.{digits}f}"
    return warm if warm == cold else f"{warm} to {cold}"


def table_of(results: list[dict[str, Any]]) -> str:
    """Return the table of performance.md, in Markdown. It has the ratios of the last job."""
    header = ["layout", "system"]
    header += [f"{model}, {result['ranks']:,.0f} GPUs" for result in results for model in BRIDGE_STALLS]
    header += [f"{model}, ratio to NVRx on {results[-1]['ranks']:,.0f}" for model in BRIDGE_STALLS]
    cells: dict[tuple[str, str], list[str]] = {}
    for result in results:
        for row in result["rows"]:
            cells.setdefault((row["layout"], row["system"]), []).append(range_of(row, "lost", digits=1))
    for row in results[-1]["rows"]:
        cells[row["layout"], row["system"]].append(range_of(row, "ratio", digits=2))
    lines = [header, *([*names, *figures] for names, figures in cells.items())]
    first, *others = (f"| {' | '.join(line)} |" for line in lines)
    return "\n".join([first, "|---" * len(header) + "|", *others])


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object with the parts of each loss")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS), help="the jobs to compute")
    parser.add_argument("--mix", choices=MIXES, default="llama-3", help="the published counts of faults")
    parser.add_argument("--matrix", type=Path, default=MATRIX, help="the output of fault_mix.py --json")
    parser.add_argument("--parameters", type=float, default=LLAMA_PARAMETERS, help="the model's size (%(default)g)")
    for each in (*fields(Job), *fields(Restart)):
        meaning = each.metadata["help"]
        if each.name not in ("restart_s", "stall_s"):
            meaning += f" ({each.default:g} in the first job)"
        parser.add_argument(f"--{each.name.replace('_', '-')}", type=float, help=meaning)
    options = parser.parse_args()
    for name, value in vars(options).items():
        if isinstance(value, float) and not value > 0:
            parser.error(f"{name} is {value:g}, but must be positive")
    return options


def main() -> None:
    options = parse_options()
    results = [result_of(name, options) for name in options.jobs]
    if options.json:
        print(json.dumps({"benchmark": "lost_minutes", "rows": results[0]["rows"], "jobs": results}))
        return
    print(table_of(results), end="\n\n")
    print("Minutes per fault. Computed from assumptions, and not measured: see --help.")
    print("A range goes from warm to cold caches in the first step. --json has the parts of each loss.")
    print("That perdure's transfer from the GPU overlaps the next step is an assumption.")
    print("perdure's rows lack the pinning of new staging buffers, whose time is unknown.")


if __name__ == "__main__":
    main()
