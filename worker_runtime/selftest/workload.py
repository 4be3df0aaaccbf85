"""The program of the self-test's cases that restart in process. Its only argument is the `SelftestJob`, in JSON."""

import os
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from dataclasses import replace

import msgspec
import torch

from ..rank.entry import resilient
from ..rank.round import Round
from ..shared.environment_rules import NVLS
from .cases import SelftestJob, schedule
from .ranks import describe_rank, dist
from .scenarios import BEFORE_GROUP, SCENARIOS, VERIFICATIONS
from .trial import Trial


@resilient
def run_round(round: Round, job: SelftestJob) -> None:
    """Run one round of a self-test: verify the test case that has just ended, then run a part of the next one."""
    began = time.monotonic()
    rounds = schedule(job.cases)
    with _nvls() if "leaks-nvls" in job.cases else nullcontext(), round.section("case"):
        trial = Trial(round, job)
        case, is_last = rounds[round.index] if round.index < len(rounds) else (None, False)
        if case is None or not (is_last and case.scenario in BEFORE_GROUP):
            _connect(trial, began)
            if 0 < round.index <= len(rounds) and (verify := VERIFICATIONS.get(rounds[round.index - 1][0].scenario)):
                verify(trial)
            trial.report("ready")
        if case is None:
            trial.sum(0.0)  # rank 0 must serve the store until every rank has left the report
            dist.destroy_process_group()
        elif is_last:
            trial.fail(case, SCENARIOS[case.scenario](trial))
        else:
            scenario = "item" if case.scenario in BEFORE_GROUP else case.scenario
            trial.fail(replace(case, fault="exception"), SCENARIOS[scenario](trial))


@contextmanager
def _nvls() -> Generator[None]:
    """Turn NVLS on for one round. A process in which it is still on afterwards would be replaced, and show no leak."""
    os.environ[NVLS] = "1"
    try:
        yield
    finally:
        os.environ[NVLS] = "0"


def _connect(trial: Trial, began: float) -> None:
    """Create the process group, check that a collective works, and measure the resources of this process."""
    trial.init_group()
    size = trial.round.world_size
    trial.expect((total := trial.sum(1.0)) == size, f"all_reduce gave {total} instead of {size}")
    numbers = trial.found.numbers
    numbers["connect_s"] = time.monotonic() - began
    numbers["file descriptors"] = len(os.listdir("/proc/self/fd"))
    numbers["threads"] = len(os.listdir("/proc/self/task"))
    if trial.on_gpu:
        free, capacity = torch.cuda.mem_get_info(trial.device)
        numbers["MiB of device memory"] = (capacity - free) >> 20
    if trial.round.index == 0:
        trial.found.facts = describe_rank(trial.device)


if __name__ == "__main__":
    run_round(msgspec.json.decode(sys.argv[1], type=SelftestJob))
