"""Reads and writes Megatron-LM's file of rejected results, `--result-rejected-tracker-filename`.

Megatron skips a step that one rank has rejected twice, according to that file. It leaves a step alone if several ranks
of one job have rejected it.
"""

import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

from ...worker_runtime.training.runtime_notes import Skip

_LINE = re.compile(r"ts=.+ jobID=(.+) rank=(\d+) iteration=(\d+) status=(?:\w+\.)?(\w+) result=.+ message=.")
_REJECTIONS = ("RERUN_DISABLED", "FIRST_RERUN_REPRODUCIBLE", "SECOND_RERUN_REPRODUCIBLE")


def skipped_steps(path: str) -> list[int]:
    """Return the steps that Megatron skips because of the file. One that cannot be read names none."""
    try:
        lines = Path(path).read_text(errors="replace").splitlines()
    except OSError:
        return []
    rejections = Counter[tuple[int, int]]()
    ranks = defaultdict[tuple[str, int], set[int]](set)
    for found in filter(None, map(_LINE.search, lines)):
        job, rank, step, status = found.groups()
        if status.upper() in _REJECTIONS:
            rejections[int(rank), int(step)] += 1
            ranks[job, int(step)].add(int(rank))
    repeated = {step for (_, step), count in rejections.items() if count > 1}
    return sorted(repeated - {step for (_, step), rejecting in ranks.items() if len(rejecting) > 1})


def record_skips(path: str, skips: Iterable[Skip]) -> None:
    """Append what makes Megatron agree with `skips`, unless it does already. Raises OSError."""
    known = skipped_steps(path)
    lines: list[str] = []
    for skip in skips:
        if skip.is_withdrawn and skip.step in known:  # Megatron has no other way to take a step back
            lines += [_line(skip.step, rank, "withdrawn: the next step was rejected too") for rank in (0, 1)]
        elif not skip.is_withdrawn and skip.step not in known:
            lines += [_line(skip.step, skip.rank, f"rejected on the {which} device") for which in ("first", "second")]
    if lines:
        with open(path, "a") as file:
            file.writelines(lines)


def _line(step: int, rank: int, message: str) -> str:
    place = f"node={os.uname().nodename} device=N/A jobID={os.environ.get('SLURM_JOBID', 'N/A')} rank={rank}"
    status = "RerunValidationStatus.SECOND_RERUN_REPRODUCIBLE"
    return f"ts={datetime.now()} {place} iteration={step} status={status} result=N/A message='perdure: {message}'\n"
