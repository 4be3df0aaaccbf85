"""What training changes in a framework's objects comes back, or the resume is refused.

The reference is the same script without perdure. Many callbacks or methods share one training.
"""

import sys

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from ...warm import WITH_TORCH, WarmPopen
from ..built_in_parts import CALLBACKS, METHODS
from ..decorated_trainers import PRELOADED
from ..framework_scripts import SCRIPTS, Script

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

FAULTS = {f"step {step}": "raise 0" for step in (3, 6, 9, 11)}
"""With Lightning, the third follows the end of an epoch."""


@pytest.fixture
def script(launch, tmp_path, monkeypatch):
    def make(name, ranks=1, **options):
        monkeypatch.setattr(WarmPopen, "imports", (*WITH_TORCH, *PRELOADED))
        run = Script(launch, tmp_path, name, ranks, options)
        run.command = [sys.executable, str(SCRIPTS / f"{name}.py")]
        return run

    return make


def assert_exact(run, faults, **settings):
    job = run.run_job(faults, **settings)
    assert "exact level" in str(job.log())
    assert "exact level" not in job.output()
    for doubt in ("not exact", "not be exact", "will be refused", "not restored"):
        assert doubt not in job.output().replace("not restored, so the first step", ""), job.output()[-9000:]
    assert run.digests() == run.run_alone()


@pytest.mark.release
def test_the_lists_have_all_callbacks_and_methods():
    listed = {name for group in CALLBACKS.values() for name in group}
    assert listed >= set(pytest.importorskip("lightning.pytorch").callbacks.__all__)
    known = {kind.value for kind in pytest.importorskip("peft").PEFT_TYPE_TO_CONFIG_MAPPING}
    assert known - {name for group in METHODS.values() for name in group} == {"ADAMSS"}  # it needs scikit-learn


USUAL_CALLBACKS = ("unfreezing", "pruning")


@pytest.mark.parametrize("group", [name if name in USUAL_CALLBACKS else in_release(name) for name in CALLBACKS])
def test_lightnings_callbacks_and_metrics_resume_exactly(script, group):
    run = script("lightning_callbacks", callbacks=CALLBACKS[group])
    assert_exact(run, FAULTS | {"end 0": "raise 0"}, save_interval=2)


@pytest.mark.release
def test_each_rank_keeps_its_own_unfrozen_layers(script):
    """DDP does not average the gradients of a layer that was frozen when it was created."""
    run = script("lightning_callbacks", 2, callbacks=["BackboneFinetuning"])
    assert_exact(run, {"step 7": "raise 1", "step 11": "kill 1"}, save_interval=2)


@pytest.mark.parametrize("rescue", [True, in_release(False)])
def test_hooks_that_a_resume_repeats_take_effect_once(script, rescue):
    run = script("lightning_callbacks", callbacks=["Repeating"], reload=1, rescue=rescue)
    assert_exact(run, FAULTS, save_interval=2)
    assert run.first_steps() == ([1, 3, 6, 9, 11] if rescue else [1, 3, 5, 9, 11])


@pytest.mark.release
@pytest.mark.parametrize("persistent", [False, True])
def test_lightnings_workers_keep_their_copy_of_the_dataset(script, persistent):
    loader = {"num_workers": 1, "persistent_workers": persistent}
    assert_exact(script("lightning_callbacks", callbacks=["Repeating"], loader=loader), FAULTS, save_interval=2)


@pytest.mark.release
def test_the_workers_of_hugging_face_keep_their_copy_of_the_collator(script):
    assert_exact(script("stateful_trainer", workers=1), FAULTS, save_interval=2)


@pytest.mark.release
@pytest.mark.not_exact
def test_a_hook_that_cannot_come_back_is_refused_on_request(script):
    job = script("lightning_callbacks", callbacks=["Hooking"]).run_job(
        {"step 6": "raise 0"}, ExitCode.STATE_MISMATCH, inexact_data="refuse"
    )
    assert "model.head has other hooks" in job.reason()


@pytest.mark.parametrize("group", [name if name == "usual" else in_release(name) for name in METHODS])
def test_peft_methods_resume_exactly(script, group):
    assert_exact(script("peft_methods", methods=METHODS[group]), FAULTS)


@pytest.mark.parametrize(("ranks", "rescue"), [(1, True), in_release(1, False), in_release(2, True)])
def test_a_subclass_of_the_trainer_and_its_callback_keep_their_state(script, ranks, rescue):
    """The second job has more steps, from which the callback derives a value."""
    run = script("stateful_trainer", ranks, steps=7, rescue=rescue)
    run.run_job({"step 3": "raise 0", "step 5": "raise 0"}, save_interval=2)
    run.env["SCRIPT_OPTIONS"] = run.env["SCRIPT_OPTIONS"].replace("7", "14")
    first = {1: "raise 0", 2: "kill 1"}[ranks]
    assert_exact(run, {"step 10": first, "step 12": "raise 0", "end 0": "raise 0"}, save_interval=2)
    assert not (run.work / "stale").exists(), "a deadline, a signal's flag and a derived option are the new job's"
