"""Reruns with Megatron's own data iterators."""

import pytest

from ...suites import in_release
from .jobs import DEADLINE_S, options, resumed_from, weights

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]


@pytest.mark.parametrize(
    ("mode", "faults", "verdicts"),
    [("validate_results", ["nan:0:2"], {"transient"}), in_release("report_determinism_stats", [], set())],
)
def test_a_rerun_of_packed_batches_changes_no_weight(pretrain, plain, mode, faults, verdicts):
    blocks = {"train": {"train_iters": 4}, "checkpoint": {"save": None, "load": None}}
    given = options("dp", faults, rerun_state_machine={"rerun_mode": mode}, **blocks)
    job = pretrain(given, nproc=1, script="packed_job.py", max_iterations=1)
    assert job.wait_end(DEADLINE_S) == 0
    assert {line["verdict"] for line in job.log("result")} == verdicts
    assert resumed_from(job) == [0]
    assert weights(job) == weights(plain(options("dp", **blocks), nproc=1, script="packed_job.py"))
