"""Unedited scripts for Hugging Face and Lightning end with the bits of a run without perdure."""

import pytest

from ..machines import CudaPopen, skip_without
from .running import ALL_FAULTS, SAVES

pytestmark = [pytest.mark.fault, pytest.mark.release]

PACKAGES = {"huggingface": "transformers", "lightning": "lightning"}


@pytest.mark.parametrize("framework", PACKAGES)
def test_ddp(new_training, framework):
    """Each rank has its own node, because both frameworks take a rank's GPU from its local rank."""
    skip_without(CudaPopen.python, [PACKAGES[framework]])
    training = new_training(f"train_{framework}.py", nodes=2)
    training.start_plain()
    training.survive(ALL_FAULTS, framework=framework, **SAVES)
    assert training.digests() == training.plain_digests()
    repeated = training.repeated_steps()
    assert [repeated[kind] for kind in ("exception", "kill", "memory", "preemption")] == [0, 0, 0, 0]
