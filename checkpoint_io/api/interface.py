"""The public interface of `round.checkpointer`. `checkpointer.py` implements it, and adds the runtime's methods."""

from collections.abc import Mapping, MutableMapping
from typing import Any, Protocol, SupportsIndex, runtime_checkable

from ..saving.handle import Saving
from ..settings import CheckpointSettings


@runtime_checkable
class Checkpointer(Protocol):
    """Saves and restores checkpoints in all rounds of one process. Does nothing if no checkpoint directory is set.

    Example:
        checkpointer = round.checkpointer
        state = {"model": model, "optimizer": optimizer}
        done = checkpointer.restore(state) or 0
        for step in range(done + 1, steps + 1):
            train_step()
            if checkpointer.due(step):
                checkpointer.save(step, state)
    """

    def restore(self, state: MutableMapping[str, Any], *, trust: bool = False) -> int | None:
        """Fill `state` in place from the checkpoint that `round.resume` names.

        Every rank gets exactly what it passed to `save`. Tensors keep their memory and device, and DTensors are
        resharded as needed. Containers, arrays, generators and plain objects are updated in place, and other values
        are replaced. An object with `load_state_dict` receives the state dict that it saved, even if its fresh one
        looks different, and must then report the saved tensors. Top-level entries that `state` lacks are not restored.

        The tensors of Megatron's `sharded_state_dict()` are filled in place too, in any parallel layout. Each sharded
        entry of `state` is then replaced by its data, ready for Megatron's `load_state_dict`.

        Args:
            state: A dict like the one that was saved, freshly built.
            trust: Unpickle objects of the program's own classes even if this user did not save them. That runs code
                chosen by the checkpoint's writer.

        Returns:
            The step of the checkpoint, or None if there is nothing to resume from.

        Raises:
            RestoreError: The checkpoint cannot be read. Do not catch this: the next round uses another checkpoint.
            StateMismatch: `state` does not fit the checkpoint. The job ends with code 97.
            Untrusted: Reading the checkpoint would run another user's code, and `trust` is False.
            UnsavableState: `state` contains something that cannot be saved. The job ends with code 97.

        Example:
            done = round.checkpointer.restore({"model": model, "optimizer": optimizer}) or 0
        """
        ...

    def due(self, step: SupportsIndex) -> bool:
        """Return whether to save a checkpoint after `step`. Call this after every step, on all ranks.

        A step is due by `save_interval`, by `non_persistent_save_interval`, or because the job stops after it.

        Args:
            step: The step that has just finished.

        Returns:
            Whether the step is due. The answer is the same on all ranks.

        Raises:
            TypeError: `step` is not an integer.
            UnsavableState: The first steps have added something to the state of `restore` that cannot be saved.
            RuntimeError: An interval is auto or continuous, and rank 0 has not called `due` in time.

        Example:
            if round.checkpointer.due(step):
                round.checkpointer.save(step, state)
        """
        ...

    def postpone(self, step: SupportsIndex) -> None:
        """Move a checkpoint that is due after `step` to the next step. Call this instead of `due`, on all ranks.

        Args:
            step: A step that cannot be saved, for example because it has only accumulated gradients.

        Example:
            if step % accumulation:
                round.checkpointer.postpone(step)
        """
        ...

    def save(self, step: SupportsIndex, state: Mapping[str, Any], *, last: bool = False) -> Saving | None:
        """Copy `state` to a staging buffer, and write it in the background. Call this on all ranks.

        The state may be changed as soon as the call returns. A disk error raises nothing: it is logged, and training
        continues. Every checkpoint goes to the local tier, if there is one, and then to the durable tier. Exception: a
        step due only by `non_persistent_save_interval` stays local, unless it is `last` or precedes a stop.

        With `Round.update`, the copy for a local or automatic interval may continue until the next update. That applies
        only to tensors that did not change in that time before. If one does now, the checkpoint is skipped.

        Each rank gets its own data back from `restore`. A large tensor that several ranks hold is written once if its
        DTensor placement or a checksum of all its bytes proves that the copies are equal.

        Args:
            step: The step that has just finished.
            state: Tensors and DTensors on CPU or CUDA, Python values, and objects with `state_dict` and
                `load_state_dict`, nested in dicts and lists. Names are flattened as in `torch.distributed.checkpoint`.
                The dicts may also be, or contain, a `sharded_state_dict()` of Megatron.
            last: The training ends with this step. The checkpoint then waits, while writes advance, for a staging
                buffer, and goes to the durable tier. If the step was saved before, the call waits for that attempt,
                and writes the step again unless it is durable.

        Returns:
            A `Saving` that tracks this rank's shard. None if the job has no checkpoint directory, or if the checkpoint
                was skipped, in which case the log gives the reason.

        Raises:
            TypeError, ValueError: `step` is invalid, or `state` cannot be saved.
            StateMismatch: `restore` was not called, and `step` is lower than that of an earlier job's checkpoint.

        Example:
            round.checkpointer.save(step, {"model": model, "optimizer": optimizer})
        """
        ...

    def prepare(self, state: Mapping[str, Any]) -> None:
        """Allocate staging buffers in the background, so that the first `save` is as fast as later ones.

        `restore` does this too. Call `prepare` if you do not call `restore`, or if the state has grown since.

        Args:
            state: A state with the same structure, shapes and dtypes as those that will be saved.

        Raises:
            TypeError, ValueError: `state` cannot be saved.

        Example:
            round.checkpointer.prepare({"model": model, "optimizer": optimizer})
        """
        ...

    def check(self, state: Mapping[str, Any]) -> None:
        """Raise the error that `save` would raise for `state`, and otherwise `prepare` it. Call this on all ranks.

        `due` does this for the state that was passed to `restore`. For another state, call it after the first step.

        Args:
            state: The state that will be saved.

        Raises:
            UnsavableState: `state` has an entry that no checkpoint can hold.

        Example:
            round.checkpointer.check({"model": model, "optimizer": optimizer})
        """
        ...

    def finish(self, timeout_s: float | None = None) -> list[str]:
        """Wait until this round's checkpoints are durable. perdure does this when the training function returns.

        Args:
            timeout_s: The longest wait. None waits until nothing has been written for `save_timeout`.

        Returns:
            One message for each checkpoint that is not durable.
        """
        ...

    @property
    def settings(self) -> CheckpointSettings:
        """The job's checkpoint settings."""
        ...
