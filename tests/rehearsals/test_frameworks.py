"""A rehearsal works with each integration, and neither loads nor changes the framework's real checkpoints."""

import json
import tempfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from ..faults.built_in_parts import CALLBACKS, METHODS
from ..faults.decorated_trainers import MODULES, PRELOADED
from ..faults.framework_scripts import SCRIPTS
from ..gpu.scripts import TorchtitanPopen
from ..integrations.megatron.conftest import BridgePopen, environment, program
from ..integrations.megatron.jobs import options
from ..suites import in_release
from ..warm import WITH_TORCH, WarmPopen

pytestmark = pytest.mark.fault

REAL = {"huggingface": "checkpoint-3/model.safetensors", "lightning": "step=03.ckpt"}


def unloadable(directory, name):
    """Write a checkpoint that would fail a job which resumes from it. Return a check that nothing has changed."""
    (directory / name).parent.mkdir(parents=True)
    (directory / name).write_text("3")
    before = sorted(directory.rglob("*"))
    return lambda: sorted(directory.rglob("*")) == before and (directory / name).read_text() == "3"


@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize("framework", [in_release("huggingface"), "lightning"])
def test_framework(rehearse, work, monkeypatch, framework):
    if missing := [name for name in MODULES if not find_spec(name)]:
        pytest.skip(f"not installed: {missing}")
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    is_untouched = unloadable(work / "out", REAL[framework])
    report = rehearse("exact", SCRIPTS / f"with_{framework}.py", steps=11)
    assert is_untouched()
    assert {"batch", "model", "optim"} <= {name[:5] for name in report["compared"]}


@pytest.mark.xdist_group("integrations")
@pytest.mark.parametrize("library", ["accelerate", in_release("fabric")])
def test_wrapped_loaders_and_clocks_in_the_state_are_accepted(rehearse, monkeypatch, library):
    if missing := [name for name in MODULES if not find_spec(name)]:
        pytest.skip(f"not installed: {missing}")
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    report = rehearse("exact", Path(__file__).with_name("flawed") / "wrapped_with_clocks.py", library, steps=7)
    assert report["varying"] == ["episodes", "times"]
    assert {"batch", "model", "optimizer"} <= set(report["compared"])


BUILT_IN_PARTS = {
    **{f"lightning-{name}": ("lightning_callbacks.py", {"callbacks": group}) for name, group in CALLBACKS.items()},
    **{f"peft-{name}": ("peft_methods.py", {"methods": group}) for name, group in METHODS.items()},
}


@pytest.mark.xdist_group("integrations")
@pytest.mark.release
@pytest.mark.parametrize("name", BUILT_IN_PARTS)
def test_built_in_callbacks_and_peft_methods(rehearse, monkeypatch, name):
    monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
    script, given = BUILT_IN_PARTS[name]
    rehearse("exact", SCRIPTS / script, steps=11, env={"SCRIPT_OPTIONS": json.dumps(given)})


@pytest.mark.xdist_group("integrations")
@pytest.mark.xdist_group("torchtitan")
@pytest.mark.release
def test_torchtitan(rehearse, work, gpus):
    is_untouched = unloadable(work / "out", "step-3/.metadata")
    env = TorchtitanPopen.environment(gpus)
    report = rehearse("exact", SCRIPTS / "with_torchtitan.py", steps=11, popen=TorchtitanPopen, env=env)
    assert is_untouched()
    assert {"batch", "model", "optim"} <= {name[:5] for name in report["compared"]}


@pytest.mark.release
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize(
    ("name", "given"),
    [
        pytest.param("tiny_bridge.py", options(), id="bridge"),
        pytest.param(
            "tiny_megatron_lm.py",
            {"arguments": "--save checkpoints --load checkpoints --save-interval 4"},
            id="lm",
        ),
    ],
)
def test_megatron(rehearse, gpus, work, name, given):
    is_untouched = unloadable(work / "checkpoints", "latest_checkpointed_iteration.txt")
    with tempfile.TemporaryDirectory() as temporary:  # Megatron leaves files there when a rank is killed
        script = program(name, given, work)
        report = rehearse("exact", *script, steps=8, popen=BridgePopen, env=environment(gpus, temporary))
    assert is_untouched()
    assert {"model", "optimizer"} <= set(report["compared"])


@pytest.mark.release
@pytest.mark.xdist_group("bridge")
def test_standby_checkpoints_with_megatrons_writer(rehearse, gpus, work):
    script = program("tiny_bridge.py", options(checkpoint={"fully_parallel_save": False, "async_save": False}), work)
    with tempfile.TemporaryDirectory() as temporary:
        job = {"popen": BridgePopen, "env": environment(gpus, temporary)}
        report = rehearse("exact", *script, steps=8, options=["--standby-interval=auto", "--save-interval=4"], **job)
    resumed = [fault["next_step"] - 1 for fault in report["faults"] if fault["kind"] != "stop"]
    assert any(step % 4 for step in resumed), "Bridge saves only every fourth step"


@pytest.mark.release
@pytest.mark.switches_off
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize(("mishap", "result"), [(None, "exact"), ("buffer", "exact"), ("variable", "differs")])
def test_the_warm_up_of_the_stages(rehearse, gpus, work, mishap, result):
    """The pass itself finds its trace in a buffer. Only a rehearsal finds one in a variable of the script."""
    script = program("warm_up_job.py", options("pp") | {"mishap": mishap}, work)
    with tempfile.TemporaryDirectory() as temporary:
        job = {"popen": BridgePopen, "env": environment(gpus, temporary)}
        report = rehearse(result, *script, steps=6, nproc=2, options=["--warm-up-stages"], **job)
    assert any("warm-up" in note for note in report["notes"]) == (mishap is not None)
