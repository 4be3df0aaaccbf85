"""A second job on the same checkpoint directory restores each rank's state, or ends with an explanation."""

from collections.abc import Callable
from pathlib import Path

import pytest

from ...suites import in_release
from ..harness import Job

LONG_S = 180.0
TRAINER = """
import argparse, enum, json, pathlib
import numpy as np, torch

class Mode(enum.Enum):
    FAST = "fast"

class Meter:
    '''A class of the trainer's own.'''
    def __init__(self, best):
        self.best = best

class Cursor:
    '''An object that makes a state dict, and is given it back.'''
    def __init__(self):
        self.at = torch.zeros(2)
        self.given = 0
    def state_dict(self):
        return {"at": self.at, "name": "cursor"}
    def load_state_dict(self, state):
        assert state["name"] == "cursor"
        self.given = float(state["at"][1])

WIDTH = int(os.environ.get("WIDTH", "4"))

@perdure.resilient
def train(round):
    emit("entered", round)
    rank = round.rank
    state = {
        "w": torch.zeros(WIDTH),
        "rng": torch.zeros(8, dtype=torch.uint8),
        "numpy": None,
        "loader": {"offset": 0},
        "meter": None,
        "args": None,
        "mode": None,
        "big": torch.zeros(50_000),
        "parts": [{"cursor": Cursor()}],
    }
    cursor = state["parts"][0]["cursor"]
    start = round.checkpointer.restore(state) or 0
    if start:
        emit("resumed", round, step=start, offset=state["loader"]["offset"], rng=int(state["rng"][0]),
             numpy=int(state["numpy"][1][0]), best=state["meter"].best, lr=state["args"].lr,
             mode=state["mode"] is Mode.FAST, given=cursor.given, big=float(state["big"][-1]))
    state["numpy"] = np.random.RandomState(100 + rank).get_state()
    state["args"] = argparse.Namespace(lr=0.5, out=pathlib.Path("a"))
    state["mode"], state["meter"] = Mode.FAST, Meter(np.float64(7.0))
    state["rng"].fill_(rank)
    folder = pathlib.Path(os.environ["SAVES"])
    for step in range(start + 1, start + 5):
        round.ping(step)
        cursor.at.fill_(10 * step)
        state["loader"]["offset"] = 1000 * rank + step if step > 1 else 0
        state["big"].fill_(step if step < 2 else step + 100 * rank)
        round.checkpointer.save(step, state)
        end = time.monotonic() + 60
        while not (folder / f"iter_{step:07d}").exists() and time.monotonic() < end:
            time.sleep(0.01)
    heavy = {"torch.distributed.tensor", "torch.distributed.checkpoint"}
    emit("done", round, loaded=sorted(heavy.intersection(sys.modules)))

train()
"""


def train(launch: Callable[..., Job], folder: Path, *, cold: bool = False, **env: str) -> Job:
    return launch(TRAINER, nproc=2, respawn=False, cold=cold, save=str(folder), env={**env, "SAVES": str(folder)})


@pytest.mark.parametrize("cold", [False, in_release(True)], ids=["warm", "cold"])
def test_the_next_job_restores_what_each_rank_saved(launch: Callable[..., Job], tmp_path: Path, cold: bool) -> None:
    folder = tmp_path / "saves"
    first = train(launch, folder)
    assert first.wait_end(LONG_S) == 0
    log = [f"{line['level']}: {line['text']}" for line in first.log()]
    assert any("loader.offset" in text and "saved separately for each rank" in text for text in log), log
    [separate] = [text for text in log if "saved separately" in text and '"big"' in text]
    assert '"loader.offset"' in separate, "it is equal on all ranks in the first checkpoint, but differs in the second"
    [reported] = [text for text in log if "runs code" in text]
    assert "meter" in reported
    assert "__main__.Meter" in reported
    assert "trust=True" in reported

    second = train(launch, folder, cold=cold)
    assert second.wait_end(LONG_S) == 0
    back = {event.rank: event.more for event in second.events("resumed")}
    for rank in range(2):
        expected = {
            "step": 4, "offset": 1000 * rank + 4, "rng": rank, "best": 7.0, "lr": 0.5, "mode": True,
            "numpy": 100 + rank, "big": 4.0 + 100 * rank, "given": 40.0,
        }  # fmt: skip
        assert back[rank] == expected
    assert second.log("bad_save") == []
    if cold:  # a warm process has these modules from the start
        loaded = [event.more["loaded"] for event in second.events("done")]
        assert loaded == [[], []], "unneeded imports would add a second to every restart"

    # A mismatching state ends the job with its own exit code and message, and quarantines no checkpoint.
    third = train(launch, folder, WIDTH="5")
    assert third.wait_end(LONG_S) == 97
    reason = third.reason()
    assert "StateMismatch" in reason
    assert "'w' has shape [5] in the state, and [4] in the checkpoint" in reason
    assert len(third.rounds()) == 1
    assert third.log("struck") == []

    # Without the key, the checkpoint looks like another user's. It is not quarantined, and the error names `trust`.
    [key] = folder.glob(".perdure-key-*")
    key.unlink()
    fourth = train(launch, folder)
    assert fourth.wait_end(LONG_S) == 97
    assert "'meter'" in fourth.reason()
    assert "you trust its writer, pass trust=True" in fourth.reason()
    assert "perdure checkpoints copy" in fourth.reason()
    assert fourth.log("struck") == []


COUNTING = """
import torch

@perdure.resilient
def train(round):
    state = {"w": torch.ones(2)}
    if "RESTORES" in os.environ:
        round.checkpointer.restore(state)
    if "STARTS" in os.environ:
        round.resumed_after(int(os.environ["STARTS"]))
    assert not round.checkpointer.due(1)
    round.checkpointer.save(int(os.environ["STEP"]), state)

train()
"""


def test_a_trainer_that_forgets_to_restore_displaces_no_checkpoint(launch: Callable[..., Job], tmp_path: Path) -> None:
    def ended(**env: str) -> tuple[int, list[str], str]:
        job = launch(COUNTING, nproc=1, respawn=False, save=tmp_path / "saves", most_recent_k=1, env=env)
        code = job.wait_end()
        warned = " ".join(line["text"] for line in job.log() if line["level"] == "warning")
        return code, [path.name for path in (tmp_path / "saves").glob("iter_*")], warned + job.reason()

    assert "set save_interval" in ended(STEP="100")[2]
    code, there, said = ended(STEP="10")
    assert (code, there) == (97, ["iter_0000100"])
    assert "has not called restore, and its step 10 would displace" in said
    code, there, said = ended(STEP="10", RESTORES="1")
    assert (code, there) == (97, ["iter_0000100"])
    assert "has restored step 100, and now saves the lower step 10" in said
    assert ended(STEP="10", RESTORES="1", STARTS="0")[:2] == (0, ["iter_0000010"]), "as in Megatron's first load"
