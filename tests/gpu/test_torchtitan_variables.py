"""torchtitan's values for the NCCL watchdog are undone before a process group reads them."""

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("user_dumps", [False, True])
def test_the_teardown_waits_for_a_dump_only_if_the_user_asked_for_it(run_script, user_dumps):
    run_script(
        f"""
        from unittest.mock import Mock
        from simgpu import nccl
        from perdure.integrations.torchtitan import WATCHDOG_VARIABLES, _init_process_group
        _init_process_group(Mock(), init_alone, kept=WATCHDOG_VARIABLES[:1] if {user_dumps} else WATCHDOG_VARIABLES)
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"
        dist.group.WORLD._error, nccl.time = nccl.ErrorType.COMM_ERROR, Mock()
        dist.destroy_process_group()
        assert nccl.time.sleep.called == {user_dumps}
        """,
        TORCH_NCCL_ASYNC_ERROR_HANDLING="3",
        TORCH_NCCL_DUMP_ON_TIMEOUT="1",
    )
