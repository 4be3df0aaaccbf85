"""A trainer that saves and restores checkpoints (`train_and_save`), and helpers for its tests."""

import fcntl
import os
import time
from pathlib import Path
from typing import Any

import torch
from trainer_kit import LIMIT_S, emit, has_flag, meet

import perdure

INTERVAL = 10
STEP_S = 0.01
PATIENCE_S = 2.0
TENSORS, ELEMENTS = map(int, os.environ.get("FAULTS_STATE", "6x20000").split("x"))


def state_at(step: int) -> dict[str, Any]:
    model = {f"w{n}": torch.full((ELEMENTS,), float(step * 10 + n)) for n in range(TENSORS)}
    return {"model": model, "step": step, "lr": 0.1 * step}


def differs(state: dict[str, Any], step: int) -> str:
    """Return the names in `state` that differ from the state of `step`, or "" if there are none."""
    wanted = state_at(step)
    wrong = [name for name, tensor in wanted["model"].items() if not torch.equal(tensor, state["model"][name])]
    wrong += [name for name in ("step", "lr") if state[name] != wanted[name]]
    return ", ".join(wrong)


def train_and_save(
    fault: Any = None,
    *,
    on_restored: Any = None,
    steps: int = 100_000,
    step_s: float = STEP_S,
    due: bool = False,
    patience_s: float = PATIENCE_S,
) -> None:
    """Train until the test sets the flag `release`.

    The state is a function of the step number, except for `made_in`, the round that saved it. `fault(round, step)` is
    called in every step and `on_restored(round, step)` after the restore. By default, save every INTERVAL steps after
    waiting for the previous commit. With `due`, follow the job's save intervals and do not wait.
    """

    @perdure.resilient
    def train(round: perdure.Round) -> None:
        emit("entered", round)
        state = {**state_at(0), "made_in": -1}
        start = round.checkpointer.restore(state) or 0
        local = round.resume is not None and round.resume.local
        emit("resumed", round, step=start, wrong=differs(state, start), local=local, made_in=state["made_in"])
        if on_restored is not None:
            on_restored(round, start)
        meet(round)
        for step in range(start + 1, steps + 1):
            for name, tensor in state_at(step)["model"].items():
                state["model"][name].copy_(tensor)
            state.update(step=step, lr=0.1 * step, made_in=round.index)
            round.ping(step)
            if fault is not None:
                fault(round, step)
            is_last = step == steps or (step % INTERVAL == 0 and _is_released_at(round, step))
            if round.checkpointer.due(step) if due else step % INTERVAL == 0:
                if not due:
                    await_committed(round, step - INTERVAL, patience_s)
                saving = round.checkpointer.save(step, state)
                if saving is not None:
                    emit("saved", round, step=step)
            if is_last:
                break
            time.sleep(step_s)
        emit("returned", round)

    train()


def _is_released_at(round: perdure.Round, step: int) -> bool:
    """Whether `release` is set and no rank has gone beyond `step`, so that all ranks end with the same checkpoint."""
    with open(Path(os.environ["FAULTS_FOLDER"], f"passed-{round.index}"), "ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if step <= os.fstat(file.fileno()).st_size:  # the file's size is the furthest step
            return False
        if has_flag("release"):
            return True
        file.truncate(step)
        return False


def stand(round: perdure.Round, step: int) -> bool:
    """Keep pinging `step` until the flag `go-<round>` (rank 0 only) or `release` is set. Return whether it was `go`."""
    end = time.monotonic() + LIMIT_S
    while not has_flag("release"):
        if round.rank == 0 and has_flag(f"go-{round.index}"):
            return True
        if time.monotonic() > end:
            raise TimeoutError(f"the test did not release step {step} within {LIMIT_S} s")
        round.ping(step)
        time.sleep(0.005)
    return False


def await_committed(round: perdure.Round, step: int, patience_s: float) -> None:
    """Wait until the checkpoint of `step` is committed, so that a fault in the next one loses at most one interval.

    Give up after `patience_s`, because a fault may have hit this checkpoint too.
    """
    folder = Path(str(round.checkpointer.settings.save))
    end = time.monotonic() + patience_s
    while step > 0 and not (folder / f"iter_{step:07d}").exists() and time.monotonic() < end:
        round.ping(step + INTERVAL)
        time.sleep(0.005)


def flip(path: Path, at: int) -> None:
    """Flip one bit of a file."""
    content = bytearray(path.read_bytes())
    content[at] ^= 4
    path.write_bytes(content)
