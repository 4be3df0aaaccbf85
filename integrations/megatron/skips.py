"""Makes Megatron skip the steps that the controller has chosen, through its own `iterations_to_skip`."""

from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

from ...protocol.host.paths import absolute_path
from ...protocol.patching.patches import Patches
from ...worker_runtime import Round
from ...worker_runtime.training.job_requests import refuse_script, report_skip_options
from ...worker_runtime.training.runtime_notes import OWN_STEPS_LIMIT, SkipOptions, SkipRange, is_inherited, skips_of
from .checkpoints.framework import Framework
from .checkpoints.recorded_ranges import recorded_ranges
from .checkpoints.round_setup import RoundCheckpoints
from .progress import LoopProgress
from .protocols import Config
from .rejected_tracker import record_skips
from .settings import warn_once

BRIDGES_LOOP = "megatron.bridge.training.train"
LM_LOOP = "megatron.training.training"
BRIDGES_SKIP = ("_dummy_train_step", "is_pp_first_stage")
"""The names in that module which `_advance_all_stages` patches."""
OPTIONAL_INTERNALS = (*BRIDGES_SKIP, "_resolve_reads_batch_on_skip")


def skip_steps(
    progress: LoopProgress,
    patches: Patches,
    framework: Framework,
    checkpoints: RoundCheckpoints | None,
    *,
    is_bridge: bool,
    step_function: object = None,
) -> None:
    """Add the training's skips to the script's, until `patches` ends. Call this on all ranks, just before the loop.

    By then, every rank has read Megatron-LM's tracker file, so rank 0 can write to it.

    step_function: the script's `forward_step` for Bridge.
    """
    round = progress.round
    config = framework.config
    train = config.train
    experiment = None
    is_new_start = False
    if checkpoints is not None:
        experiment = checkpoints.load.experiment
        is_new_start = checkpoints.load.is_new_start
    all_skips, all_ranges = skips_of(round)
    skips = [skip for skip in all_skips if is_inherited(skip, experiment, is_new_start=is_new_start)]
    if round.settings.save is None and config.checkpoint.save and round.rank == 0:
        all_ranges = recorded_ranges(str(config.checkpoint.save))  # the controller knows none of them
    ahead = [each for each in all_ranges if each.last > framework.step]
    ranges = [each for each in ahead if is_inherited(each, experiment, is_new_start=is_new_start)]
    obstacle = _find_obstacle(config, is_bridge=is_bridge)
    _refuse_unless_skippable(ranges, round, config, obstacle)
    if obstacle:
        if round.settings.skip_bad_batches:
            warn_once(round, f"skip_bad_batches has no effect, because {obstacle}")
        return
    if round.settings.skip_bad_batches and not config.rerun_state_machine.check_for_nan_in_loss:
        warn_once(round, "skip_bad_batches misses a NaN loss, because check_for_nan_in_loss is off")
    tracker = None
    if not is_bridge:  # Bridge has that field, and ignores it
        tracker = config.rerun_state_machine.result_rejected_tracker_filename
    own = set[int](train.iterations_to_skip)
    if tracker is not None:
        own -= {skip.step for skip in skips}
    skipped = {skip.step for skip in skips if not skip.is_withdrawn}
    skipped.update(*(each.steps for each in ranges))
    if skips or ranges:
        patches.callback(setattr, train, "iterations_to_skip", train.iterations_to_skip)
        train.iterations_to_skip = sorted(own | skipped)
    is_mishandled = _mishandles_layout(config, is_bridge=is_bridge)
    if is_mishandled and train.iterations_to_skip:
        _advance_all_stages(patches, is_bridge=is_bridge)
    if train.iterations_to_skip:
        _report_skipped_steps(patches, progress, is_bridge=is_bridge)
    if round.rank != 0:
        return
    listed = tuple(sorted(own)[-OWN_STEPS_LIMIT:])
    options = SkipOptions(
        resumed_step=framework.step,
        last_step=framework.last_step or 0,
        own=listed,
        is_bridge=framework.is_recipe,
        has_tracker=tracker is not None,
        works_alone=not is_mishandled or _names_its_readers(step_function),
        experiment=experiment,
        is_new_start=is_new_start,
    )
    report_skip_options(options)
    if tracker is not None:
        try:
            record_skips(tracker, skips)
        except OSError as error:
            warn_once(round, f"the skipped steps are missing in {tracker}: {error.strerror}")


def _refuse_unless_skippable(ranges: list[SkipRange], round: Round, config: Config, obstacle: str | None) -> None:
    """End a job that would train on steps which an operator has left out."""
    if not ranges:
        return
    refused = f"perdure rollback --skip {ranges[0]} cannot be obeyed"
    if round.settings.save is None:
        fix = f"start it with --save {absolute_path(str(config.checkpoint.save))}"
        raise refuse_script(f"{refused}, because this job keeps no record of the training: {fix}")
    if obstacle:
        fix = f"continue with the former configuration until step {ranges[-1].last + 1}"
        raise refuse_script(f"{refused}, because {obstacle}: {fix}")


def _report_skipped_steps(patches: Patches, progress: LoopProgress, *, is_bridge: bool) -> None:
    loop = import_module(BRIDGES_LOOP if is_bridge else LM_LOOP)
    name = "_dummy_train_step" if is_bridge else "dummy_train_step"
    if hasattr(loop, name):
        patches.before(loop, name, progress.on_skipped_step)


def _mishandles_layout(config: Config, *, is_bridge: bool) -> bool:
    """Whether Megatron's own skip may leave a loader behind, or raise, in this pipeline.

    Bridge advances only the first and the last stage, unless the step function says otherwise. Megatron-LM calls
    `next()` on whatever it has, which is None in a middle stage, and a list with virtual stages.
    """
    # The configuration of a model with several parts, such as MIMO, has no size of its own.
    if getattr(config.model, "pipeline_model_parallel_size", 1) > 2:
        return True
    return not is_bridge and config.model.virtual_pipeline_model_parallel_size is not None


def _names_its_readers(step_function: object) -> bool:
    """Whether a step function declares which stages read a batch, as `gpt_step` does from Bridge 0.8 on."""
    if step_function is None:
        return False
    resolve = getattr(import_module(BRIDGES_LOOP), "_resolve_reads_batch_on_skip", None)
    return resolve is not None and resolve(step_function) is not None


def _advance_all_stages(patches: Patches, *, is_bridge: bool) -> None:
    """Make a skipped step advance every loader. That does no harm in a stage that never reads its loader."""
    if is_bridge:
        patches.wrap(import_module(BRIDGES_LOOP), "_dummy_train_step", _skip_as_first_stage)
    else:
        patches.replace(import_module(LM_LOOP), "dummy_train_step", _advance_loaders)


def _skip_as_first_stage(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    def is_first_stage(group: object) -> bool:
        return True

    with Patches() as patches:
        patches.replace(import_module(BRIDGES_LOOP), "is_pp_first_stage", is_first_stage)
        original(*args, **kwargs)


def _advance_loaders(given: Iterator[object] | list[Iterator[object] | None] | None, *unused: object) -> None:
    """Read a step's microbatches from the loader of each virtual stage that has one."""
    loaders = given if isinstance(given, list) else [given]
    microbatches: int = import_module("megatron.core.num_microbatches_calculator").get_num_microbatches()
    reruns = import_module("megatron.core.rerun_state_machine").get_rerun_state_machine()
    while reruns.should_run_forward_backward(given):
        for loader in loaders:
            if loader is None:
                continue
            for _ in range(microbatches):
                next(loader)


def _find_obstacle(config: Config, *, is_bridge: bool) -> str | None:
    if getattr(config.model, "sequence_packing_scheduler", None) is not None:
        return "Megatron cannot skip a step with a sequence_packing_scheduler"
    if is_bridge and _mishandles_layout(config, is_bridge=True):
        loop = import_module(BRIDGES_LOOP)
        if not all(hasattr(loop, name) for name in BRIDGES_SKIP):
            return "this version of Bridge may not advance the loaders of the middle pipeline stages"
    return None
