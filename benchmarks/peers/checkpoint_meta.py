"""Meta's `torch_checkpointing` on a CPU: it copies the state to shared memory, and another process writes it."""

from concurrent.futures import Future
from typing import Any

from checkpoint_method import Method, State
from torch_checkpointing import CheckpointManager
from torch_checkpointing.storage.filesystem import LocalFileSystemStorageConfig


class TorchCheckpointing(Method):
    """Saves the state as a single item, because the library writes one file per item and rank."""

    def prepare(self, state: State) -> None:
        super().prepare(state)
        # With its default of O_DIRECT, version 0.1.1 fails with EINVAL on file systems that require aligned writes.
        storage = LocalFileSystemStorageConfig(use_direct_io=False)
        self.manager = CheckpointManager.Config(storage_config=storage).build()
        self.manager.prewarm_staging({"model": state})
        self.written: Future[Any] | None = None

    def save(self, step: int) -> None:
        self.written = self.manager.save(str(self.directory_of(step)), {"model": self.state})
        # A thread copies the state under this lock, which must be taken before modifying the state. This loop waits
        # immediately; a real trainer could first run its next forward and backward pass.
        with self.manager.lock():
            pass

    def done(self, step: int) -> bool:
        assert self.written is not None
        if not self.written.done():
            return False
        self.written.result()
        return True

    def load(self, step: int, into: State) -> None:
        self.manager.load(self.directory_of(step), into={"model": into})

    def close(self) -> None:
        self.manager.close()


METHODS: dict[str, type[Method]] = {"torch_checkpointing": TorchCheckpointing}
