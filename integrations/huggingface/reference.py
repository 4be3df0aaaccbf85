"""The reference model that TRL's `sync_ref_model` moves towards the trained one. TRL's own checkpoints lack it.

Each checkpoint from which a restart may resume gets the directory `DIRECTORY`. Rank 0 writes a model that all ranks
have whole. If FSDP or ZeRO has sharded the model, each rank writes its own part, so no rank needs memory for more.
"""

from pathlib import Path
from typing import Any

import torch
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.tensor import DTensor

from ...protocol.formats import require_format
from ...worker_runtime.training.boundary import files
from ...worker_runtime.training.data.resizing import DataMismatch, WorldSizeMismatch

DIRECTORY = "perdure_reference"
FORMAT = 1
WHOLE = "whole.pt"


def save_reference(trainer: Any, checkpoint: Path) -> None:
    """Add this rank's file to a checkpoint, if the reference model has changed."""
    args = trainer.args
    if not _has_changed(trainer) or (args.process_index and not _is_sharded(trainer.ref_model)):
        return
    path = _path(trainer, checkpoint)
    path.parent.mkdir(parents=True, exist_ok=True)
    hidden = files.hidden_name(path)
    torch.save({"format": FORMAT, "parameters": _local_parameters(trainer.ref_model)}, hidden)
    hidden.replace(path)


def restore_reference(trainer: Any, checkpoint: Path, *, is_required: bool) -> None:
    """Load the reference model of a checkpoint.

    is_required: the training continues from a checkpoint of its own, and not from one that the script has chosen.

    Raises:
        DataMismatch: If a required reference model is missing, or was sharded over another number of ranks.
    """
    if not _is_synchronized(trainer):
        return
    path = _path(trainer, checkpoint)
    if path.exists():
        saved = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
        require_format(str(path), saved["format"], FORMAT)
        for parameter, value in zip(_local_parameters(trainer.ref_model), saved["parameters"], strict=True):
            parameter.copy_(value)
    elif is_required and path.parent.exists():
        raise WorldSizeMismatch(
            f"the reference model in {path.parent} is sharded in another way than that of this job: resume with the "
            "world size and the sharding that have saved it"
        )
    elif is_required and _has_changed(trainer):
        raise DataMismatch(
            f"{checkpoint} lacks the reference model, which sync_ref_model has changed. To continue with the first "
            "reference model, pass that checkpoint as resume_from_checkpoint, and set another save directory"
        )


def _is_synchronized(trainer: Any) -> bool:
    return getattr(trainer.args, "sync_ref_model", False) and getattr(trainer, "ref_model", None) is not None


def _has_changed(trainer: Any) -> bool:
    return _is_synchronized(trainer) and trainer.state.global_step >= trainer.args.ref_model_sync_steps


def _path(trainer: Any, checkpoint: Path) -> Path:
    args = trainer.args
    if _is_sharded(trainer.ref_model):
        return checkpoint / DIRECTORY / f"rank-{args.process_index}-of-{args.world_size}.pt"
    return checkpoint / DIRECTORY / WHOLE


def _is_sharded(model: Any) -> bool:
    if any(isinstance(module, FullyShardedDataParallel) for module in model.modules()):
        return True
    return any(isinstance(parameter, DTensor) or hasattr(parameter, "ds_tensor") for parameter in model.parameters())


def _local_parameters(model: Any) -> list[torch.Tensor]:
    """Return the tensors in which this rank keeps its part of the parameters."""
    tensors = [getattr(parameter, "ds_tensor", parameter).detach() for parameter in model.parameters()]
    return [tensor.to_local() if isinstance(tensor, DTensor) else tensor for tensor in tensors]
