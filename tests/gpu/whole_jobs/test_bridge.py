"""Unedited jobs of Megatron Bridge, with Dynamo on, end with the bits of a run without perdure."""

import pytest

from ..machines import CudaPopen, skip_without
from .running import ALL_FAULTS, FEW_FAULTS, TIMEOUTS

pytestmark = [pytest.mark.fault, pytest.mark.release]

SAVES = {"save_interval": 12, "most_recent_k": 2, "async_save": True}
NO_SAVES = {"save": None, "load": None, "async_save": False}
IN_PROCESS = {"enabled": True, **TIMEOUTS}
LAYOUTS = {
    "tp": {"tensor_model_parallel_size": 2},
    "pp": {"pipeline_model_parallel_size": 2},
    "experts": {
        "expert_model_parallel_size": 2,
        "num_moe_experts": 4,
        "moe_token_dispatcher_type": "alltoall",
        "add_bias_linear": False,
        "bias_activation_fusion": False,
    },
}


@pytest.fixture
def survive(new_training):
    """Return a function that trains through `faults`, compares the bits, and returns the `Training`."""

    def run(faults, blocks, *, nodes=None, **settings):
        skip_without(CudaPopen.python, ["megatron.bridge"])
        training = new_training("train_bridge.py", nodes=nodes, blocks={"checkpoint": SAVES} | blocks)
        training.start_plain(blocks={"model": blocks.get("model", {}), "checkpoint": NO_SAVES})
        training.survive(faults, **settings)
        assert training.digests() == training.plain_digests()
        assert all(event["graphs"] for event in training.events("finished")), "Dynamo has compiled nothing"
        return training

    return run


def test_new_processes(survive):
    training = survive(ALL_FAULTS, {})
    repeated = training.repeated_steps()
    assert [repeated[kind] for kind in ("exception", "memory", "preemption")] == [0, 0, 0]
    assert "verified" in training.verdicts()


def test_in_process(survive):
    training = survive(ALL_FAULTS, {"inprocess_restart": IN_PROCESS})
    assert training.processes() == 7, "only the kill, the assert, the kernel and the preemption may cost processes"


@pytest.mark.gpus(3)
def test_a_spare_and_local_checkpoints(survive, memory):
    local = {"non_persistent_ckpt_type": "local", "non_persistent_save_interval": 4}
    blocks = {"checkpoint": SAVES | local | {"non_persistent_local_ckpt_dir": str(memory)}}
    faults = {10: "kill 1", 20: "assert 0", 30: "exception 1"}
    training = survive(faults, blocks, nodes=3, active_world_size=2, replication=1)
    assert training.log("local_save")
    assert any("hot spare" in line["text"] for line in training.log("recovered"))


@pytest.mark.parametrize("layout", LAYOUTS)
def test_model_parallelism(survive, layout):
    training = survive(FEW_FAULTS | {30: "assert 1"}, {"model": LAYOUTS[layout]})
    assert training.repeated_steps()["exception"] == 0
