"""The fixture of the whole jobs."""

from contextlib import ExitStack
from functools import partial

import pytest

from .running import Training


@pytest.fixture
def new_training(launch, gpus, tmp_path):
    """Yield a function that returns a `Training`: `new_training("train_loop.py", parallelism="fsdp2")`."""
    with ExitStack() as processes:
        yield partial(Training, launch, gpus, tmp_path, processes)
