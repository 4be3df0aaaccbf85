"""Parts of the runtime that treat a process with a GPU differently."""

import pytest


def test_the_fork_server_does_not_preload_a_module_that_initialises_cuda(run_on_gpus, tmp_path):
    (tmp_path / "eager.py").write_text("import torch; torch.cuda.init()")
    run_on_gpus(
        """
        from perdure.worker_runtime.agent.processes.fork_child import Imports
        step = dict(module="eager", environ=dict(), base=False, paths=[os.getcwd()], argv=[])
        assert Imports().run(step)["rejection"] == "initialises CUDA when it is imported"
        """
    )


@pytest.mark.distinct_gpus
def test_results_name_the_gpu_only_once_cuda_is_in_use(run_on_gpus):
    run_on_gpus(
        """
        from perdure.worker_runtime.results.device import gpus_of, kind_of
        assert gpus_of(()) == ()
        assert kind_of(torch.device("cpu")) == torch.backends.cpu.get_cpu_capability()
        torch.cuda.set_device(1)
        assert gpus_of(()) == (torch.device("cuda", 1),)
        assert kind_of(*gpus_of(())) == torch.cuda.get_device_properties(1).name
        """
    )


@pytest.mark.distinct_gpus
def test_megatrons_state_machine_reruns_with_the_gpus_random_numbers(run_on_gpus):
    run_on_gpus(
        """
        from perdure.integrations.megatron import rerun_state_machine as rerun
        torch.cuda.set_device(1)
        init_alone()
        rerun.initialize_rerun_state_machine(mode=rerun.RerunMode.VALIDATE_RESULTS)
        states, data, drawn = rerun.get_rerun_state_machine(), rerun.RerunDataIterator(iter(range(9))), []
        states.current_iteration = 0
        for _ in range(2):
            while states.should_run_forward_backward(data):
                drawn.append(torch.rand(1, device="cuda").item())
                states.validate_result(drawn[-1], lambda _: len(drawn) == 2, "loss", fatal=False)
        assert len(drawn) == 3 and drawn[0] != drawn[1] == drawn[2]
        """
    )


@pytest.mark.stub
def test_broken_gpus_are_found_through_nvml(run_on_gpus):
    run_on_gpus(
        """
        import pynvml
        from perdure.worker_runtime.agent.health.gpus import GpuMonitor

        def check():
            found = monitor.check({gpu: f"GPU-{machine.uuid(gpu)}" for gpu in (1, 2, 3)})
            return [(each.index, each.problem.value, each.text.partition(" (")[0]) for each in found]

        machine.lost(0)
        machine.xid(1, 48)  # before the job
        monitor = GpuMonitor(pynvml, {}, range(4))
        lost = (0, "suspect_gpu", "GPU 0 has fallen off the bus")
        assert (check(), monitor.read_domain()) == ([lost], "")

        machine.xid(1, 31)
        machine.xid(2, 94)
        machine.ecc_error(2)
        machine.ecc_error(3)
        uncontained = (3, "broken_gpu", "GPU 3 had an uncorrectable ECC error")
        assert check() == [
            lost,
            (1, "note", "GPU 1 had Xid 31"),
            (2, "note", "GPU 2 had Xid 94"),
            (2, "doubt", "GPU 2 has had uncorrectable ECC errors since its last reset"),
            (2, "minor", "GPU 2 had a contained ECC error"),
            uncontained,
        ]

        machine.xid(1, 79)
        machine.lost(1)
        machine.remapping_fails(2)
        assert check() == check() == [
            lost,
            (1, "broken_gpu", "GPU 1 had Xid 79 and has fallen off the bus"),
            (2, "broken_gpu", "GPU 2 has failed to remap a row of its memory"),
            uncontained,
        ]
        """
    )


def test_saving_from_other_devices_does_not_initialise_cuda(run_on_gpus):
    """The CPU stands for an accelerator that is not CUDA's: its tensors are copied directly."""
    run_on_gpus(
        """
        from perdure.checkpoint_io.collective_errors import check_collectives
        from perdure.checkpoint_io.saving.staging_buffer import StagingBuffer
        check_collectives()
        buffer, target = StagingBuffer(0), torch.zeros(2)
        buffer._views = {"w": target}
        assert buffer.launch({"w": torch.ones(2)}) == []
        assert target.tolist() == [1.0, 1.0]
        assert not torch.cuda.is_initialized()
        """
    )


def test_backends_of_torch_are_aborted_unless_their_abort_is_empty_or_fatal(run_on_gpus):
    run_on_gpus(
        """
        from types import SimpleNamespace
        from perdure.worker_runtime.collectives.backends import BackendAborts, backends, can_abort
        from perdure.worker_runtime.collectives.nccl_watchdog import NcclWatchdog
        assert can_abort(dist.ProcessGroupGloo(dist.HashStore(), 0, 1)), "a class of torch may override it in C++"
        assert not can_abort(SimpleNamespace(abort=print, name=lambda: "MPI"))
        assert can_abort(SimpleNamespace(abort=print))
        assert NcclWatchdog().correct_timeout(dist.GroupMember.NON_GROUP_MEMBER) is None

        class Foreign:
            pass

        logged = []
        aborts = BackendAborts(logged.append)
        aborts.wait(1.0)
        dist.distributed_c10d._world.pg_names[Foreign()] = "late"
        aborts.begin()
        assert logged == [f"a communicator that came late is not aborted: {backends()[0].text} has no abort"]
        """,
        GLOO_SOCKET_IFNAME="lo",
    )


@pytest.mark.stub
def test_only_memory_outside_the_ranks_allocator_makes_its_gpu_occupied(run_on_gpus):
    run_on_gpus(
        """
        import ctypes, torch
        from perdure.worker_runtime.rank.failure import FaultFactory

        def is_occupied(nbytes):
            try:
                torch.empty(nbytes, dtype=torch.uint8, device="cuda")
            except torch.OutOfMemoryError as error:
                errors = [error, RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED")]
                return [FaultFactory("n0/0", 1).exception(each, 0, 0).is_gpu_occupied for each in errors]

        own = torch.empty(700 << 20, dtype=torch.uint8, device="cuda")
        assert is_occupied(500 << 20) == [False, False]
        del own
        torch.cuda.empty_cache()
        # This stands for another process, which the stub cannot put on the same GPU.
        assert ctypes.CDLL(None).cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(700 << 20)) == 0
        assert is_occupied(500 << 20) == [True, True]
        """
    )
