"""The tables of `goodput.py`, as rows of text, and the check of the project's aims."""

from collections.abc import Iterable, Iterator

from goodput_results import Figures, Spread, Table, mean_of
from goodput_systems import BASELINE, OURS, SYSTEMS
from goodput_workloads import COLUMNS, COMPILED, DDP, FAULT_TITLES, FSDP, LARGE, WORKLOADS, Column, Fault

Rows = list[list[str]]

GOODPUT_AIMS = {DDP: 0.96, FSDP: 0.92, LARGE: 0.86}
ADDED_AIM = 0.01
"""The share of a step that perdure may add without faults."""


def marks(figures: Figures) -> str:
    return "†" * (not figures.is_complete) + {True: "", False: "*", None: "?"}[figures.is_exact]


def footnote(jobs: Iterable[Figures]) -> str:
    used = "".join(map(marks, jobs))
    notes = {
        "†": "† The job failed, or was too slow to recover from all its faults.",
        "*": "* The weights are not bit-identical.",
        "?": "? The weights were not compared.",
    }
    return " ".join(note for mark, note in notes.items() if mark in used) or "All jobs end with bit-identical weights."


def range_text(spread: Spread, scale: float = 1.0, form: str = ".1f") -> str:
    if spread.low == spread.high:
        return ""
    return f"{scale * spread.low:{form}} to {scale * spread.high:{form}}"


def spread_text(spread: Spread | None, unit: str, scale: float = 1.0, form: str = ".1f") -> str:
    if spread is None:
        return "not measured"
    median = f"{scale * spread.median:{form}} {unit}"
    between = range_text(spread, scale, form)
    return f"{median} ({between})" if between else median


def goodput_text(figures: Figures) -> str:
    return spread_text(figures.goodput, "%", 100) + marks(figures)


def lost_text(figures: Figures) -> str:
    return spread_text(figures.lost_ms, "ms", form=",.0f") + marks(figures)


def absence(system: str, column: Column) -> str:
    """Return the text of a cell without a result."""
    if system in SYSTEMS and SYSTEMS[system].needs_replicas and column.workload.is_sharded:
        return "needs replicas"
    return "not measured"


def labels_by_goodput(table: Table) -> dict[str, str]:
    """Return the label of each system, from the best to the worst goodput with DDP."""

    def goodput(system: str) -> float:
        figures = table.get((system, DDP, Fault.DEATH))
        return figures.goodput.median if figures and figures.goodput else 0.0

    labels = {figures.system: figures.label for figures in table.values()}
    return {system: labels[system] for system in sorted(labels, key=goodput, reverse=True)}


def goodput_rows(table: Table) -> Rows:
    rows = [["system", *(column.title for column in COLUMNS)]]
    for system, label in labels_by_goodput(table).items():
        cells = [(table.get((system, *column)), column) for column in COLUMNS]
        rows.append([label, *(goodput_text(job) if job else absence(system, column) for job, column in cells)])
    return rows


def added_rows(table: Table) -> Rows:
    """Slow storage has no column, because its saves are rarer than the quiet steps are long."""
    columns = [COLUMNS[0], *(Column(workload, Fault.DEATH) for workload in (DDP, FSDP, LARGE, COMPILED))]
    rows = [["system", *(column.title for column in columns)]]
    for system, label in labels_by_goodput(table).items():
        jobs = [table.get((system, *column)) for column in columns]
        rows.append([label, *(spread_text(job.added_ms, "ms", form="+.1f") if job else "" for job in jobs)])
    return rows


PARTS = {
    "system_ms": "system",
    "restore_ms": "of it: restore",
    "build_ms": "build",
    "warm_up_ms": "warm-up",
    "repeated_ms": "repeated work",
    "later_ms": "later steps",
    "next_step_ms": "to the next step",
}
COUNTS = {"builds": "builds", "graphs": "graphs", "repeated_steps": "repeated steps"}


def lost_rows(table: Table, fault: Fault) -> Rows:
    """The parts are those of the median seed, in milliseconds. The counts are means over all faults."""
    rows = [["workload", "system", "time lost", *PARTS.values(), *COUNTS.values(), "faults"]]
    for workload in WORKLOADS.values():
        jobs = [job for job in table.values() if (job.workload, job.fault) == (workload, fault) and job.lost_ms]
        for job in sorted(jobs, key=lambda job: job.lost_ms or ()):
            parts = [f"{mean_of(job.median_faults, key):,.0f}" for key in PARTS]
            counts = [f"{mean_of(job.faults, key):.1f}" for key in COUNTS]
            rows.append([workload.title, job.label, lost_text(job), *parts, *counts, str(len(job.faults))])
    return rows


# ---- aims -----------------------------------------------------------------------------------------------------

Check = tuple[bool, str] | None
"""Whether an aim is met, and the figures that show it. None if they are missing."""


def is_first(table: Table, column: Column) -> Check:
    """Check that perdure's worst seed is better than the best seed of every peer that was measured."""
    jobs = {job.system: job for job in table.values() if (job.workload, job.fault) == column}
    peers = [(job.goodput.high, job.system) for job in jobs.values() if job.goodput and job.system in SYSTEMS]
    peers = [(high, system) for high, system in peers if system != OURS]
    ours = jobs.get(OURS)
    if ours is None or ours.goodput is None or not peers:
        return None
    high, system = max(peers)
    evidence = f"{goodput_text(ours)}; {jobs[system].label}: {goodput_text(jobs[system])}"
    return ours.is_complete and ours.goodput.low > high, evidence


def reaches(job: Figures | None, goodput: float) -> Check:
    if job is None or job.goodput is None:
        return None
    return job.is_complete and job.goodput.median >= goodput, goodput_text(job)


def halves(job: Figures | None, baseline: Figures | None) -> Check:
    if job is None or job.lost_ms is None or baseline is None or baseline.lost_ms is None:
        return None
    share = job.lost_ms.median / baseline.lost_ms.median
    return job.is_complete and share <= 0.5, f"{share:.2f}: {lost_text(job)}; {baseline.label}: {lost_text(baseline)}"


def adds_little(job: Figures | None) -> Check:
    if job is None or job.added_ms is None or job.reference_ms is None:
        return None
    is_met = job.added_ms.median < ADDED_AIM * job.reference_ms
    return is_met, spread_text(job.added_ms, "%", 100 / job.reference_ms, "+.1f")


def is_exact(table: Table) -> Check:
    jobs = [job for job in table.values() if job.system == OURS]
    exact = sum(job.is_exact is True for job in jobs)
    return (exact == len(jobs), f"{exact} of {len(jobs)} jobs") if jobs else None


def aims(table: Table) -> Iterator[tuple[str, Check]]:
    deaths = {workload: table.get((OURS, workload, Fault.DEATH)) for workload in WORKLOADS.values()}
    for column in COLUMNS:
        yield f"{column.title}: first, with no overlap of the seeds", is_first(table, column)
    for workload, goodput in GOODPUT_AIMS.items():
        yield f"{workload.title}: {100 * goodput:.0f} % goodput", reaches(deaths[workload], goodput)
    for workload, job in deaths.items():
        baseline = table.get((BASELINE, workload, Fault.DEATH))
        yield f"{workload.title}: at most half of the baseline's time lost per death", halves(job, baseline)
    yield f"Under {100 * ADDED_AIM:.0f} % added to a step", adds_little(table.get((OURS, DDP, Fault.NONE)))
    yield "Bit-identical weights", is_exact(table)


def aim_rows(table: Table) -> Rows:
    rows = [["aim", "result", "figures"]]
    for aim, check in aims(table):
        if check is None:
            rows.append([aim, "not measured", ""])
        else:
            is_met, evidence = check
            rows.append([aim, "met" if is_met else "missed", evidence])
    return rows


def tables(table: Table) -> dict[str, Rows]:
    """Return the tables that have results, by their titles."""
    faults = (Fault.DEATH, Fault.EXCEPTION, Fault.NODE)
    found = {f"Time lost per {FAULT_TITLES[fault]}, in ms": lost_rows(table, fault) for fault in faults}
    found["Time added per step"] = added_rows(table)
    found["Goodput"] = goodput_rows(table)
    found["Aims"] = aim_rows(table)
    return {title: rows for title, rows in found.items() if len(rows) > 1}


def markdown(rows: Rows) -> str:
    head, *body = ("| " + " | ".join(row).replace("*", r"\*") + " |" for row in rows)
    return "\n".join([head, "|---" * len(rows[0]) + "|", *body])
