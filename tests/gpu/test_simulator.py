"""The simulator follows its rules. If it ran every kernel at once, the other tests here would pass for no reason."""

import signal

import pytest

pytestmark = pytest.mark.slow


def test_the_host_runs_ahead_and_an_aborted_collective_leaves_garbage(run_script):
    run_script(
        """
        init_alone(device_id=torch.device("cuda", 0))
        t = torch.ones(2, device="cuda")
        machine.network_down()
        assert dist.group.WORLD.allreduce([t], dist.AllreduceOptions()) is not None
        assert dist.all_reduce(t) is None
        doubled = t * 2
        assert not torch.cuda.current_stream().query()
        dist.group.WORLD.abort()
        assert doubled.tolist() == [154.0] * 2
        with pytest.raises(dist.DistBackendError, match="aborted"):
            dist.all_reduce(t)
        """
    )


def test_devices_have_their_own_generators_and_memory_and_errors_stick(run_script):
    run_script(
        """
        torch.manual_seed(1)
        before = torch.cuda.get_rng_state(0)
        first = torch.rand(256, device=1)
        assert torch.equal(torch.cuda.get_rng_state(0), before)
        assert torch.rand(256, device=0).tolist() == first.tolist() != torch.rand(256, device=1).tolist()
        assert (torch.cuda.memory_allocated(0), torch.cuda.memory_allocated(1)) == (0, 1024)
        with pytest.raises(torch.OutOfMemoryError):
            torch.empty(1 << 30, device=1)
        torch._assert_async(first.sum() < 0)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="device-side assert"):
                torch.cuda.synchronize(1)
        """
    )


@pytest.mark.parametrize(("mode", "rethrow", "code"), [("1", "0", 0), ("3", "1", -signal.SIGABRT)])
def test_the_watchdog_aborts_the_communicator_or_ends_the_process(run_script, mode, rethrow, code):
    run_script(
        """
        import resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        init_alone(device_id=torch.device("cuda", 0))
        machine.network_down()
        dist.all_reduce(t := torch.ones(1, device="cuda"))
        assert t.item() == 77
        """,
        code=code,
        TORCH_NCCL_ASYNC_ERROR_HANDLING=mode,
        TORCH_NCCL_RETHROW_CUDA_ERRORS=rethrow,
        TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="1",
    )
