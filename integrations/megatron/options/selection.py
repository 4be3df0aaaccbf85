"""Which of Megatron's options decide what is trained.

Whole blocks count, so a new field of Megatron is kept without a change here. A block also counts if Megatron requires
it to agree with another one, as `ddp` with `optimizer`, or `tokenizer` with `model`.
"""

import re
from collections.abc import Collection

BLOCKS = frozenset(
    {
        "model", "optimizer", "scheduler", "train", "validation", "rng", "peft", "dpo", "dataset", "data", "tokenizer",
        "mixed_precision", "ddp", "comm_overlap",
    }
)  # fmt: skip
ARGUMENTS = "args"
"""The beginning of the names of Megatron-LM's arguments."""
EARLY = "early_args"
"""The same for `EARLY_FIELDS`, with the values that they had right after Megatron-LM's validation."""
EARLY_FIELDS = re.compile(r"batch_size|parallel|seq_length|token|vocab|merge_file")
"""The arguments for the calculator of microbatches and for the tokenizer."""
OTHER_GROUPS = re.compile(
    r"logg|checkpoint|inference|straggler|inspector|restart|ft_package|fault|profil|rerun|autoresume|msc", re.IGNORECASE
)
"""The titles of the groups of Megatron-LM's arguments that do not count."""
OTHER_FIELDS = re.compile(
    r"(^|_)(log|logger|logging|cache|timers|timeout|ckpt|port|host|addr|recorder)(_|$)"
    r"|(^|_)(out|output|save|tmp|temp|work)_(dir|root|path)$|(^|_)(job|run|exp|experiment)_(id|name)$"
    r"|^(exit_|manual_gc|dataloader_(save|load)$)"
)
OF_PROCESS = frozenset({f"{ARGUMENTS}.{name}" for name in ("rank", "local_rank", "world_size")})
WORKERS = re.compile(r"\.(num_workers|num_val_workers|persistent_workers|prefetch_factor|pin_memory)$")
"""These count only for an external loader, whose workers may each read a stream of their own."""
LAYOUT = re.compile(r"parallel(?!_random)|pipeline|micro_batch_size|optimizer_instances|_overlap|overlap_|p2p|gtp_")
"""The options that divide the work among the ranks. They may not fit another world size."""
DATA = re.compile(rf"^(dataset|data)\.|^{ARGUMENTS}\.\w*data_(args_)?path$")
"""The options whose paths are data."""
CHECKPOINT = "checkpoint."
FIRST_LOAD = ("load", "pretrained_checkpoint", "finetune", "load_optim", "load_rng", "ckpt_step")
"""The fields of the block `checkpoint` that belong to its `save`."""


def decides_training(name: str, other_arguments: Collection[str] = ()) -> bool:
    """Whether an option counts. other_arguments: the names in the `OTHER_GROUPS` of Megatron-LM."""
    block, *path = name.split(".")
    if not path:
        return block in BLOCKS
    if block in (ARGUMENTS, EARLY) and (name in OF_PROCESS or path[0] in other_arguments):
        return False
    return name.startswith(CHECKPOINT) or not OTHER_FIELDS.search(path[-1])
