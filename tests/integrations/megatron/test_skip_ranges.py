"""`perdure rollback --skip` on real jobs of Megatron."""

import pytest

from perdure.checkpoint_io.format.marks import ABANDONED
from perdure.checkpoint_io.storage.commits.tracker import read_tracker

from ...faults.operator_commands import ask, perdure, steps_in
from ...mentions import Mentions
from ...suites import in_release
from .held_jobs import holds, save, wait_before
from .jobs import DEADLINE_S, logged, options, resume_results, resumed_from, weights
from .lm_jobs import SCRIPT as MEGATRON_LM
from .test_skips import SPARE, WRITERS
from .writer_jobs import lines, run

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

QUIET = {"validation": {"eval_iters": 0}}


@pytest.mark.parametrize("writer", ["perdure", in_release("megatron")])
def test_bridge_skips_the_ranges_in_this_job_and_in_the_next(pretrain, undisturbed, writer):
    """The first range follows the checkpoint at once, so its recorded steps are not repeated."""
    train = {"train_iters": 60}
    checkpoint = WRITERS[writer] | {"save_interval": 2}
    given = options("dp", [*holds(5), "preempt:0:7"], train=train, checkpoint=checkpoint, **QUIET)
    first = pretrain(given)
    wait_before(first, 5)
    assert "before the last step, 60" in ask(first, "rollback", 2, "--skip", "3-60", code=1)
    assert "skips steps 3-4, 9-58" in save(first, 5, 2, "--skip", "3-4", "--skip", "9-58", action="rollback")
    assert first.wait_end(DEADLINE_S) == 143, first.output()[-6000:]
    assert "differs" not in resume_results(first)
    second = run(pretrain, given)
    assert resumed_from(second) == [0, 2, 7]
    assert weights(second) == undisturbed(train=train | {"iterations_to_skip": [3, 4, *range(9, 59)]}, **QUIET)
    assert lines(first, "ended with code 143") == [Mentions("train.iterations_to_skip=[3,4,$(seq -s, 9 58)]")]
    assert "skips" not in second.log("ended")[0]["text"]


@pytest.mark.parametrize("writer", [in_release("perdure"), "megatron"])
def test_the_next_job_follows_a_rollback_that_needed_no_job(pretrain, undisturbed, writer):
    train = {"train_iters": 10}
    checkpoint = WRITERS[writer] | {"save_interval": 2}
    first = pretrain(options("dp", ["preempt:0:7"], train=train, checkpoint=checkpoint, **QUIET))
    assert first.wait_end(DEADLINE_S) == 143, first.output()[-6000:]
    root = first.home / "checkpoints"
    code, said = perdure(first, "rollback", "2", "--save", root, "--skip", "3-5")
    assert (code, said, read_tracker(root)) == (0, Mentions("7 (kept), 4, 6"), 2)
    second = run(pretrain, options("dp", train=train, checkpoint=checkpoint, **QUIET))
    assert resumed_from(second) == [0, 2]
    assert weights(second) == undisturbed(train=train | {"iterations_to_skip": [3, 4, 5]}, **QUIET)
    assert [path.name for path in root.rglob("iter_*") if not path.name[5:].isdigit()] == []
    if writer == "perdure":
        loading = {"save": None, "load": str(root), "ckpt_step": 7}
        evaluation = options("dp", train=train, checkpoint=loading, validation={"skip_train": True})
        assert lines(run(pretrain, evaluation, home="evaluation"), "abandoned") == [Mentions("iter_0000007")]
    assert perdure(second, "checkpoints", "prune", "--abandoned", "--yes", root)[0] == 0
    assert (steps_in(root), list(root.rglob(ABANDONED))) == ([2, 6, 8, 10], [])


@pytest.mark.release
def test_megatron_lm_skips_a_range_and_a_bad_batch_right_after_it(pretrain, plain):
    """The range has more steps than the limit of `skip_bad_batches`."""
    arguments = "--train-iters 40 --eval-iters 0"
    given = {"arguments": f"{arguments} --save checkpoints --save-interval 2", "faults": [*holds(4), "nan:1:38:always"]}
    job = pretrain(given, script=MEGATRON_LM, skip_bad_batches=1, **SPARE)
    wait_before(job, 4)
    assert "skips steps 4-37" in save(job, 4, 2, "--skip", "4-37", action="rollback")
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert logged(job, "skip") == [Mentions("steps 4-37"), Mentions("step 38", "--iterations-to-skip $(seq 4 38)")]
    skipped = " ".join(map(str, range(4, 39)))
    alone = plain({"arguments": f"{arguments} --iterations-to-skip {skipped}"}, script=MEGATRON_LM)
    assert weights(job) == weights(alone)


@pytest.mark.release
def test_ranges_that_take_longer_than_the_timeouts_are_no_hang(pretrain):
    """One range precedes the round's first step, and one follows it."""
    train = {"train_iters": 72, "iterations_to_skip": [*range(1, 36), *range(37, 72)]}
    given = options(train=train, ft={"enable_ft_package": True}, **QUIET) | {"skip_s": 1}
    timeouts = {"soft_timeout": 10, "rank_section_timeouts": "setup=30", "section_warmup_timeout": 0}
    job = pretrain(given, script="slow_job.py", nproc=1, num_in_job_restarts=0, **timeouts)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert (logged(job, "hang"), resumed_from(job)) == ([], [0])
