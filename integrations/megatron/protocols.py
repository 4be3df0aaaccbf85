"""The parts of Megatron's configuration and state that the adapter reads or writes, for the type checker.

The names are Bridge's, and `lm/options.py` gives Megatron-LM's options the same ones. A field that a supported version
lacks is read with `getattr`, or after a check. An object that the adapter only passes on is `Any`.
"""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

LoopArguments = Mapping[str, Any]
"""The arguments of Megatron's `checkpoint_and_decide_exit`, by name."""


class CheckpointOptions(Protocol):
    """The block `checkpoint`."""

    save: str | None
    load: str | None
    pretrained_checkpoint: str | None
    ckpt_step: int | None
    ckpt_format: str
    finetune: bool
    load_optim: bool
    load_rng: bool
    save_optim: bool
    save_rng: bool
    save_interval: int | None
    most_recent_k: int | None
    async_save: bool
    use_persistent_ckpt_worker: bool
    verify_integrity: bool
    save_tokenizer_assets: bool
    replication: bool
    replication_jump: int | None
    custom_manager_class: str | None
    dist_ckpt_optim_fully_reshardable: bool
    non_persistent_ckpt_type: str | None
    non_persistent_save_interval: int | None
    non_persistent_global_ckpt_dir: str | None
    non_persistent_local_ckpt_dir: str | None


class TrainOptions(Protocol):
    """The block `train`."""

    train_iters: int | None
    """None until Megatron has derived it from samples or epochs, and in some versions for good. See `last_step`."""
    train_samples: int | None
    global_batch_size: int
    iterations_to_skip: list[int]
    exit_signal_handler: bool
    exit_duration_in_mins: int | None


class Config(Protocol):
    """Bridge's `ConfigContainer`. The fields of the untyped blocks differ with the model and the version."""

    checkpoint: CheckpointOptions
    train: TrainOptions
    model: Any
    dataset: Any
    optimizer: Any
    ddp: Any
    dist: Any
    rng: Any
    ft: Any
    validation: Any
    logger: Any
    rerun_state_machine: Any
    peft: object


class Counters(Protocol):
    """Bridge's `TrainState`."""

    step: int
    do_valid: bool


class SaveQueue(Protocol):
    """Megatron's `AsyncCallsQueue`. It finalizes its requests in their order."""

    async_calls: list[object]
    call_idx: int
    maybe_finalize_async_calls: Callable[..., list[int]]
    close: Callable[..., None]


class BridgeGlobals(Protocol):
    """Bridge's `GlobalState`."""

    cfg: Config
    train_state: Counters
    async_calls_queue: SaveQueue | None
    initialize_async_checkpoint_worker: Callable[[], None]
    wandb_logger: object
    mlflow_logger: object
    comet_logger: object


class TrainContext(Protocol):
    """The `CallbackContext` of `on_train_start`."""

    model: list[Any]
    optimizer: Any
    scheduler: Any
