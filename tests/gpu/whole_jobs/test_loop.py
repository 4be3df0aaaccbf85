"""perdure's loop, with fused attention and fused AdamW, ends with the bits of a plain loop."""

import pytest

from .running import ALL_FAULTS, FEW_FAULTS, SAVES

pytestmark = [pytest.mark.fault, pytest.mark.release]


@pytest.fixture
def survive(new_training):
    """Return a function that trains through `faults`, compares the bits, and returns the `Training`."""

    def run(script, faults, **options):
        training = new_training(script, **options)
        training.start_plain("train_plain.py")
        training.survive(faults, **SAVES)
        assert training.digests() == training.plain_digests()
        return training

    return run


@pytest.fixture
def real_kernels(gpus):
    if gpus.is_simulated:
        pytest.skip("the stub drivers cannot run this")


def test_ddp(survive):
    training = survive("train_loop.py", ALL_FAULTS, workers=1)
    repeated = training.repeated_steps()
    assert [repeated[kind] for kind in ("exception", "kill", "memory", "preemption")] == [0, 0, 0, 0]
    assert "verified" in training.verdicts()


def test_fsdp2_in_process(survive):
    training = survive("train_resilient.py", ALL_FAULTS, parallelism="fsdp2")
    assert training.processes() == 7, "only the kill, the assert, the kernel and the preemption may cost processes"


def test_a_compiled_model(survive):
    training = survive("train_loop.py", FEW_FAULTS, compile="blocks")
    assert all(event["graphs"] for event in training.events("finished")), "Dynamo has compiled nothing"


@pytest.mark.usefixtures("real_kernels")
def test_cuda_graphs_in_process(survive):
    training = survive("train_resilient.py", FEW_FAULTS, compile="graphs")
    assert training.processes() == 3


@pytest.mark.usefixtures("real_kernels")
def test_nondeterministic_kernels_get_no_false_verdict(new_training):
    training = new_training("train_loop.py", is_deterministic=False, has_atomics=True, sequence=2048)
    training.start_plain("train_plain.py")
    training.survive(FEW_FAULTS | {30: "kill 1"}, **SAVES)
    assert training.digests() != training.plain_digests(), "the kernels were deterministic"
    assert len(training.verdicts()) == 3
    assert "not_exact" not in training.verdicts()
