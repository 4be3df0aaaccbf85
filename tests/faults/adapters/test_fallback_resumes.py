"""A resume from a framework's own checkpoint continues the training, or is refused.

The reference is the same script without perdure.
"""

import json
import os
import shutil
import sys
from itertools import chain

import pytest
import torch

from perdure.integrations.lightning.positions import ENTRY
from perdure.protocol.exit_codes import ExitCode

from ...integrations.extra_packages import python_path
from ...mentions import Mentions
from ...suites import in_release
from ...tree import ROOT
from ..decorated_trainers import _preload as _preload
from ..decorated_trainers import script as script
from ..framework_scripts import SCRIPTS, library_variables  # noqa: F401
from .test_fine_tuning_front_ends import scratch as scratch

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("integrations")]

STORED = ROOT / "tests" / "stored"
OWN = {"own_strategy": True, "resumes": False}
EPOCHS = {"max_steps": -1, "max_epochs": 3}
WORKERS = {"num_workers": 2, "persistent_workers": True}
CONFIGURATIONS = {
    "workers": {"loader": WORKERS},
    "stream": {"stream": True, "package": "pytorch_lightning", "scaler": True},
    "cycle": {"combined": "max_size_cycle", "args": {"val_check_interval": 4}},
}


@pytest.mark.parametrize(("name", "ranks"), [("workers", 2), ("stream", 1), in_release("cycle", 3)])
def test_lightning_continues_with_the_next_batch(script, scratch, name, ranks):
    """Step 6 ends an epoch, and the checkpoint of step 10 is the script's."""
    run = script("lightning", ranks, **OWN, **CONFIGURATIONS[name])
    run.env["TMPDIR"] = scratch
    faults = {"step 5": "raise 0", "step 8": f"kill {ranks - 1}", "step 11": "raise 0", "step 14": "preempt 0"}
    job = run.run_job(faults, ExitCode.TERMINATED)
    assert "fallback level" in job.output()
    stopped = run.last_step()
    assert run.first_steps() == [1, 4, 7, 11]
    # Lightning saves only the batch norm statistics of rank 0, which DDP's next step would broadcast anyway.
    run.run_job({"end 0": "raise 0"} if ranks == 1 else {})
    assert run.first_steps() == [stopped + 1]
    assert run.digests() == run.run_alone()


@pytest.mark.parametrize(
    "saves",
    [{"every_n_train_steps": 6}, {"save_on_train_epoch_end": True}, {"save_on_train_epoch_end": False}],
    ids=["batch", "epoch", "validation"],
)
def test_lightning_finishes_the_step_in_whose_hook_the_script_has_saved(script, saves):
    """A validation and a plateau scheduler follow the last batch of each epoch."""
    run = script("lightning", 1, **OWN, saves=saves, args=EPOCHS)
    run.run_job({"step 8": "raise 0", "step 14": "raise 0"}, save_interval=100)
    assert run.first_steps() == [1, 7, 13]
    assert run.digests() == run.run_alone()


@pytest.mark.parametrize("options", [OWN, in_release({"old": True, "resumes": False})])
def test_the_next_job_continues_the_epoch_that_lightnings_should_stop_has_ended(script, options):
    """The script's own checkpoint at the epoch's end is the newest, and counts that epoch as complete."""
    options = options | {"saves": {}, "args": EPOCHS | {"limit_val_batches": 0}}
    run = script("lightning", 1, limit=8, **options)
    run.run_job({}, save_interval=100)
    run.env["SCRIPT_OPTIONS"] = json.dumps(options)
    run.run_job({}, save_interval=100)
    assert [line.split()[1] for line in (run.work / "steps").read_text().splitlines()] == list(map(str, range(1, 19)))
    if "old" not in options:  # Lightning's own restart logic skips the hook that sets the loss's weight
        assert run.digests() == run.run_alone()


@pytest.mark.release
def test_lightning_with_deepspeed_continues_with_the_next_batch(script, library_variables):  # noqa: F811
    run = script("lightning", stage=2)
    run.command = [sys.executable, str(SCRIPTS / "deepspeed_lightning.py")]
    run.env |= library_variables | {"PYTHONPATH": os.pathsep.join([python_path("deepspeed"), str(SCRIPTS)])}
    job = run.run_job({"step 9": "kill 1"}, framework="lightning", save_interval=4, cold=True)
    assert "DeepSpeedStrategy" in job.output()
    assert run.first_steps() == [1, 9]
    assert run.digests() == run.run_alone()


def test_without_save_the_script_can_pass_a_stored_checkpoint_with_positions(script):
    """The sample is the script's checkpoint of step 10, in the middle of the second epoch."""
    run = script("lightning", 1)
    shutil.unpack_archive(STORED / "lightning-positions-1.tar.xz", run.work, filter="data")
    run.run_job({}, save=False)
    assert run.first_steps() == [11]
    # The generators and so the data order are the same on all machines, but the weights are not.
    assert run.digests()[0].split()[-1] == (run.work / "noise").read_text()


def samples_of(run):
    lines = chain(*(path.read_text().splitlines() for path in run.work.glob("samples-*")))
    return [sample for _, _, batch in sorted(map(json.loads, lines)) for sample in batch]


def remove_progress(run):
    """Make the checkpoints like those of 0.10.0."""
    for path in (run.folder / "saved").glob("*.ckpt"):
        checkpoint = torch.load(path)
        checkpoint.pop(ENTRY, None)
        torch.save(checkpoint, path)


def test_lightning_skips_the_used_batches_of_a_checkpoint_without_positions(script):
    """An epoch has 12 steps. Only the positions would let another world divide its rest."""
    run = script("resized", name="lightning", fallback=True)
    for last in (5, 12, 17):
        run.run_job({}, exit_interval=last, save_interval=100)
        remove_progress(run)
    run.ranks = 1
    assert run.run_job({}, ExitCode.STATE_MISMATCH).reason() == Mentions("2 ranks", "inexact_data=resize")
    run.ranks = 2
    run.run_job({}, save_interval=100)
    samples = samples_of(run)
    assert sorted(samples[:96]) == sorted(samples[96:]) == list(range(96))


def test_lightning_divides_the_rest_of_the_epoch_among_other_ranks(script):
    _, samples = script("resized", name="lightning", fallback=True).resized((1, 7), (2, 9), (1, 100))
    seen = list(chain(*samples))
    assert sorted(seen[:96]) == sorted(seen[96:]) == list(range(96))


def test_the_trainer_continues_on_other_ranks_only_with_the_same_global_batch(script):
    run = script("resized", name="huggingface", fallback=True)
    run.run_job({}, exit_interval=5, save_interval=100)
    run.ranks = 1
    assert run.run_job({}, ExitCode.STATE_MISMATCH).reason() == Mentions("2 ranks", "inexact_data=resize")
    assert len(samples_of(run)) == 40
    options = {"name": "huggingface", "fallback": True, "args": {"gradient_accumulation_steps": 4}}
    run.env["SCRIPT_OPTIONS"] = json.dumps(options)
    run.run_job({}, save_interval=100)
    samples = samples_of(run)
    assert sorted(samples[:96]) == sorted(samples[96:]) == list(range(96))
