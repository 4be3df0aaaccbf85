"""Three real ranks, which stand for the stages of a pipeline, agree on the suspected stage."""

import json

import pytest

from ...checkpoint_io.ranks import run_ranks

pytestmark = pytest.mark.slow

RANK = """
import json
import math
from collections import defaultdict

import torch
import torch.distributed as dist
from perdure.worker_runtime.results.baseline import Baseline
from perdure.worker_runtime.results.checks import Rule
from perdure.worker_runtime.results.pipeline import Direction, PipelineTrace
from perdure.worker_runtime.results.steps import CPU, CheckedSteps

dist.init_process_group("gloo")
rank = dist.get_rank()
for failing, runs, is_loss, spoiled in json.loads('%s'):
    reports, error = [], None
    steps = CheckedSteps(0, (), defaultdict(Baseline), reports.append, note=print)
    trace = PipelineTrace()
    try:
        for run, _ in enumerate(steps.run(1, (), lambda: None, CPU, trace=trace)):
            assert trace.is_active == (run == 1)
            value = torch.tensor(math.nan if rank in failing and run < runs else 1.0, requires_grad=is_loss)
            steps.validate("check", value, Rule(finite=False, rejects=math.isnan))
            trace.ranks = [0, 1, 2]
            for direction, stage in spoiled if trace.is_active else ():
                trace.note(Direction(direction), (stage or 0) // 3, torch.tensor(stage in (rank, rank + 3)))
    except RuntimeError as raised:
        error = type(raised).__name__
    role = None
    for report in reports:
        role = "origin" if report.rejected[0].is_origin else report.role.value
    print(json.dumps([role, error]))
dist.destroy_process_group()
"""

ALL = [0, 1, 2]
CASES = [
    # The ranks that fail a check, in how many runs, whether that is the loss, the spoiled passes, and the roles.
    (ALL, 2, False, [("forward", 1), ("forward", 2), ("backward", 0)], ["bystander", "origin", "bystander"]),
    (ALL, 2, False, [("forward", 3), ("forward", 2)], ["bystander", "bystander", "origin"]),
    (ALL, 2, False, [("backward", 2), ("backward", 3)], ["origin", "bystander", "bystander"]),
    ([2], 2, True, [("forward", 0)], ["origin", None, "bystander"]),
    ([1, 2], 2, False, [("forward", None)], [None, "suspect", "bystander"]),
    ([1, 2], 2, False, [], [None, "suspect", "suspect"]),
    (ALL, 1, False, [], ["unknown"] * 3),
    ([2], 1, True, [], [None, None, "unknown"]),
    ([2], 1, False, [("backward", 1)], [None, None, "suspect"]),  # an overflow under loss scaling rejects nothing
]


def test_the_ranks_agree_on_the_suspected_stage():
    ranks = run_ranks(3, RANK % json.dumps([case[:4] for case in CASES]))
    assert [rank.code for rank in ranks] == [0, 0, 0], ranks
    by_case = zip(*(map(json.loads, rank.stdout.splitlines()) for rank in ranks), strict=True)
    for (_, runs, _, _, roles), found in zip(CASES, by_case, strict=True):
        errors = ["ResultRejected" if role in ("origin", "suspect") else "PeerResultRejected" for role in roles]
        if runs == 1:
            errors = [None] * 3
        assert list(found) == [[role, error] for role, error in zip(roles, errors, strict=True)]
