"""Meta's `torch_checkpointing` on a CPU: a copy into shared memory, and a process that writes."""

from concurrent.futures import Future
from typing import Any

from checkpoint_method import Method, State
from torch_checkpointing import CheckpointManager
from torch_checkpointing.storage.filesystem import LocalFileSystemStorageConfig


class TorchCheckpointing(Method):
    """The state is one item: it writes a file for each item and rank."""

    def prepare(self, state: State) -> None:
        super().prepare(state)
        # With O_DIRECT, its default, version 0.1.1 ends with EINVAL where a file system wants aligned writes.
        storage = LocalFileSystemStorageConfig(use_direct_io=False)
        self.manager = CheckpointManager.Config(storage_config=storage).build()
        self.manager.prewarm_staging({"model": state})
        self.written: Future[Any] | None = None

    def save(self, step: int) -> None:
        self.written = self.manager.save(str(self.folder_of(step)), {"model": self.state})
        # A thread copies, and whoever changes the state has to wait for it by this lock. The loop does so at once; a
        # trainer could run its next forward and backward pass before.
        with self.manager.lock():
            pass

    def done(self, step: int) -> bool:
        assert self.written is not None
        if not self.written.done():
            return False
        self.written.result()
        return True

    def load(self, step: int, into: State) -> None:
        self.manager.load(self.folder_of(step), into={"model": into})

    def close(self) -> None:
        self.manager.close()


METHODS: dict[str, type[Method]] = {"torch_checkpointing": TorchCheckpointing}
