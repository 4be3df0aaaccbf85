"""torchtitan's own entry point, attached from the command line. test_integrations.py tests version 0.2.

These jobs use version 0.4. With the Python of .venv they use 0.5, which needs the newest torch.
"""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...gpu.machines import PYTHON, CudaPopen
from ...gpu.scripts import GpuScript, TorchtitanPopen, assert_no_memory_left
from ...suites import in_release
from ..framework_scripts import SCRIPTS

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("torchtitan")]

RECIPE = "torchtitan_recipe"
FAULTS = {"step 5": "raise 1", "step 8": "kill 1", "step 9": "preempt 0"}


class RecipePopen(TorchtitanPopen):
    imports = (*CudaPopen.imports, RECIPE)
    packages = "newest/torchtitan-0.5" if ".venv" in PYTHON.parts else "cuda/torchtitan-0.4"


@pytest.mark.parametrize("version", [None, in_release("0.9.0")])
def test_the_unedited_trainer_survives_faults_and_a_stop_exactly(launch, tmp_path, gpus, version, pytestconfig):
    """An unknown version gets the fallback level."""
    run = GpuScript(
        launch, tmp_path, gpus, "torchtitan_recipe", popen=RecipePopen, **{"version": version} if version else {}
    )
    if pytestconfig.getoption("--cold"):
        run.env["PYTHONPATH"] += f":{SCRIPTS / 'cold_torchtitan'}"
    run.command = [RecipePopen.python, "-m", "torchtitan.train", f"--module={RECIPE}", "--config=tiny"]
    job = run.run_job(FAULTS, ExitCode.TERMINATED, framework="torchtitan")
    assert ("fallback level" if version else "exact level") in str(job.log())
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING stays 0" in str(job.log("rank"))
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING" not in job.output(), "the variable has not changed, and needs no action"
    stopped = run.last_step()
    assert run.first_steps()[:2] == [1, 5]
    run.run_job({}, framework="torchtitan")
    assert run.first_steps() == [stopped + 1]
    assert run.digests() == run.run_alone()
    assert_no_memory_left(job)


@pytest.mark.release
@pytest.mark.parametrize("is_decorated", [False, True])
def test_a_stop_skips_the_code_after_main(launch, tmp_path, gpus, is_decorated):
    run = GpuScript(launch, tmp_path, gpus, "torchtitan_with_export", popen=RecipePopen, is_decorated=is_decorated)
    run.command += [f"--module={RECIPE}", "--config=tiny"]
    settings = {} if is_decorated else {"framework": "torchtitan"}
    run.run_job({"step 5": "preempt 0"}, ExitCode.TERMINATED, **settings)
    assert not (run.work / "exported").exists()
    run.run_job({}, **settings)
    assert (run.work / "exported").exists()
    assert run.digests() == run.run_alone()


def saved_steps(run):
    return sorted(int(path.name.removeprefix("step-")) for path in run.work.glob("**/step-*"))


@pytest.mark.release
@pytest.mark.parametrize("async_mode", ["disabled", "async"])
def test_keep_latest_k_spares_the_milestones(launch, tmp_path, gpus, async_mode):
    options = {"version": "0.9.0", "checkpointer": {"interval": 1, "keep_latest_k": 2, "async_mode": async_mode}}
    run = GpuScript(launch, tmp_path, gpus, RECIPE, popen=RecipePopen, **options)
    run.command = [RecipePopen.python, "-m", "torchtitan.train", f"--module={RECIPE}", "--config=tiny"]
    run.run_job({}, framework="torchtitan", save_retain_interval=3)
    assert saved_steps(run) == [3, 6, 9, 10]


@pytest.mark.release
@pytest.mark.parametrize("async_mode", ["disabled", "async"])
def test_keep_latest_k_spares_the_last_good_checkpoint(launch, tmp_path, gpus, async_mode):
    """The save of step 4 would delete step 2. This needs version 0.2, because later ones fail at the first NaN."""
    args = ["--checkpoint.interval=1", "--checkpoint.keep_latest_k=2", f"--checkpoint.async_mode={async_mode}"]
    args.append("--training.steps=8")
    run = GpuScript(launch, tmp_path, gpus, "with_torchtitan", popen=TorchtitanPopen, bad_step=4, args=args)
    run.run_job({"step 6": "raise 0"}, save=False)
    assert [step for step in saved_steps(run) if step < 5] == [2]  # which later ones stay depends on the save's thread
