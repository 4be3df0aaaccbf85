"""Makes Megatron skip the steps that the controller has chosen, through its own `iterations_to_skip`."""

from importlib import import_module

from ...protocol.patching.patches import Patches
from ...worker_runtime import Round
from ...worker_runtime.training.job_requests import report_skip_options
from ...worker_runtime.training.runtime_notes import OWN_STEPS_LIMIT, SkipOptions, skips_of
from .checkpoints.framework import Framework
from .protocols import Config
from .rejected_tracker import record_skips
from .settings import warn_once

OLDEST_CORE = (0, 19)
"""Earlier versions count `iterations_to_skip` from 0, or are not known to count it from 1."""


def skip_steps(round: Round, patches: Patches, framework: Framework, *, is_bridge: bool) -> None:
    """Add the training's skips to the script's, until `patches` ends. Call this on all ranks, just before the loop.

    By then, every rank has read Megatron-LM's tracker file, so rank 0 can write to it.
    """
    config = framework.config
    train = config.train
    if obstacle := _find_obstacle(config):
        if round.settings.skip_bad_batches:
            warn_once(round, f"skip_bad_batches has no effect, because {obstacle}")
        return
    if round.settings.skip_bad_batches and not config.rerun_state_machine.check_for_nan_in_loss:
        warn_once(round, "skip_bad_batches misses a NaN loss, because check_for_nan_in_loss is off")
    tracker = None
    if not is_bridge:  # Bridge has that field, and ignores it
        tracker = config.rerun_state_machine.result_rejected_tracker_filename
    skips = skips_of(round)
    own = set[int](train.iterations_to_skip)
    if tracker is not None:
        own -= {skip.step for skip in skips}
    skipped = {skip.step for skip in skips if not skip.is_withdrawn}
    if skips:
        patches.callback(setattr, train, "iterations_to_skip", train.iterations_to_skip)
        train.iterations_to_skip = sorted(own | skipped)
    if round.rank != 0:
        return
    listed = tuple(sorted(own)[-OWN_STEPS_LIMIT:])
    report_skip_options(
        SkipOptions(framework.step, framework.last_step or 0, listed, is_bridge, has_tracker=tracker is not None)
    )
    if tracker is not None:
        try:
            record_skips(tracker, skips)
        except OSError as error:
            warn_once(round, f"the skipped steps are missing in {tracker}: {error.strerror}")


def _find_obstacle(config: Config) -> str | None:
    core = import_module("megatron.core.package_info")
    if (core.MAJOR, core.MINOR) < OLDEST_CORE:
        return f"it needs megatron-core {'.'.join(map(str, OLDEST_CORE))} or newer"
    if getattr(config.model, "sequence_packing_scheduler", None) is not None:
        return "Megatron cannot skip a step with a sequence_packing_scheduler"
    return None
