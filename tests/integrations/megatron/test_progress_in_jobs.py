"""The timeouts of Megatron's configuration interrupt no healthy work, however long it takes."""

import pytest

from ...mentions import Mentions
from .jobs import DEADLINE_S, logged, options, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

RESTART = {"enabled": True, "soft_timeout": 10.0}
WORK = {"work_s": 13}
BLOCKS = {"train": {"train_iters": 5}, "validation": {"eval_iters": 0}, "inprocess_restart": RESTART}


def test_a_long_microbatch_with_a_waiting_stage_and_a_long_export_are_no_hang(pretrain):
    job = pretrain(options("pp", **BLOCKS) | WORK, script="slow_job.py")
    assert job.wait_end(DEADLINE_S) == 0
    assert (job.home / "worked").exists()
    assert not job.log("hang")
    assert resumed_from(job) == [0]


@pytest.mark.release
def test_with_sections_the_soft_timeout_interrupts_only_a_blocked_step(pretrain):
    given = options("dp", ["hang:1:5"], ft={"enable_ft_package": True}, **BLOCKS)
    job = pretrain(given | WORK, script="slow_job.py")
    assert job.wait_end(DEADLINE_S) == 0
    (hang,) = logged(job, "hang")
    assert hang.startswith("rank 1 ")
    assert "(soft_timeout=10)" in hang
    assert resumed_from(job) == [0, 4]


@pytest.mark.release
def test_megatron_lm_has_the_same_rule(pretrain):
    job = pretrain({"arguments": "--train-iters 4"} | WORK, script="slow_job.py", soft_timeout=10)
    assert job.wait_end(DEADLINE_S) == 0
    assert (job.home / "worked").exists()
    assert not job.log("hang")
    assert resumed_from(job) == [0]


FIRST_STEP_ONLY = {"train": {"train_iters": 2}, "validation": {"eval_iters": 0}}


def test_the_console_names_the_stage_that_compiles_in_the_first_step(pretrain):
    job = pretrain(options("pp", **FIRST_STEP_ONLY) | {"until_logged": "a backward pass"}, script="slow_job.py")
    assert job.wait_end(DEADLINE_S) == 0
    assert Mentions("first step", "pipeline stage 1", "backward pass") in logged(job, "still_waiting")


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("ft", [False, True], ids=["plain", "ft"])
def test_a_first_step_of_twelve_minutes_passes_with_the_defaults(pretrain, ft):
    given = options("pp", ft={"enable_ft_package": ft}, **FIRST_STEP_ONLY)
    job = pretrain(given | {"compile_s": 180}, script="slow_job.py")
    assert job.wait_end(720 + DEADLINE_S) == 0
    assert not job.log("hang")
    assert resumed_from(job) == [0]
    for stage in (0, 1):
        for kind in ("forward", "backward"):
            assert Mentions(f"pipeline stage {stage}", f"{kind} pass") in logged(job, "still_waiting")


ENDLESS_PACKING = """
import json, os, sys, time, perdure.megatron
from perdure.tests.integrations.megatron import tiny_bridge
import torch.distributed as dist
from megatron.bridge.training import pretrain

def set_up_and_pack(*args, set_up=pretrain.setup, **kwargs):
    result = set_up(*args, **kwargs)
    while dist.get_rank() == 0 and os.environ["PERDURE_ROUND"] == "0":
        time.sleep(0.05)
    dist.barrier()
    return result

pretrain.setup = set_up_and_pack
tiny_bridge.main(json.loads(sys.argv[1]))
"""


@pytest.mark.release
def test_a_rank_waits_in_the_setup_for_megatrons_own_timeout(pretrain, tmp_path):
    script = tmp_path / "packing.py"
    script.write_text(ENDLESS_PACKING)
    given = options("dp", train={"train_iters": 1}, dist={"distributed_timeout_minutes": 1})
    job = pretrain(given, script=script, soft_timeout=20, hard_timeout=30)
    assert job.wait_end(DEADLINE_S) == 0
    (hang,) = logged(job, "hang")
    assert hang.startswith("rank 0 ")
    assert "(distributed_timeout_minutes=1)" in hang
    assert f"it is at {script}:" in hang
