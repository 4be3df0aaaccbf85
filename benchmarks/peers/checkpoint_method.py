"""The interface between the benchmark worker and a checkpointing method.

The state is a flat dictionary of tensors. Each rank has its own part, with names that no other rank uses.
"""

import os
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import torch

State = dict[str, torch.Tensor]


class Place(NamedTuple):
    """A method's rank and directory. `group` is a gloo group separate from that of the training loop."""

    rank: int
    world_size: int
    folder: Path
    group: Any


class Method:
    """Base class. By default each checkpoint has its own directory and is complete when `save` returns."""

    def __init__(self, place: Place) -> None:
        self.place = place
        self.state: State = {}

    def directory_of(self, step: int) -> Path:
        return self.place.folder / f"iter_{step:07d}"

    def prepare(self, state: State) -> None:
        """Do one-time setup before the first checkpoint."""
        self.state = state

    def save(self, step: int) -> None:
        """Start a checkpoint. The training thread is blocked until this returns."""
        raise NotImplementedError

    def done(self, step: int) -> bool:
        """Whether the checkpoint is complete. Polled once per training step; raises if the checkpoint failed."""
        return True

    def load(self, step: int, into: State) -> None:
        """Load a checkpoint into existing tensors, as after a restart."""
        raise NotImplementedError

    def delete(self, step: int) -> None:
        """Delete a checkpoint. Called only on rank 0."""
        shutil.rmtree(self.directory_of(step), ignore_errors=True)

    def close(self) -> None:
        pass


def fsync_tree(folder: Path) -> None:
    """Fsync every file and directory under `folder`."""
    for parent, _, files in os.walk(folder):
        for name in [*files, "."]:
            try:
                descriptor = os.open(os.path.join(parent, name), os.O_RDONLY)
            except FileNotFoundError:
                continue  # the method has just deleted an old checkpoint in the background
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def copy_into(found: State, into: State) -> None:
    """Copy loaded tensors into the existing ones, for loaders that return new tensors."""
    for name, tensor in into.items():
        tensor.copy_(found[name])
