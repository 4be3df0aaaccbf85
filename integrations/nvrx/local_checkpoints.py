"""A replacement for nvidia-resiliency-ext's `LocalCheckpointManager` that uses perdure's checkpoints.

The interface is unchanged: it saves and returns a TensorAwareStateDict, and an asynchronous save returns an
AsyncRequest. Underneath, each save is an ordinary perdure checkpoint, so no method is collective.

A rank's state is opaque, and is stored under names of its own: `nvrx.<rank>.tensors.<number>`, and `nvrx.<rank>.hollow`
for the tensors' shapes and the object without its tensors. Only the same rank in a world of the same size can load it.
The object is pickled, so the trust rules of `restore` apply.
"""

import os
import pickle
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.distributed.tensor import DTensor

from ...checkpoint_io.restore.plan import StateMismatch
from ...worker_runtime import Round

try:
    # Imported by name because the package has no type annotations.
    _core: Any = import_module("nvidia_resiliency_ext.checkpointing.async_ckpt.core")
    _base: Any = import_module("nvidia_resiliency_ext.checkpointing.local.ckpt_managers.base_manager")
except ImportError as error:
    raise ImportError(
        f"perdure's LocalCheckpointManager needs nvidia-resiliency-ext ({error}). "
        "With Python 3.12 or 3.14: pip install nvidia-resiliency-ext"
    ) from error

__all__ = ["LocalCheckpointManager"]

CheckpointingException: Any = _base.CheckpointingException

WAIT_LIMIT_S = 86_400.0
"""Longer than any `save_timeout`, so the writer always gives up first."""


class LocalCheckpointManager:
    """Saves and loads TensorAwareStateDicts. Create a new manager in each round.

    `partial(LocalCheckpointManager, round)` accepts the arguments of nvidia-resiliency-ext's class.

    Create a persistent queue for asynchronous saves outside the resilient function, because dropping the queue waits
    for its process.

    Args:
        round: The current round.
        root_local_ckpt_dir: Not written to. Checkpoints go to the job's `non_persistent_local_ckpt_dir`.
        session_id: Only returned in the checkpoint id of `load`.
        repl_strategy: Must be None. Use the `replication` setting instead.

    Raises:
        ValueError: `repl_strategy` is not None.

    Example:
        manager = LocalCheckpointManager(round)
        if manager.find_latest() != -1:
            state, _ = manager.load()
        manager.save(state, iteration=100)
    """

    def __init__(
        self,
        round: Round,
        root_local_ckpt_dir: str | os.PathLike[str] | None = None,
        session_id: str = "",
        repl_strategy: object = None,
    ) -> None:
        if repl_strategy is not None:
            raise ValueError(
                f"repl_strategy={type(repl_strategy).__name__}: perdure replicates checkpoints itself; leave it out, "
                "and set replication in perdure.toml"
            )
        self._round = round
        self._root = root_local_ckpt_dir
        self._session_id = session_id
        self._labels: dict[str, Any] = {}
        """The top-level entries that are saved beside the TensorAwareStateDict."""

    @property
    def local_ckpt_dir(self) -> Path | None:
        """This node's checkpoint directory, or `root_local_ckpt_dir` if the job has no checkpoints."""
        settings = self._round.checkpointer.settings
        directory = settings.local if settings.keeps else self._root
        return None if directory is None else Path(directory)

    def find_latest(self) -> int:
        """Return the step that the controller chose for all ranks to resume from, or -1 if there is none.

        Checkpoints saved in this round are considered only from the next round on.
        """
        resume = self._round.resume
        return -1 if resume is None else resume.step

    def load(self) -> tuple[Any, tuple[int, int, str]]:
        """Load this rank's state from the checkpoint that `find_latest` names, onto its original devices.

        Returns:
            The TensorAwareStateDict, and the checkpoint id `(step, rank, session_id)`.

        Raises:
            CheckpointingException: There is no checkpoint that this rank can use.
            RestoreError: The checkpoint cannot be read. Do not catch this: the next round uses another checkpoint.
        """
        rank = self._round.rank
        step = self._refuse_foreign()
        checkpointer = self._round.checkpointer
        whole = _named(rank, [], None)  # an empty list is replaced by the saved tensors
        try:
            checkpointer.restore(whole)
        except StateMismatch as error:
            raise CheckpointingException(
                f"step {step} contains no state that a LocalCheckpointManager saved for rank {rank}; load it with "
                f"round.checkpointer.restore: {error}"
            ) from error
        part = whole["nvrx"][str(rank)]
        _, state = part["hollow"]
        state.insert_tensors(part["tensors"])
        state.restore_tensor_device(non_blocking=False)
        return state, (step, rank, self._session_id)

    def save(self, state_dict: Any, iteration: int, is_async: bool = False) -> Any:
        """Save this rank's state. The state may be changed as soon as the call returns.

        A disk error raises nothing; failed and skipped checkpoints are logged.

        Args:
            state_dict: A TensorAwareStateDict. No reference to it is kept.
            iteration: The step of the checkpoint.
            is_async: Return after staging, instead of waiting until this rank's shard is durable or has failed.

        Returns:
            With `is_async`, an AsyncRequest that has no work left, for code that adds finalize functions and schedules
                it. The checkpoint is written whether or not it is scheduled. Otherwise None.

        Raises:
            TypeError: The state contains a DTensor, or something that cannot be saved.
        """
        tensors: Sequence[Tensor] = list(state_dict.pop_tensors())
        try:
            _refuse_sharded(tensors)
            specs = tuple((tensor.shape, tensor.dtype) for tensor in tensors)
            named = _named(self._round.rank, tensors, (specs, _Pickled(state_dict, self._round.rank)))
            saving = self._round.checkpointer.save(iteration, named | self._labels)
        finally:
            state_dict.insert_tensors(tensors)
        if is_async:
            # Persistent queues hang if async_fn is None. All fields are named because defaults differ by version.
            return _core.AsyncRequest(async_fn=_nothing, async_fn_args=(), async_fn_kwargs={}, finalize_fns=[])
        if saving is not None:
            with self._round.section("checkpointing"):
                saving.wait(WAIT_LIMIT_S)
        return None

    def _refuse_foreign(self) -> int:
        """Return the step to load, or raise if this rank cannot use the checkpoint."""
        resume = self._round.resume
        now = self._round.world_size
        if resume is None:
            raise CheckpointingException("there is nothing to load: find_latest() is -1 in this round")
        if resume.world_size != now:
            raise CheckpointingException(
                f"step {resume.step} was saved by {resume.world_size} ranks and this round has {now}: a rank's state "
                "is opaque, so it cannot be resharded. Run with the same number of ranks, or save with "
                "round.checkpointer.save, which supports resharding"
            )
        return resume.step


class LabelledCheckpoints(LocalCheckpointManager):
    """A manager that saves the entries of `labels` beside each state, where they can be read without it."""

    def __init__(self, round: Round, labels: dict[str, Any]) -> None:
        super().__init__(round)
        self._labels = labels


class _Pickled:
    """Unpickles to `value`. The checkpointer refuses objects that hold tensors, because it cannot fill them in place.

    Here `load` returns a new object, and Megatron's keeps small tensors such as RNG states after `pop_tensors`.
    """

    def __init__(self, value: object, rank: int) -> None:
        try:
            self._data = pickle.dumps(value)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise TypeError(f"'nvrx.{rank}.hollow', the {type(value).__name__}, cannot be pickled: {error}") from error

    def __reduce__(self) -> tuple[object, tuple[bytes]]:
        return pickle.loads, (self._data,)


def _named(rank: int, tensors: Sequence[Tensor], hollow: object) -> dict[str, Any]:
    """Wrap a rank's tensors, and the TensorAwareStateDict that they were taken out of, in a state dict."""
    return {"nvrx": {str(rank): {"tensors": list(tensors), "hollow": hollow}}}


def _refuse_sharded(tensors: Sequence[Tensor]) -> None:
    """Refuse DTensors: their shards are matched by name, and here each rank uses different names."""
    for number, tensor in enumerate(tensors):
        if isinstance(tensor, DTensor):
            raise TypeError(
                f"tensor {number} of shape {tuple(tensor.shape)} is a DTensor: save it with round.checkpointer.save,"
                " which keeps it sharded, or put its to_local() in the state"
            )


def _nothing() -> None:
    """Do nothing. An AsyncRequest needs a function for nvidia-resiliency-ext's background process to run."""
