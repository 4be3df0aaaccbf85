"""Refuses a launch that would take the finished model of another experiment for its own.

`controller/core/saves/launches.py` has the rule. Rank 0 samples the data at the end of a training.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ....protocol.training import DataSample
from ...identity.record import current as current_run
from ...rank.round import Round
from ...resume_check.check import current_check
from ..data import data_sample
from ..data.fingerprints import fingerprint
from ..data.resizing import DataMismatch

WAIT_LIMIT = timedelta(seconds=60)
_KEY = "perdure/other-data"


def take_sample(round: Round, data: Sequence[Any], directory: str) -> DataSample | None:
    """On rank 0, sample the loaders or datasets in `data`.

    directory: that of the framework's checkpoints, if they are used. One `save` may serve several.
    """
    if round.rank != 0 or round.warming_up:
        return None
    digest = data_sample.hash_of_data(data)
    if not digest:
        return None
    # A rank may hold only its share of the data, and computed floats depend on the kernels.
    kernels = f"torch {torch.__version__} {torch.backends.cpu.get_cpu_capability()}"
    place = fingerprint(directory)
    return DataSample(f"format {data_sample.FORMAT}, {round.world_size} ranks, {kernels}, {place:x}", digest)


def refuse_other_experiment(round: Round, step: int, data: Sequence[Any], sample: DataSample | None) -> None:
    """Call this on all ranks of a round that has resumed from `step`, and has run no step. Raises DataMismatch."""
    run = current_run()
    end = run and run.end_to_compare
    if end is None or end.step != step:
        return
    # A change that the resume lacks, such as a shuffle in place, may be why the same dataset now has other items.
    differs = end.has_other_data(sample) and not current_check().doubts()
    if differs and end.sample is not None:
        differs = data_sample.lacks_sample(data, end.sample.digest)
    if _from_rank_zero(round, differs=differs):
        raise DataMismatch(
            f"the checkpoint of step {step} ends a training with other arguments and other training data, so this "
            "launch would run no step and get that training's model: give each experiment its own --save, or pass "
            "--inexact-data=allow to use that model"
        )


def _from_rank_zero(round: Round, *, differs: bool) -> bool:
    """Keep the other ranks from running the code after the training while rank 0 reads its sample."""
    if round.world_size == 1 or not dist.is_initialized():
        return differs
    stores: Any = dist
    with suppress(stores.DistStoreError):  # a timeout; a late refusal by rank 0 still ends the job
        store = stores.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout=WAIT_LIMIT)
        if round.rank == 0:
            store.set(_KEY, str(differs))
        return store.get(_KEY) == b"True"
    return differs
