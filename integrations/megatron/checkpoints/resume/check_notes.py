"""Gives the check of a resume what it cannot see by itself: Megatron's loads, and a pipeline's passes.

The check finds the batches, the learning rates and perdure's checkpoints without help. Only the last stage of a
pipeline has a loss, and that loss depends on the state of all stages.
"""

from collections.abc import Callable
from typing import Any

from .....protocol.checkpoints import SaveId
from .....protocol.host.paths import is_same_directory
from .....protocol.patching.patches import Patches
from .....protocol.reports.resume_check import Comparison
from .....worker_runtime import Round
from .....worker_runtime.resume_check.check import current_check
from .....worker_runtime.resume_check.records import native_id
from .....worker_runtime.training.checkpointer import checkpointer_of
from .....worker_runtime.training.runtime_notes import cycle_of, report_inexact_resumes
from ...protocols import CheckpointOptions, Config
from ..directory import save_roots
from ..divergence import inherit_divergence
from ..origin import ResumeCandidate


def follow_passes(patches: Patches, schedules: object) -> None:
    """Report each microbatch after its forward pass.

    The backward pass would be too late: a pipeline has freed the values of its outputs by then, even that of the loss.
    """
    if hasattr(schedules, "forward_step"):
        patches.wrap(schedules, "forward_step", _forward_and_note)


def _forward_and_note(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    result = original(*args, **kwargs)
    match result:
        case ([output], _) | (output, _) if getattr(output, "requires_grad", False):  # not in an evaluation
            current_check().note_backward([output])
        case _:
            pass
    return result


def note_load(round: Round, step: int, chosen: ResumeCandidate | None, config: Config) -> None:
    """End the restore, and begin to record after `step`. `config` has the blocks of Bridge's configuration."""
    if round.resume is not None:
        checkpointer_of(round).restorer.report_restore()
    cycle_of(round).begin(step, _recorded_as(round, chosen, config.checkpoint))
    inherit_divergence(config.checkpoint.save)
    model = config.model
    # The check cannot find this by itself, because a replayed graph runs no Python that could record a step.
    is_one_graph = getattr(model, "cuda_graph_impl", None) == "full_iteration"
    if is_one_graph and (model.hidden_dropout or model.attention_dropout):
        why = "with cuda_graph_impl = full_iteration, Megatron's dropout draws other random numbers after a load"
        if round.rank == 0:
            report_inexact_resumes(why)
        if step:
            current_check().note_inexact(why, Comparison.OTHER_RANDOM)


def _recorded_as(round: Round, chosen: ResumeCandidate | None, config: CheckpointOptions) -> SaveId | None:
    """Return the ID under which an earlier round has kept the steps after `chosen`, if one may have."""
    if chosen is None:
        return None
    if not chosen.root and round.resume is not None:
        return round.resume.save
    # Such an ID names only the step, so it must not be given to a checkpoint from another writer or directory.
    if chosen.origin is None or chosen.origin.layout:
        return None
    if any(is_same_directory(chosen.root, root) for root in save_roots(config)):
        return native_id(chosen.step)
    return None
