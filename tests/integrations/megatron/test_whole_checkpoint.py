"""Jobs whose own checkpoints lack the optimizer or the random state keep one whole checkpoint beside them."""

import shutil
import signal

import pytest

from ...mentions import Mentions
from ...suites import in_release
from .jobs import SHORT, logged, options, resumed_from, weights
from .lm_jobs import SCRIPT
from .lm_jobs import run as run_megatron_lm
from .test_checkpoint_loads import base_model
from .writer_jobs import WRITER, lines, release, run

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

ONLY_WEIGHTS = {"save_optim": False, "save_rng": False, "save_interval": 2}
STOPPED = 128 + signal.SIGTERM


def stored(job):
    """Return the steps of the job's own checkpoints, and the names of the whole ones."""
    save = job.home / "checkpoints"
    own = sorted(save.glob("iter_*"))
    whole = [*save.glob("perdure_resume/iter_*"), *save.glob("standby_*")]
    for checkpoint in own:
        assert b"exp_avg" not in (checkpoint / ".metadata").read_bytes()
    return [int(each.name[5:]) for each in own], sorted(each.name.partition(".")[0] for each in whole)


@pytest.mark.parametrize(
    ("layout", "checkpoint", "old"),
    [
        ("pp", {"async_save": True, "ckpt_assume_constant_structure": True}, False),
        in_release("dp", WRITER | {"async_save": False}, "0.6"),
    ],
)
def test_a_job_goes_through_a_kill_and_a_stop_and_is_not_repeated(pretrain, undisturbed, layout, checkpoint, old):
    faults = ("barrier:6", "kill:1:6", "preempt:0:8")
    given = options(layout, faults, train=SHORT, checkpoint=ONLY_WEIGHTS | checkpoint | {"most_recent_k": 1})
    job = run(pretrain, given, STOPPED, standby_interval=5, old=old)
    assert resumed_from(job) == [0, 5]
    assert stored(job) == ([8], ["iter_0000008"]), "the stop's step is also a periodic one"
    assert logged(job, "stopped") == ["step 8 is committed: a later attempt resumes from it"]
    assert not lines(job, "ends the job")
    assert logged(job, "at_risk")[0] == Mentions(
        "since the last whole checkpoint", "only stops and faults save the whole state"
    )

    job = run(pretrain, given, old=old)
    assert weights(job) == undisturbed(layout, train=SHORT, old=old)
    assert stored(job) == ([10], ["iter_0000008"])
    assert resumed_from(run(pretrain, given, old=old)) == [0, 5, 8, 10]


def test_it_resumes_from_the_whole_checkpoint_although_later_ones_have_the_weights(pretrain, plain):
    """The second job loses its memory together with its process, as after the loss of a node."""
    first = {"pretrained_checkpoint": base_model(plain), "load": None}
    given = options("dp", ("preempt:0:3", "raise:0:8"), train=SHORT, checkpoint=ONLY_WEIGHTS | first)
    run(pretrain, given, STOPPED, nproc=1)
    job = run(pretrain, given, None, nproc=1, standby_interval=100, max_iterations=1)
    for standby in job.home.glob("checkpoints/standby_*"):
        shutil.rmtree(standby)
    assert stored(job) == ([2, 3, 4, 6], ["iter_0000003"])
    job = run(pretrain, given, nproc=1)
    assert resumed_from(job) == [0, 3, 3]
    assert weights(job) == weights(plain(options(train=SHORT, checkpoint=first | {"save": None}), nproc=1))


@pytest.mark.parametrize(("settings", "resumed"), [({"standby_interval": "off"}, 6), ({"standby_interval": 100}, 2)])
def test_a_first_fault_without_a_standby_checkpoint_does_not_end_the_job(pretrain, undisturbed, settings, resumed):
    job = run(pretrain, options("dp", ("kill:0:8",), train=SHORT, checkpoint=ONLY_WEIGHTS), nproc=1, **settings)
    assert (resumed_from(job), weights(job)) == ([0, resumed], undisturbed(nproc=1, train=SHORT))
    assert stored(job) == ([2, 4, 6, 8, 10], [])


@release
def test_a_whole_checkpoint_of_the_job_itself_replaces_it(pretrain):
    run(pretrain, options("dp", ("preempt:0:3",), train=SHORT, checkpoint=ONLY_WEIGHTS), STOPPED, nproc=1)
    job = run(pretrain, options(train=SHORT), nproc=1)
    assert resumed_from(job) == [0, 3]
    assert not (job.home / "checkpoints/perdure_resume").exists()


def test_megatron_lm_goes_through_an_exception_and_a_stop(pretrain, plain):
    saves = "--save checkpoints --load checkpoints --save-interval 4 --no-save-optim --no-save-rng --exit-interval 7"
    given = {"arguments": saves, "faults": ["raise:0:6"]}
    job = run_megatron_lm(pretrain, given, nproc=1, standby_interval=1)
    assert stored(job) == ([4, 7], ["iter_0000007"])
    job = run_megatron_lm(pretrain, given, nproc=1)
    assert resumed_from(job) == [0, 5, 7]
    assert weights(job) == weights(plain({"arguments": ""}, nproc=1, script=SCRIPT))
