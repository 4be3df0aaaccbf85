"""Unedited scripts for Hugging Face and Lightning end with the bits of a run without perdure."""

import pytest

from ..machines import CudaPopen, skip_without
from .running import ALL_FAULTS, SAVES

pytestmark = [pytest.mark.fault, pytest.mark.release]


@pytest.mark.parametrize(
    ("framework", "package", "nodes"),
    [("huggingface", "transformers", None), ("lightning", "lightning", 2)],
    ids=["huggingface", "lightning"],
)
def test_ddp(new_training, framework, package, nodes):
    skip_without(CudaPopen.python, [package])
    training = new_training(f"train_{framework}.py", nodes=nodes)
    training.start_plain()
    training.survive(ALL_FAULTS, framework=framework, **SAVES)
    assert training.digests() == training.plain_digests()
    repeated = training.repeated_steps()
    assert [repeated[kind] for kind in ("exception", "kill", "memory", "preemption")] == [0, 0, 0, 0]
