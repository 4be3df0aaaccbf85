"""torchtitan's values for the NCCL watchdog are undone before a process group reads them."""

import pytest


@pytest.mark.stub
@pytest.mark.parametrize("user_dumps", [False, True])
def test_the_teardown_waits_for_a_dump_only_if_the_user_asked_for_it(run_on_gpus, tmp_path, user_dumps):
    """After a dump, torch's monitor thread sleeps for its heartbeat timeout, and the teardown would wait for it."""
    run_on_gpus(
        f"""
        import time
        from unittest.mock import Mock
        from perdure.checkpoint_io.collective_errors import recorded_errors
        from perdure.integrations.torchtitan.adapter import WATCHDOG_VARIABLES, _init_process_group
        _init_process_group(Mock(), init_alone, kept=WATCHDOG_VARIABLES[:1] if {user_dumps} else WATCHDOG_VARIABLES)
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"
        dist.all_reduce(one := torch.ones(1, device="cuda"))
        one.item()
        machine.network_down()
        dist.all_reduce(one)
        while not recorded_errors():
            time.sleep(0.01)
        if {user_dumps}:
            while not os.path.exists("dump0"):
                time.sleep(0.01)
            os._exit(0)
        dist.group.WORLD.abort()
        dist.destroy_process_group()
        """,
        TORCH_NCCL_ASYNC_ERROR_HANDLING="3",
        TORCH_NCCL_DUMP_ON_TIMEOUT="1",
        TORCH_NCCL_COORD_CHECK_MILSEC="1",
        TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="250",
        TORCH_FR_DUMP_TEMP_FILE=str(tmp_path / "dump"),
    )
    assert (tmp_path / "dump0").exists() == user_dumps
