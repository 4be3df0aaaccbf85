"""Runs a script, and appends the effects of its steps to the file in STEP_EFFECTS: `record_effects.py SCRIPT ARGS`.

Each effect is observed in the mechanism that carries it out, so a transcript does not depend on who calls that.
"""

import functools
import os
import runpy
import sys
import threading
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

from perdure.checkpoint_io.api.checkpointer import Checkpointer
from perdure.checkpoint_io.saving import precautions
from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.saving.standby_shards import StandbyShards
from perdure.worker_runtime.rank.interrupts.agreed_stop import AgreedStop
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall
from perdure.worker_runtime.rank.rescue.snapshot import Snapshots
from perdure.worker_runtime.rank.rescue.state_backups import BackupExchange
from perdure.worker_runtime.rank.rescue.transfers import Transfer
from perdure.worker_runtime.rank.round import Round
from perdure.worker_runtime.rank.vote.vote import Vote
from perdure.worker_runtime.resume_check.losses import LossWatch
from perdure.worker_runtime.training.boundary.fallback import NativeCheckpoints


def record(effect):
    if threading.current_thread() is threading.main_thread():
        with open(os.environ["STEP_EFFECTS"], "a") as file:
            print(effect, file=file)


def observe(owner, name, describe):
    """describe: receives the method's arguments without `self`, and returns the effect."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def observed(self, *args, **kwargs):
        record(describe(*args, **kwargs))
        return original(self, *args, **kwargs)

    setattr(owner, name, observed)


def describe_save(step, state, *, last=False, is_precaution=False, **options):
    if is_precaution:
        return f"precaution {step}"
    return f"last save {step}" if last else f"save {step}"


def agree_without_clock(self, step, maxima):
    """Save before all expected long work. Measured times and the writer's speed would decide otherwise."""
    next_work, *_ = maxima
    if next_work:
        self.due_step = step


if __name__ == "__main__":
    precautions.Precautions.agree = agree_without_clock
    observe(Saver, "before_update", "await copy".format)
    observe(Vote, "hold", lambda ballot, *_: f"vote {ballot.step}")
    observe(FunctionCall, "shield", "shield".format)
    register_optimizer_step_post_hook(lambda *_: record("update"))
    observe(LossWatch, "add", "compare {}".format)
    observe(Snapshots, "take", "snapshot".format)
    observe(BackupExchange, "send", "backup".format)
    observe(Transfer, "start", "backup".format)  # on a GPU, a thread sends it
    observe(FunctionCall, "unshield", "unshield".format)
    observe(Round, "ping", "ping {}".format)
    observe(Checkpointer, "check", "check state".format)
    observe(AgreedStop, "passes", "ask {}".format)
    observe(Saver, "save", describe_save)
    observe(NativeCheckpoints, "note_saved", "framework's save {}".format)
    observe(StandbyShards, "stage", "standby {0.save.step}".format)
    observe(AgreedStop, "is_confirmed", "stop {}".format)
    del sys.argv[0]
    sys.path.insert(0, str(Path(sys.argv[0]).parent))
    runpy.run_path(sys.argv[0], run_name="__main__")
