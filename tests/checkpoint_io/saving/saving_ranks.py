"""Ranks with a real saver and writer process."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed import TCPStore

from perdure.checkpoint_io.api.store_commit import Committer
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.sidecar import Manifest
from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import SaveId, SaveReport

DEADLINE_S = 120.0


class Rank:
    """One rank's saver and committer, with everything that they report and log."""

    def __init__(
        self, root: Path, rank: int = 0, world_size: int = 1, store: Callable[[], Any] | None = None, **knobs: Any
    ):
        self.root = root
        self.reports: list[SaveReport] = []
        self.notes: list[str] = []
        self.committer = Committer(rank, world_size, store, partial(commit, root, created=0.0), DEADLINE_S)
        settings = CheckpointSettings(**{"node": "n0", "save": str(root), **knobs})
        self.saver = Saver(settings, self._tell, lambda level, text: self.notes.append(f"{level}: {text}"))
        self.context = RoundContext(rank, world_size, 7, 0, store=store)
        self.saver.begin(self.context)

    def _tell(self, report: SaveReport) -> None:
        self.reports.append(report)
        self.committer.on_report(report)

    def publish(self, step: int, state: dict[str, Any]) -> Any:
        """Save, overwrite the state at once, and return what to wait for."""
        future = self.committer.expect(SaveId(step, self.context.attempt_id, self.context.round))
        assert self.saver.save(step, state) is not None, self.notes
        return future

    def saved(self, step: int, state: dict[str, Any]) -> Manifest | None:
        return self.publish(step, state).result(DEADLINE_S)

    def writer_pid(self) -> int:
        children = Path(f"/proc/{os.getpid()}/task").glob("*/children")
        pids = [int(pid) for each in children for pid in each.read_text().split()]
        return next(pid for pid in pids if b"checkpoint_io.writer" in Path(f"/proc/{pid}/cmdline").read_bytes())

    def close(self) -> None:
        self.saver.close()
        self.committer.close()


@pytest.fixture
def ranks() -> Iterator[Callable[..., Rank]]:
    made: list[Rank] = []

    def make(*args: Any, **knobs: Any) -> Rank:
        made.append(Rank(*args, **knobs))
        return made[-1]

    yield make
    for rank in made:
        rank.close()


LARGE = (64, 333)
"""Large enough to be shared between ranks."""


def state_of(value: float, tensors: int = 5) -> dict[str, Any]:
    model = {f"layer.{n}": torch.full(LARGE, value) for n in range(tensors)}
    return {"model": model, "optimizer": {"lr": value, "groups": [{"params": [0, 1]}]}, "step": int(value)}


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def two_ranks(ranks: Callable[..., Rank], root: Path) -> tuple[TCPStore, list[Rank]]:
    master = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def connect() -> TCPStore:
        return TCPStore("127.0.0.1", master.port, is_master=False)

    return master, [ranks(root, rank, 2, connect) for rank in range(2)]
