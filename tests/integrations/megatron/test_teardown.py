"""The end of a Megatron job: its last `destroy_process_group`, and the code after `pretrain()`."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...mentions import Mentions
from ...suites import in_release
from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, options, reports, resumed_from, tracked_step

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

SCRIPT = "teardown_job.py"
BRIDGE = options(train={"train_iters": 3})
MEGATRON_LM = {"arguments": "--train-iters 3"}
RESET = "perdure has reset the graphs"


@pytest.mark.parametrize("given", [BRIDGE, MEGATRON_LM], ids=["bridge", "megatron_lm"])
def test_a_graph_with_a_collective_does_not_block_the_end(pretrain, given):
    job = pretrain(given | {"graph": "collective"}, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert resumed_from(job) == [0]
    assert len(reports(job, "exported")) == 2
    assert job.output().count(RESET) == 1


@pytest.mark.release
def test_a_script_that_never_destroys_its_group_exits_despite_a_graph(pretrain):
    job = pretrain(MEGATRON_LM | {"graph": "collective", "keeps_group": True}, script=SCRIPT, exit_timeout=60)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert "exit_timeout" not in job.output()


def test_a_graph_that_blocks_nothing_can_be_replayed_after_pretrain(pretrain):
    job = pretrain(BRIDGE | {"graph": "local"}, script=SCRIPT)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert len(reports(job, "exported")) == 2
    assert RESET not in job.output()


@pytest.mark.parametrize(
    ("blocks", "cause"),
    [({}, {"hangs": True}), in_release({"checkpoint": BRIDGES, "inprocess_restart": IN_PROCESS}, {"graph": "hidden"})],
    ids=["one_rank", "all_ranks_in_nccl"],
)
def test_the_second_hang_in_the_teardown_ends_the_job_without_a_requeue(pretrain, blocks, cause):
    """With `ft`, the set-up is a section that is still warming up, so the short `setup` does not limit it."""
    given = options(train={"train_iters": 3}, ft={"enable_ft_package": True}, **blocks) | cause
    timeouts = {"exit_timeout": 6, "rank_section_timeouts": "setup=10", "soft_timeout": 10, "hard_timeout": 16}
    job = pretrain(given, script=SCRIPT, num_job_retries_on_failure=2, **timeouts)
    assert job.wait_end(DEADLINE_S) == ExitCode.NO_PROGRESS, job.output()[-6000:]
    assert job.reason() == Mentions("step 3", "committed", "teardown", "twice")
    assert len(job.log("recovered")) == 1
    assert tracked_step(job) == 3
