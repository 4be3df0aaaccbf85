"""perdure's checkpointing, in a job without a controller or agents.

`checkpoint_publisher.py` stands in for both. Like an agent, it does not import torch. It commits a checkpoint when
every rank has reported that its shard is durable, and only then does the checkpoint count as done.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from time import monotonic

import torch.distributed as dist
from checkpoint_method import Method, State

from perdure.checkpoint_io.format.names import local_name
from perdure.checkpoint_io.restore.restore import ShardLocations, restore
from perdure.checkpoint_io.saving.handle import Saving
from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import Resume, SaveEvent, SaveId, SaveReport

ATTEMPT_ID, ROUND = 1, 0
PREPARE_S = 60.0
STAGING_THREADS = ("perdure-layout", "perdure-staging")
"""The saver's threads that allocate staging buffers. The first starts the second."""


class Ours(Method):
    """Writes only to the durable tier, on the same disk as the peers."""

    SETTING = "save"
    """The field of `CheckpointSettings` and `ShardLocations` that receives the checkpoint directory."""

    def prepare(self, state: State) -> None:
        super().prepare(state)
        rank, world_size = self.place.rank, self.place.world_size
        self.published = self.place.folder.parent / "published"
        self.saving: Saving | None = None
        pipe = self.place.folder.parent / "reports"
        if rank == 0:
            self.place.folder.mkdir(parents=True, exist_ok=True)
            self.published.mkdir()
            os.mkfifo(pipe)
            folder = self.place.folder if self.SETTING == "save" else None
            self.publisher = start_publisher(pipe, folder, self.published, world_size)
        dist.barrier(group=self.place.group)
        self.pipe = os.open(pipe, os.O_RDWR)  # O_RDWR, so that opening does not block
        self.saver = Saver(
            CheckpointSettings(node="here", **{self.SETTING: str(self.place.folder)}), self.on_report, note
        )
        port = int(os.environ["MASTER_PORT"])
        store = partial(dist.TCPStore, "127.0.0.1", port, None, False)
        self.saver.begin(RoundContext(rank, world_size, ATTEMPT_ID, ROUND, store=store))
        self.saver.prepare(state)
        wait_ready()

    def on_report(self, report: SaveReport) -> None:
        """Notify the commit process when this rank's shard is durable. Called in a thread of the saver."""
        if report.event is SaveEvent.WRITTEN:
            line = json.dumps({"step": report.save.step, "rank": report.rank, "digest": report.digest.hex()})
            os.write(self.pipe, line.encode() + b"\n")

    def save(self, step: int) -> None:
        self.saving = self.saver.save(step, self.state)

    def done(self, step: int) -> bool:
        if self.saving is None:
            raise RuntimeError(f"step {step} was skipped")
        if self.saving.failures:
            raise RuntimeError(f"step {step} failed: {self.saving.failures}")
        return (self.published / str(step)).exists()

    def load(self, step: int, into: State) -> None:
        digest = bytes.fromhex((self.published / str(step)).read_text())
        save, folder = SaveId(step, ATTEMPT_ID, ROUND), self.place.folder
        durable = self.SETTING == "save"
        resume = Resume(save, self.place.world_size, digest, durable=durable, local=not durable)
        where = ShardLocations(rank=self.place.rank, world_size=self.place.world_size, **{self.SETTING: folder})
        restore(into, resume, where)

    def close(self) -> None:
        self.saver.close()
        if self.place.rank == 0:
            self.publisher.kill()
            self.publisher.wait()


class OursLocal(Ours):
    """Writes only to the node-local tier, which has no commit: a checkpoint is done when all shards are on disk."""

    SETTING = "local"

    def delete(self, step: int) -> None:
        shutil.rmtree(self.place.folder / local_name(SaveId(step, ATTEMPT_ID, ROUND)), ignore_errors=True)


def note(level: str, text: str) -> None:
    print(f"{level}: {text}", file=sys.stderr, flush=True)


def wait_ready() -> None:
    """Wait for the staging buffers. A real job trains long enough before its first checkpoint; this one does not."""
    deadline = monotonic() + PREPARE_S
    for name in STAGING_THREADS:
        for thread in [each for each in threading.enumerate() if each.name == name]:
            thread.join(deadline - monotonic())
            if thread.is_alive():
                raise RuntimeError(f"staging buffers not ready within {PREPARE_S:.0f} s: {name} is still running")


def start_publisher(pipe: Path, folder: Path | None, published: Path, world_size: int) -> subprocess.Popen[bytes]:
    """Start the commit process. With `folder` None, it only announces complete checkpoints."""
    program = Path(__file__).with_name("checkpoint_publisher.py")
    where = [f"--pipe={pipe}", f"--published={published}", f"--world-size={world_size}"]
    where += [f"--folder={folder}"] if folder is not None else []
    attempt_id = [f"--attempt-id={ATTEMPT_ID}", f"--round={ROUND}"]
    return subprocess.Popen([sys.executable, "-P", str(program), *where, *attempt_id])


METHODS: dict[str, type[Method]] = {"ours_durable": Ours, "ours_local": OursLocal}
