"""Decides which jobs with Megatron's writer keep standby checkpoints, and whether a round may resume from one.

Only a known obstacle rules them out. A list of tested options would protect no job: each round tries the save before it
relies on it (`saving.py`), and a load that fails falls back to Megatron's checkpoint.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

from .....checkpoint_io.format.names import TRACKER, committed_name
from .....protocol.host.paths import is_same_directory
from .....worker_runtime.training.boundary.files import is_url
from ...protocols import CheckpointOptions, Config
from ..directory import read_origin, tracked_step, tracker_digest
from ..origin import PACKED, Origin, is_evaluation
from ..state_layout import layout_of
from ..writer_choice import REQUIRED, has_foreign_manager, other_value

PACKED_FORMAT = 1
PACKED_FORMAT_WITH_LOADER = 2
"""Adds the state of each rank's external loader, which earlier releases would ignore."""
STREAMING_CORE = (0, 20)
"""The first megatron-core whose synchronous save copies only a few tensors to host memory at a time."""
NEEDED = {
    name: REQUIRED[name]
    for name in (
        *("ddp.use_megatron_fsdp", "dist.use_torch_fsdp2", "ddp.reshard_after_forward"),
        *("checkpoint.ckpt_format", "train.freeze_all_layers"),
    )
}
"""With other values, Megatron's local save or its load lacks a part of the state."""
STATELESS_LOADER = {"dataset.dataloader_save": REQUIRED["dataset.dataloader_save"]}
"""With other values, Megatron's durable save also writes the state of the data loader."""


@dataclass(frozen=True)
class StandbySupport:
    """Whether a job can keep standby checkpoints beside those of Megatron's writer.

    obstacle: why it cannot.
    needs_request: the script has turned its saves off, so it keeps them only if the user asks for them.
    """

    obstacle: str | None = None
    needs_request: bool = False


def standby_support(config: Config, *, callback: str | None = None, restores_loader: bool = False) -> StandbySupport:
    """Judge a configuration.

    callback: the name of the script's own code for saves, if it has any.
    restores_loader: see `Framework.restores_loader`.
    """
    checkpoint = config.checkpoint
    if has_foreign_manager(checkpoint):
        return StandbySupport(f"they would lack what {checkpoint.custom_manager_class} saves")
    if callback:
        return StandbySupport(f"they would lack what the script's {callback} saves")
    if field := other_value(config, NEEDED):
        return StandbySupport(f"they do not support {field}")
    if not restores_loader and (field := other_value(config, STATELESS_LOADER)):
        return StandbySupport(f"they do not support {field}")
    if is_url(checkpoint.save):
        return StandbySupport(f"they need a directory instead of {checkpoint.save}")
    if is_evaluation(config):
        return StandbySupport("the job does not train")
    return StandbySupport(needs_request=checkpoint.save_interval == 0)


def has_external_loader(config: Config) -> bool:
    return getattr(getattr(config, "dataset", None), "dataloader_type", None) == "external"


def starts_elsewhere(checkpoint: CheckpointOptions) -> bool:
    """Whether the job loads its weights only from another directory than `save`.

    A batch script may choose that by whether `save` exists, so only a checkpoint may create it (`lazy_save`).
    """
    has_source = checkpoint.load or checkpoint.pretrained_checkpoint
    return bool(has_source) and not is_same_directory(checkpoint.load, checkpoint.save)


def awaits_commit(step: int, uncommitted: Sequence[int], retain_interval: int | None, *, is_requested: bool) -> bool:
    """Whether `step` gets no standby checkpoint, because a resume from it would skip one of Megatron's saves.

    uncommitted: the steps of the asynchronous saves that are under way.
    """
    if not is_requested:
        return bool(uncommitted)
    if retain_interval and any(saving % retain_interval == 0 for saving in uncommitted):
        return True
    return step in uncommitted


def copies_whole_state(checkpoint: CheckpointOptions) -> bool:
    """Whether Megatron's writer copies all of a rank's state to host memory before it writes."""
    if checkpoint.async_save:
        return True
    version = import_module("megatron.core.package_info")
    return (version.MAJOR, version.MINOR) < STREAMING_CORE


def packed_layout(config: Config) -> str:
    """Return `Origin.layout` for a packed state. Earlier releases take it for a layout that they cannot restore."""
    version = import_module("megatron.core.package_info")
    context = getattr(config.model, "context_parallel_size", None) or 1
    number = PACKED_FORMAT_WITH_LOADER if has_external_loader(config) else PACKED_FORMAT
    return f"{PACKED}{number} {layout_of(config)} cp{context} core-{version.MAJOR}.{version.MINOR}"


def why_outdated(saved: Origin, current: Origin, root: Path) -> str | None:
    """Return why a checkpoint outside the tracker files in `root` does not continue the training, or None."""
    if saved.attempt == current.attempt:
        return None
    if current.options and saved.options != current.options:
        return "it was saved with other options for the load"
    if saved.tracker != tracker_digest(root) and not _outlives_tracked(saved, root):
        return f"{root / TRACKER} has changed since it was saved"
    if saved.recipe != current.recipe:  # the user may have changed it to avoid what the last steps have done
        return "it was saved with another model, optimizer, dataset or seed"
    return None


def _outlives_tracked(saved: Origin, root: Path) -> bool:
    """Whether the commit that the tracker files name leaves the checkpoint with the origin `saved` valid.

    That is so for an asynchronous save that was under way, and for one of the same training that lacks state.
    """
    step = tracked_step(root)
    try:
        tracked = read_origin(root / committed_name(max(step, 0)))
    except ValueError:
        return False
    if tracked is None:
        return False
    if tracked.lacks:
        return tracked.recipe == saved.recipe
    return step in saved.uncommitted and tracked.attempt == saved.attempt
