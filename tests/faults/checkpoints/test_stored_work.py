"""Real jobs whose checkpoints fail: a reload is called off, `last=True` writes again, and the exit code is honest."""

import json
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.claim import CLAIM
from perdure.cli.launch.launch_liveness import is_locked

from ...mentions import Mentions
from ...suites import in_release
from ..operator_commands import perdure

KIT = """
import os, time, torch, perdure
from pathlib import Path
from perdure.checkpoint_io.format.names import saving_name
from perdure.protocol.checkpoints import SaveId

def obstruct(round, step):
    '''Make this rank's shard fail, in a directory that is otherwise writable.'''
    name = saving_name(SaveId(step, round.checkpointer.context.attempt_id, round.index))
    Path(round.settings.save, name, f"__{round.rank}_0.distcp").mkdir(parents=True)
"""

RELOADED = """
from types import SimpleNamespace
from trainer_kit import step_together
from perdure.worker_runtime.training.boundary.training import resilient_main

trainings = []

@resilient_main(None, {}, "Toy", trainings.append)
def train(round):
    def collect():
        if round.rank == 1 and not has_flag("repaired"):
            obstruct(round, step)
        return state

    state = {"weight": torch.zeros(2)}
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 10**6):
        step_together(round, step)
        state["weight"] += 1
        round.ping(step)
        emit("step", round, step=step, weight=state["weight"][0].item(), script=__file__)
        if os.environ["LOOP"] == "framework":  # must_save, save, should_stop
            trainings[-1].end_step(step, SimpleNamespace(state=collect))
        elif round.checkpointer.due(step):
            round.checkpointer.save(step, collect())
        if round.index or (os.environ["LOOP"] == "stop" and round.should_stop(step)):
            break
        time.sleep(0.05)

train()
"""


@pytest.mark.parametrize("loop", ["framework", in_release("only due")])
def test_a_reload_is_called_off_until_its_code_compiles_and_its_checkpoint_is_stored(launch, tmp_path, loop):
    job = launch(KIT + RELOADED, nproc=2, save=tmp_path / "saves", env={"LOOP": loop})
    script = Path(job.wait_for(lambda: job.events("step")[2:], "the second step")[0].more["script"])
    job.wait_log("running")
    source = script.read_text()
    script.write_text(source + "def broken(:\n")
    code, text = perdure(job, "reload", "--run-dir", job.run_dir)
    assert (code, "SyntaxError" in text) == (1, True), text
    script.write_text(source)
    code, text = perdure(job, "reload", "--run-dir", job.run_dir)
    assert (code, "called off" in text, "rank 1 could not write" in text) == (1, True, True), text
    job.set_flag("repaired")
    assert perdure(job, "reload", "--run-dir", job.run_dir)[0] == 0
    assert job.wait_end() == 0
    steps = job.events("step", rank=0)
    if loop == "only due":  # such a loop is ended in the step after its checkpoint
        del steps[-2]
    assert [(each.more["step"], each.more["weight"]) for each in steps] == [(n + 1, n + 1) for n in range(len(steps))]
    assert steps[-1].round == 1


@pytest.mark.parametrize("is_forced", [False, in_release(True)])
def test_a_stop_is_called_off_until_its_checkpoint_is_stored_or_it_is_forced(launch, tmp_path, is_forced):
    job = launch(KIT + RELOADED, nproc=2, save=tmp_path / "saves", env={"LOOP": "stop"})
    job.wait_for(lambda: job.events("step")[2:], "the second step")
    code, text = perdure(job, "stop", "--run-dir", job.run_dir)
    assert (code, "rank 1 could not write" in text, "--force" in text) == (1, True, True), text
    if not is_forced:
        job.set_flag("repaired")
    assert perdure(job, "stop", "--run-dir", job.run_dir, *["--force"] * is_forced)[0] == 0
    assert job.wait_end() == 143
    end = json.loads((job.run_dir / "verdict.json").read_text())
    assert ("lost_steps" in end["remarks"], end["safe_step"] > 0) == (is_forced, not is_forced)


EXITS_SLOWLY = """
import atexit
atexit.register(time.sleep, 1.0)
"""


@pytest.mark.parametrize("options", [(), in_release(("--force",))])
def test_a_stop_returns_when_the_job_has_given_up_its_directories(launch, tmp_path, options):
    saves = tmp_path / "saves"
    job = launch(KIT + EXITS_SLOWLY + RELOADED, nodes=("n0", "n1"), nproc=1, save=saves, env={"LOOP": "stop"})
    job.set_flag("repaired")
    job.wait_for(lambda: job.events("step")[2:], "the second step")
    code, text = perdure(job, "stop", "--run-dir", job.run_dir, *options)
    assert not list(saves.glob(f"{CLAIM}*"))
    assert not is_locked(job.run_dir / "lock")
    step = max(each.more["step"] for each in job.events("step"))
    assert (code, text) == (0, Mentions("code 143", f"step {step} is committed"))
    assert "not exited" not in text
    assert job.wait_end() == 143


STOPS_ITSELF = """
import subprocess, sys
from trainer_kit import step_together

@perdure.resilient
def train(round):
    for step in range(1, 10**6):
        step_together(round, step)
        round.ping(step)
        if (step, round.rank) == (3, 0):
            emit("asked", round, code=subprocess.call([Path(sys.executable).with_name("perdure"), "stop"]))
        if round.checkpointer.due(step):
            round.checkpointer.save(step, {"weight": torch.ones(2)})
        if round.should_stop(step):
            break

train()
"""


def test_a_rank_that_waits_for_the_stop_command_still_saves_and_stops(launch, tmp_path):
    job = launch(KIT + STOPS_ITSELF, nproc=2, save=tmp_path / "saves")
    assert job.wait_end() == 143
    assert [each.more["code"] for each in job.events("asked")] == [0]
    end = json.loads((job.run_dir / "verdict.json").read_text())
    assert end["safe_step"] >= 3
    assert "lost_steps" not in end["remarks"]


SAVED_TWICE = """
@perdure.resilient
def train(round):
    for step in (10, 20, 40):  # the first attempt stays local, fails on one rank, or succeeds
        state = {"weight": torch.full((100_000,), float(step))}
        round.ping(step)
        if (step, round.rank) == (20, 1):
            obstruct(round, step)
        round.checkpointer.save(step, state)
        saving = round.checkpointer.save(step, state, last=True)
        emit("again", round, wrote=saving is not None and saving.wait(60))

train()
"""


def test_last_makes_a_step_durable_whatever_happened_to_it(launch, tmp_path):
    local = {"non_persistent_local_ckpt_dir": tmp_path / "local", "non_persistent_save_interval": 10}
    job = launch(KIT + SAVED_TWICE, nproc=2, save=tmp_path / "saves", save_interval=20, most_recent_k=3, **local)
    assert job.wait_end() == 0
    assert [each.more["wrote"] for each in job.events("again", rank=0)] == [True, True, False]
    assert sorted(each.name for each in tmp_path.glob("saves/iter_*")) == [f"iter_00000{n}0" for n in (1, 2, 4)]
    assert perdure(job, "checkpoints", "verify", "--save", tmp_path / "saves")[0] == 0


ENDS_LOCALLY = """
from fractions import Fraction

@perdure.resilient
def train(round):
    state = {"shared": torch.zeros(100_000), "own": torch.zeros(3), "sealed": Fraction(0)}
    if round.checkpointer.restore(state) is None:
        state = {"shared": torch.ones(100_000), "own": torch.ones(3) * round.rank, "sealed": Fraction(1, 3)}
        obstruct(round, 5)
        round.checkpointer.save(5, state, last=True).wait(60)
        if "HIDES_SHARD" in os.environ:  # from the final copy
            (sidecar,) = Path(round.settings.non_persistent_local_ckpt_dir).rglob(f"__{round.rank}.shard")
            sidecar.rename(sidecar.with_suffix(".hidden"))
    emit("state", round, sums=[state["shared"].sum().item(), state["own"].sum().item(), str(state["sealed"])])
    state["shared"].zero_()

train()
"""


def end_locally(launch, folder, *, has_local_tier=True, env=None):
    """Run ENDS_LOCALLY, check its state, and return the exit code."""
    local = {}
    if has_local_tier:
        local = {"non_persistent_local_ckpt_dir": folder / "local", "non_persistent_local_ckpt_algo": "atomic"}
        local["non_persistent_save_interval"] = 100
    job = launch(KIT + ENDS_LOCALLY, nproc=2, save=folder / "saves", env=env or {}, **local)
    code = job.wait_end()
    assert job.events("state", rank=1)[0].more["sums"] == [100_000, 3, "1/3"]
    return code


def test_the_final_copy_makes_up_for_a_failed_last_write(launch, tmp_path):
    assert end_locally(launch, tmp_path) == 0
    assert end_locally(launch, tmp_path, has_local_tier=False) == 0


def test_a_job_with_no_step_left_copies_its_local_checkpoint_to_the_durable_tier(launch, tmp_path):
    assert end_locally(launch, tmp_path, env={"HIDES_SHARD": "1"}) == 99
    for hidden in tmp_path.rglob("*.hidden"):
        hidden.rename(hidden.with_suffix(".shard"))
    assert end_locally(launch, tmp_path) == 0
    assert end_locally(launch, tmp_path, has_local_tier=False) == 0


def test_a_failed_drop_in_save_that_the_script_ignores_is_no_success(launch, tmp_path):
    (tmp_path / "file").touch()
    source = "import torch; from perdure.checkpoint_io import async_save\n"
    source += f"run(lambda *_: None)\nasync_save({{'w': torch.ones(2)}}, checkpoint_id='{tmp_path}/file/step')"
    job = launch(source, nproc=1)
    assert job.finish() == 99
    assert "Not a directory" in job.log("ending")[0]["text"]


DROP_IN = """
from trainer_kit import step_together
from perdure.checkpoint_io import async_save

@perdure.resilient
def train(round):
    torch.distributed.init_process_group("gloo")
    for step in range(1, 1 if round.index else 10**6):
        step_together(round, step)
        emit("step", round)
        if round.must_save(step):
            async_save({"weight": torch.ones(2)}, checkpoint_id=os.environ["TARGET"])
        if round.should_stop(step):
            break
        time.sleep(0.05)

train()
"""


@pytest.mark.release
def test_a_reload_follows_the_outcome_of_a_drop_in_save(launch, tmp_path):
    (tmp_path / "own").touch()
    job = launch(KIT + DROP_IN, nproc=2, env={"TARGET": str(tmp_path / "own" / "latest")})
    job.wait_for(lambda: job.events("step")[2:], "the second step")
    job.wait_log("running")
    code, text = perdure(job, "reload", "--run-dir", job.run_dir)
    assert (code, "called off" in text) == (1, True), text
    (tmp_path / "own").unlink()
    assert perdure(job, "reload", "--run-dir", job.run_dir)[0] == 0
    assert job.wait_end() == 0
    assert (tmp_path / "own" / "latest" / ".metadata").exists()
