"""A diverged training of Megatron keeps its last good checkpoint, with either writer."""

import pytest

from perdure.checkpoint_io.format.names import committed_steps

from ...mentions import Mentions
from ...suites import in_release
from .jobs import BRIDGES, DEADLINE_S, SHORT, logged, options

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]


@pytest.mark.parametrize("writer", [BRIDGES, pytest.param({}, marks=pytest.mark.release)], ids=["bridge", "perdure"])
def test_a_nan_in_the_last_stage_displaces_no_good_checkpoint_even_after_a_restart(pretrain, writer):
    given = options(
        "pp",
        ("nan:1:4", "raise:0:7"),
        train=SHORT,
        checkpoint={**writer, "save_interval": 2, "most_recent_k": 2},
        ddp={"check_for_nan_in_grad": False},
        rerun_state_machine={"check_for_nan_in_loss": False},
    )
    job = pretrain(given)
    assert job.wait_end(DEADLINE_S) == 0
    assert sorted(committed_steps([path.name for path in (job.home / "checkpoints").iterdir()])) == [2, 8, 10]
    assert logged(job, "ended") == [Mentions("finite", "step 4")]


@pytest.mark.parametrize(
    ("writer", "faults", "kept"),
    [(BRIDGES, ("nan:1:5",), [2, 10]), in_release(BRIDGES, (), [10]), in_release({}, ("nan:1:5",), [2, 10])],
    ids=["bridge", "bridge-healthy", "perdure"],
)
def test_the_only_checkpoint_is_replaced_after_the_next_loss(pretrain, writer, faults, kept):
    given = options(
        "pp",
        faults,
        train=SHORT,
        checkpoint={**writer, "save_interval": 2, "most_recent_k": 1},
        ddp={"check_for_nan_in_grad": False},
        rerun_state_machine={"check_for_nan_in_loss": False},
    )
    job = pretrain(given)
    assert job.wait_end(DEADLINE_S) == 0
    assert sorted(committed_steps([path.name for path in (job.home / "checkpoints").iterdir()])) == kept
