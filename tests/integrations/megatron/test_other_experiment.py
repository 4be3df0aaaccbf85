"""A Megatron launch whose option has another value does not get a finished training's model."""

import pytest

from ...mentions import Mentions
from ...suites import in_release
from .jobs import BRIDGES, DEADLINE_S, options, reports

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

TAKES_ONE_OPTION = """
import os, runpy, sys
del sys.argv[:2]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@pytest.mark.parametrize("writer", [in_release({}), in_release(BRIDGES)], ids=["perdure", "megatron"])
def test_another_override_is_refused_unless_the_step_is_named(pretrain, tmp_path, writer):
    root = tmp_path / "home" / "checkpoints"
    recipe = tmp_path / "recipe.py"
    recipe.write_text(TAKES_ONE_OPTION)

    def run(override, code, own_step=None, **settings):
        given = options("dp", train={"train_iters": 2}, checkpoint=writer | {"ckpt_step": own_step})
        job = pretrain(given, nproc=1, through=(str(recipe), override), standby_interval="auto", **settings)
        assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
        return job

    run("optimizer.lr=0.1", 0)
    refused = run("optimizer.lr=0.2", 97)
    assert refused.reason() == Mentions("optimizer.lr", f"--ckpt-step 2 with --save {root}")
    assert len(reports(refused, "end")) == 1
    run("optimizer.lr=0.2", 0, own_step=2)
    first, second, third = reports(run("optimizer.lr=0.2", 0, ckpt_step=2, save=root), "end")
    assert first["weights"] == second["weights"] == third["weights"]
