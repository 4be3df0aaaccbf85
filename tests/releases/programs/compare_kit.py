"""What the compared programs share: their options, the kill, a model with exact arithmetic, and their result.

The programs run under earlier releases too, so they use only perdure's public API.
"""

import hashlib
import json
import os
import shutil
import signal
import time
from pathlib import Path

import torch

import perdure

OPTIONS = json.loads(os.environ["PROGRAM_OPTIONS"])
KILL_STEP = OPTIONS.get("kill_step", 8)
WIDTH = 4
DEADLINE_S = 40.0

KILL_ORDER = Path("kill")
"""The test creates this file, and the rank that obeys it removes it."""


def rank():
    return int(os.environ["RANK"])


def print_on_rank_0():
    """With the option `reads_rank`, read RANK before the training, as the scripts of Megatron do."""
    if OPTIONS.get("reads_rank") and rank() == 0:
        print("the options are", OPTIONS)


def is_first(name):
    """Return whether no process has asked for this name before."""
    try:
        Path(name).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def wait_for(condition, deadline_s=DEADLINE_S):
    """Wait until `condition` holds, or the time is over. The outcome shows the latter, if it matters."""
    deadline = time.monotonic() + deadline_s
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.02)


def logged(event):
    """Return the number of lines with this event in the job's log."""
    return Path("run/perdure.jsonl").read_text().replace(" ", "").count(f'"event":"{event}"')


def die():
    KILL_ORDER.unlink()
    os.kill(os.getpid(), signal.SIGKILL)


def fill_save(room):
    """Fill the disk of `save` once, except for `room` times the size of its first checkpoint."""
    if rank() != 0 or not is_first("was-filled"):
        return
    wait_for(Path("save/latest_checkpointed_iteration.txt").exists)
    checkpoint_bytes = 512 * sum(path.stat().st_blocks for path in Path("save/iter_0000005").rglob("*"))
    Path("save/.ballast").write_bytes(bytes(shutil.disk_usage("save").free - int(room * checkpoint_bytes)))


def begin_step(step):
    """Kill the last rank in `KILL_STEP`, if the test has ordered that.

    The step of the resume must not depend on the speed of the machine. So the ranks wait for their pending
    checkpoints before the last standby checkpoint, and the kill waits until rank 0 has begun the same step.
    """
    if step == KILL_STEP - 1 and "room" in OPTIONS:
        fill_save(OPTIONS["room"])
    if not KILL_ORDER.exists():
        return
    if step == KILL_STEP - 2:
        perdure.current_round().checkpointer.finish()
    if step != KILL_STEP:
        return
    Path(f"arrived.{rank()}").touch()
    if rank() == int(os.environ["WORLD_SIZE"]) - 1:
        wait_for(Path("arrived.0").exists)
        die()


def exact_model():
    """Return a model that `exact_loss` trains without rounding, so that its bits are the same on all machines."""
    torch.manual_seed(rank())
    model = torch.nn.Linear(WIDTH, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    return model


def exact_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)


def exact_loss(model, batch=0):
    return model(batch + torch.randint(8, (2, WIDTH), dtype=torch.float64)).sum()


def report(result):
    """Write this rank's result: a text, or a hash of a module's parameters and of the random generator."""
    if isinstance(result, torch.nn.Module):
        values = [weight.tolist() for weight in result.parameters()]
        values.append(torch.randint(1 << 30, ()).item())
        result = hashlib.sha256(repr(values).encode()).hexdigest()[:8]
    Path(f"result.{rank()}").write_text(result)
