"""Names the option that caches a blend's index, if a job without it has taken long to build its blend.

Without that option, Megatron caches the index of each data set beside its files, but builds the blend's own index again
in every round. A job with a single data set has no such index.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ...protocol.patching.patches import Patches
from ...worker_runtime import Round
from .settings import warn_once

BUILDER_MODULE = "megatron.core.datasets.blended_megatron_dataset_builder"
SLOW_BUILD_S = 30


def watch_blend(patches: Patches, round: Round, option: str) -> None:
    """Time the blends that this round builds. This is only advice, so none of its own errors reaches the script.

    option: the framework's name for `path_to_cache`.
    """
    if round.rank != 0:  # it builds every blend first
        return
    # The text has no measured time, because the job logs each distinct text once.
    advice = (
        f"building the blend of data sets took over {SLOW_BUILD_S} s, and every restart builds its index again: "
        f"set {option} to a directory that all nodes share"
    )

    def wrap_builder(module: Any) -> None:
        def timed_build(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            began = time.monotonic()
            datasets = original(*args, **kwargs)
            if time.monotonic() - began > SLOW_BUILD_S:
                with suppress(Exception):
                    blends = [dataset for dataset in datasets if isinstance(dataset, module.BlendedDataset)]
                    if any(not blend.config.path_to_cache for blend in blends):
                        warn_once(round, advice)
            return datasets

        with suppress(Exception):
            patches.wrap(module.BlendedMegatronDatasetBuilder, "build", timed_build)

    patches.when_imported(BUILDER_MODULE, wrap_builder)
