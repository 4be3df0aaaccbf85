"""What this package needs to know about Megatron Bridge or Megatron-LM.

Both frameworks have the same training loop, checkpoint options and files. So one implementation chooses, loads, writes
and commits their checkpoints. `bridge/checkpointing.py` and `lm/checkpointing.py` describe the differences with this
interface, and route the framework's functions to that implementation.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, ClassVar

from ....protocol.patching.patches import Patches
from ....worker_runtime import Round
from ..protocols import Config, SaveQueue, TrainContext
from .origin import Origin, ResumeCandidate
from .perdure_writer.saved_state import MegatronState, WrittenState


class Framework(ABC):
    """One round of Bridge or Megatron-LM.

    A `context` is the framework's `CallbackContext` of `on_train_start`, with the model, optimizer and scheduler.

    Attributes:
        config: The configuration, with the blocks and field names of Bridge's `ConfigContainer`.
    """

    name: ClassVar[str]
    """The framework's name in messages."""
    full_load: ClassVar[Mapping[str, object]]
    """The checkpoint options with which the framework loads all of a checkpoint."""
    saves_after_training: ClassVar[bool]
    """Whether the last save follows the function `train`, whose end some versions then report to no callback."""
    loader_remedy: ClassVar[str]
    """How the user makes an external loader continue after a resume."""
    config: Config
    is_recipe = True
    """Whether the user sets options in the configuration, rather than by Megatron-LM's command-line arguments."""
    cache_option = "dataset.path_to_cache"
    """That option, as the user writes it."""
    unsaved_state: str | None = None
    """What only the framework's own save stores, if that turns out during the set-up."""
    scripts_most_recent_k: int | None = None
    scripts_retain_interval: int | None = None
    """These options as the script has set them, before the job's settings have replaced them."""

    @property
    def spares_plain_checkpoints(self) -> bool:
        """Whether retention follows perdure's settings, and so leaves what was written without perdure."""
        count = getattr(self.config.checkpoint, "most_recent_k", None) or 0
        if count > 0:
            return count != self.scripts_most_recent_k
        return self.scripts_retain_interval is None

    @property
    @abstractmethod
    def step(self) -> int:
        """The number of finished steps."""

    @property
    @abstractmethod
    def last_step(self) -> int | None:
        """The step after which the training ends; None until the framework has derived it from samples or epochs."""

    @property
    @abstractmethod
    def evaluates(self) -> bool:
        """Whether the training loop has validation data."""

    @property
    @abstractmethod
    def consumed_validation_samples(self) -> int:
        """The number of samples that all evaluations of the training have read, on all replicas together."""

    @property
    def restores_loader(self) -> bool:
        """Whether the framework saves and restores an external loader that has `save_state` and `restore_state`."""
        return False

    def option(self, name: str, value: object = None) -> str:
        """Return a checkpoint option as the user writes it, with its value unless that is None."""
        if value is None:
            return f"checkpoint.{name}"
        return f"checkpoint.{name}={value}"

    @abstractmethod
    def signal_exit(self, patches: Patches) -> None:
        """Make `checkpoint_and_decide_exit` ask its signal handler, which `LoopProgress` has replaced."""

    # ---- loading --------------------------------------------------------------------------------------------------

    @abstractmethod
    def origin(self, round: Round, *, repeat: int, call: int) -> Origin:
        """Return the origin of the round's checkpoints.

        repeat: the number of earlier calls of `pretrain()` in the script with this `save`.
        call: the number of all earlier calls.
        """

    @abstractmethod
    def checkpoints_at_urls(self, current: Origin) -> list[ResumeCandidate]:
        """Return the newest checkpoint in each object store that the framework saves to. All ranks call this."""

    @abstractmethod
    def written_state(self, round: Round, origin: Origin, model: list[Any]) -> WrittenState:
        """Return `round.resume`, which perdure's writer has saved, in the form of a local checkpoint."""

    # ---- saving ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def state(self, context: TrainContext, origin: Origin, rank: int) -> MegatronState:
        """Return the state that perdure's writer saves."""

    @property
    @abstractmethod
    def checkpointing(self) -> Any:
        """The framework's module with `save_checkpoint` and `generate_state_dict`."""

    @abstractmethod
    def save_silently(self, loop: Mapping[str, Any], patches: Patches) -> None:
        """Call the framework's own save of a local checkpoint, with `patches` against its lines and its hooks.

        loop: the arguments of `checkpoint_and_decide_exit`, by name.
        """

    @abstractmethod
    def leave_save(self) -> None:
        """Call the hook with which the framework ends a save, because a failure has cut its function short."""

    @property
    @abstractmethod
    def save_queue(self) -> SaveQueue | None:
        """The `AsyncCallsQueue` of the framework's own asynchronous saves, or None."""

    @abstractmethod
    def drop_save_queue(self) -> None:
        """Make `start_workers`, or the next save, begin with a new `save_queue`."""

    @abstractmethod
    def start_workers(self) -> None:
        """Start the processes of the framework's own asynchronous saves, if it uses any and they do not run yet."""

    @abstractmethod
    def notify_callbacks(self, context: TrainContext, step: int) -> None:
        """Run the script's callbacks for a checkpoint that perdure's writer has saved."""

    @abstractmethod
    def notify_loggers(self, round: Round, step: int) -> None:
        """Report a durable checkpoint of perdure's writer to the framework's loggers."""
