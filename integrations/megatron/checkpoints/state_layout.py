"""How Megatron's state is laid out, for perdure's writer and for standby checkpoints alike."""

from typing import Any

from ..protocols import Config
from .perdure_writer.earlier_bridge import layout_suffix

COUNTERS = "train_state_metadata"
"""The entry in which Megatron looks for the `TrainState` of a local checkpoint."""


def layout_of(config: Config) -> str:
    """Describe what must stay the same for perdure to restore a checkpoint. Megatron's reader handles other changes."""
    kinds = ("tensor_model", "pipeline_model", "virtual_pipeline_model", "expert_model", "expert_tensor")
    sizes = "x".join(str(getattr(config.model, f"{kind}_parallel_size", None) or 1) for kind in kinds)
    # Muon leaves some parameters to a distributed Adam, although Bridge turns that option off for it.
    is_distributed = config.optimizer.use_distributed_optimizer or config.optimizer.optimizer != "adam"
    is_bucketed = is_distributed and not config.checkpoint.dist_ckpt_optim_fully_reshardable
    sharding = "dp_reshardable" if is_bucketed else "other"
    return f"{sizes} {config.checkpoint.ckpt_format} {sharding}{layout_suffix(config)}"


def unchained(optimizer: Any) -> list[Any]:
    """Return the optimizers in nested chains, without the stubs that stand in for frozen parts of the model."""
    if hasattr(optimizer, "chained_optimizers"):
        return [inner for each in optimizer.chained_optimizers for inner in unchained(each)]
    return [] if optimizer.is_stub_optimizer else [optimizer]
