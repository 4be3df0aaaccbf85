"""Saving at the fault on GPUs, where an aborted collective looks like a successful one."""

import pytest

from ..faults.rescue_results import assert_same_bits, lost_steps, reasons

pytestmark = pytest.mark.fault


@pytest.mark.newest
def test_no_step_is_lost_unless_a_device_has_failed(launch_on_gpus, tmp_path):
    plans = [[(place, "kill", 1)] for place in ("forward", "backward", "gate", "sent")]
    plans += [[("forward", "raise", 0)], [("passed", "late", 1)], [("forward", "device", 1)]]
    job = launch_on_gpus(
        f"""
        import torch, rescue_kit
        rescue_kit.run("ddp", {plans!r}, device="cuda")
        """,
        save=tmp_path / "save",
        save_interval=1000,
        soft_timeout=70,
        hard_timeout=80,
    )
    assert_same_bits(job)
    assert lost_steps(job) == [0, 0, 0, 0, 0, 0, 2]
    assert reasons(job) == ["the device of rank 1 has failed"]
