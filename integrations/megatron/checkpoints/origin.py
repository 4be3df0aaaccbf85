"""The *origin* of a checkpoint of Megatron: the options, the recipe and the job with which it was saved.

Each checkpoint stores its `Origin`, and `resume/load_decision.py` compares that with the origin of the current round.
"""

import hashlib
import os
import time
from math import prod
from pathlib import Path, PurePath
from typing import Any

import msgspec
from msgspec.structs import replace

from ....checkpoint_io.format.names import ORIGIN_FILE as ORIGIN_FILE
from ....checkpoint_io.format.names import committed_name
from ....checkpoint_io.format.torch_records import MetadataDigest
from ....checkpoint_io.random_state import launched_world_size
from ....protocol.host.paths import absolute_path, is_same_directory
from ....worker_runtime import Round
from ....worker_runtime.training.boundary.files import is_url
from ....worker_runtime.training.checkpointer import checkpointer_of
from ..protocols import CheckpointOptions, Config
from .data_options import data_options
from .sample_order import SampleOrder

ORIGIN = "perdure_origin"
"""The entry of perdure's checkpoints that holds the `Origin` as JSON. Only rank 0 is sure to have saved it."""
PACKED = "packed-"
"""The beginning of `Origin.layout` for a state from `standbys/packing.py`."""
FULL_LOAD = {"finetune": False, "load_optim": True, "load_rng": True, "ckpt_step": None}
"""The values with which Bridge loads all of its newest checkpoint."""
NESTED_MODEL = (
    *("num_layers", "hidden_size", "ffn_hidden_size", "num_attention_heads", "num_query_groups", "kv_channels"),
    *("hidden_dropout", "attention_dropout", "normalization", "gated_linear_unit", "qk_layernorm", "add_bias_linear"),
    *("init_method_std", "num_moe_experts", "moe_ffn_hidden_size", "moe_router_topk", "moe_aux_loss_coeff"),
)
"""The fields of `model.transformer` that distinguish experiments. Parallel sizes and options for speed do not."""


class BatchSplit(msgspec.Struct, frozen=True):
    """How a world divides its global batches: among data-parallel replicas, and into microbatches."""

    world_size: int
    replicas: int
    micro_batch_size: int


class FirstBatches(msgspec.Struct, frozen=True):
    """How an external loader has begun, after `step`.

    hashes: those of the first batches that rank 0 has taken.
    samples: the count of consumed samples at that step. None before release 0.11.
    others: the hashes of some other ranks' first batches. Empty before release 0.11.
    """

    step: int
    hashes: tuple[int, ...]
    samples: int | None = None
    others: tuple[int, ...] = ()


class FirstEvaluation(msgspec.Struct, frozen=True):
    """How an external validation loader has begun. The beginning's count is that of validation samples.

    batches, samples: how many batches rank 0 has taken in that evaluation, and how many samples Megatron has counted.
    is_reset: whether two evaluations in a row have begun with the same batch. None if no round has had two.
    """

    beginning: FirstBatches
    batches: int
    samples: int
    is_reset: bool | None = None

    @property
    def samples_before(self) -> int:
        return self.beginning.samples or 0


class Origin(msgspec.Struct):
    """How a checkpoint came about. A round's load and saves share one `Origin`.

    options: the result of `first_load_options`.
    created: the Unix time of the save, or 0 if it is unknown.
    lacks: `optim` and `rng`, if `save_optim` or `save_rng` left that state out.
    layout: the model-parallel layout if perdure saved the sharded state dict or a packed one, and otherwise empty.
    checkpoint_version: Megatron's version of that state dict.
    attempt: the job's `attempt_id` in hexadecimal and, after a slash, the number of the call of `pretrain()`.
    recipe: the result of `recipe_digest`.
    last_step: `train_iters`. The round's load sets it again, because Megatron may derive it from samples or epochs.
    split: None if an earlier release of perdure has saved the checkpoint.
    element: the Slurm array's ID, the element's index and the job's name; empty outside of a job array.
    tracker: the digest of the tracker files in `save` after the load or Megatron's last commit. Only rank 0 knows it.
    uncommitted: the steps of Megatron's asynchronous saves that those files do not name yet.
    missing_since: the step of the first save that has failed or was interrupted since Megatron's last commit, if any.
    nested_model: the result of `nested_model_digest`. Empty before release 0.9.
    data: the result of `data_options`. Empty before release 0.9.
    first_step: the step of the training's first load, such as one from another directory. 0 before release 0.10.
    first_batches: None without an external loader, and before release 0.10. Only rank 0 knows them.
    resumed_batches: the same for the latest resume at which the loader has begun with other batches, if any.
    has_router_buffers: adapters were saved with all of the routers' buffers. False before release 0.11.
    has_fp8_scales: the same for the state of FP8's delayed scaling.
    first_evaluation: None without an external validation loader, and before release 0.11. Only rank 0 knows it.
    metadata: that of a checkpoint of Megatron's writer, as of its commit. None before release 0.11.
    order: None for other datasets than `GPTDataset`, and before release 0.12. Only rank 0 knows it.
    """

    options: dict[str, Any] = {}
    created: float = 0.0
    lacks: tuple[str, ...] = ()
    layout: str = ""
    checkpoint_version: float = 0.0
    attempt: str = ""
    recipe: str = ""
    last_step: int | None = None
    element: tuple[str, ...] = ()
    split: BatchSplit | None = None
    tracker: str = ""
    uncommitted: tuple[int, ...] = ()
    format: int = 1
    missing_since: int | None = None
    nested_model: str = ""
    data: dict[str, str] = {}
    first_step: int = 0
    first_batches: FirstBatches | None = None
    resumed_batches: FirstBatches | None = None
    has_router_buffers: bool = False
    has_fp8_scales: bool = False
    first_evaluation: FirstEvaluation | None = None
    metadata: MetadataDigest | None = None
    order: SampleOrder | None = None

    @property
    def is_packed(self) -> bool:
        return self.layout.startswith(PACKED)

    @property
    def call(self) -> int | None:
        """The number of the call of `pretrain()`, or None if an early release has saved the checkpoint."""
        _, _, number = self.attempt.partition("/")
        return int(number) if number else None

    def saved_now(self, **fields: Any) -> "Origin":
        """Return the origin of a checkpoint that is saved now, with other values for `fields`."""
        return replace(self, created=time.time(), **fields)

    def to_json(self) -> str:
        return msgspec.json.encode(self).decode()

    def stamped(self, **fields: Any) -> str:
        """Return the JSON for a checkpoint that is saved now."""
        return self.saved_now(**fields).to_json()


class ResumeCandidate(msgspec.Struct, frozen=True):
    """A checkpoint that a round could resume from.

    origin: None if Bridge alone or an earlier release of perdure wrote it.
    root: the directory from which Bridge reads it. Empty if perdure restores it, as `round.resume`.
    """

    step: int
    origin: Origin | None
    root: str = ""

    @property
    def path(self) -> Path:
        """The checkpoint's own directory, if `root` is a directory."""
        return Path(self.root, committed_name(self.step))

    def with_origin(self, origin: Origin | None) -> "ResumeCandidate":
        return ResumeCandidate(self.step, origin, self.root)


def decode_origin(text: str | bytes) -> Origin:
    """Raises ValueError if `text` is damaged."""
    try:
        return msgspec.json.decode(text, type=Origin)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error


def read_resumed_origin(round: Round) -> Origin | None:
    """On rank 0, return the origin of `round.resume`, the controller's choice, if it has one."""
    entries = {ORIGIN: ""}
    checkpointer_of(round).restorer.read(entries, partial=True)
    if not entries[ORIGIN]:
        return None
    return decode_origin(entries[ORIGIN])


def omitted_state(checkpoint: CheckpointOptions) -> tuple[str, ...]:
    """Return `Origin.lacks` for the durable checkpoints of this `CheckpointConfig`."""
    return tuple(part for part in ("optim", "rng") if not getattr(checkpoint, f"save_{part}"))


def absolute_location(location: object) -> str:
    """Return one of Megatron's paths or URLs in a form that does not depend on the working directory."""
    if is_url(location):
        return str(location)
    return absolute_path(location)


def first_load_options(checkpoint: CheckpointOptions, repeat: int, rollback_id: object = None) -> dict[str, Any]:
    """Return the options that keep Bridge from resuming in full from `save`. Empty if there are none.

    repeat: the number of earlier calls of `pretrain()` in the script with this `save`.
    """
    options = {name: getattr(checkpoint, name) for name, full in FULL_LOAD.items() if getattr(checkpoint, name) != full}
    if not is_same_directory(checkpoint.load, checkpoint.save):
        options |= {name: _path_text(getattr(checkpoint, name)) for name in ("load", "pretrained_checkpoint")}
    if options and rollback_id:
        options["rollback_id"] = rollback_id
    if options and repeat:
        options["stage"] = repeat
    return options


def _path_text(path: object) -> str | None:
    """Relative paths stay relative, so that a training can move together with its working directory."""
    if not path:
        return None
    if is_url(path):
        return str(path)
    return os.path.normpath(str(path))


def origin_of(config: Config, repeat: int, attempt: str, rollback_id: object) -> Origin:
    """Return the origin of a round's checkpoints, given Bridge's configuration before it is finalized."""
    options = first_load_options(config.checkpoint, repeat, rollback_id)
    model = config.model
    if "load_optim" in options and "load" not in options:  # each change of the layout needs that option again
        options["layout"] = f"TP {model.tensor_model_parallel_size}, PP {model.pipeline_model_parallel_size}"
    return Origin(
        options,
        attempt=attempt,
        recipe=recipe_digest(config),
        last_step=config.train.train_iters,
        element=current_element(),
        split=current_split(model, config.train),
        nested_model=nested_model_digest(model),
        data=data_options(config),
    )


def current_split(model: object, train: object) -> BatchSplit:
    return split_of(model, train, launched_world_size())


def split_of(model: object, train: object, world_size: int) -> BatchSplit:
    """Return the split of a world. model, train: objects with the fields of Bridge's blocks of these names"""
    sizes = (getattr(model, f"{kind}_parallel_size", None) for kind in ("tensor_model", "pipeline_model", "context"))
    replicas = max(world_size // prod(size or 1 for size in sizes), 1)
    return BatchSplit(world_size, replicas, getattr(train, "micro_batch_size", None) or 1)


def current_element() -> tuple[str, ...]:
    """Return `Origin.element` for this process."""
    element = tuple(os.environ.get(name, "") for name in ("SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID", "PERDURE_JOB"))
    return element if all(element) else ()


def recipe_digest(config: Config) -> str:
    """Hash the numbers, strings and paths that define an experiment: the model, the optimizer, the data and so on."""
    fields: list[object] = []
    for name in ("model", "optimizer", "scheduler", "dataset", "rng", "peft"):
        block = getattr(config, name, None)
        fields.append(_stable_text(sorted(getattr(block, "__dict__", {}).items())))
    return hashlib.sha256(repr([fields, config.train.global_batch_size]).encode()).hexdigest()[:16]


def nested_model_digest(model: Any) -> str:
    """Hash `model.transformer`, where most of Bridge's recipes keep the layers' numbers. Empty if there is none.

    This cannot be a part of `recipe_digest`, or the checkpoints of earlier releases would seem to have another recipe.
    """
    transformer = getattr(model, "transformer", None)
    if transformer is None:
        return ""
    fields = [(name, _stable_text(getattr(transformer, name, None))) for name in NESTED_MODEL]
    return hashlib.sha256(repr(fields).encode()).hexdigest()[:16]


def _stable_text(value: Any) -> object:
    """Return a value as nested lists of strings, with None for the objects whose text may differ between processes."""
    if type(value) in (list, tuple):
        return [_stable_text(item) for item in value]
    if isinstance(value, int | float | str | PurePath):
        return str(value)
    return None


def is_evaluation(config: Config) -> bool:
    return any(getattr(getattr(config, name, None), "skip_train", False) for name in ("train", "validation"))
