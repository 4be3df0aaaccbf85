"""What Megatron's checkpoint workers receive."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.megatron.checkpoints.megatron_writer.save_workers import schedule_async_save

from .jobs import DEADLINE_S, SHORT, options, resumed_from, weights


def test_training_cannot_change_a_cpu_tensor_that_is_being_saved():
    weight = torch.zeros(3)
    buckets = [("file", "key", ([("item", b"bytes")], [("item", weight)]))]
    scheduled = []
    request = SimpleNamespace(async_fn=print, preload_fn=partial(print, buckets, True))
    schedule_async_save(lambda async_request, later: scheduled.append(async_request), request, "a new argument")
    weight += 1
    assert scheduled == [request]
    ((_, _, (values, [(_, saved)])),) = buckets
    assert (values, saved.tolist()) == ([("item", b"bytes")], [0, 0, 0])


def test_only_the_tensors_that_a_dead_worker_still_holds_are_released(run_on_gpus):
    run_on_gpus("""
        import multiprocessing
        from perdure.integrations.megatron.checkpoints.megatron_writer.shared_tensors import record_shared_tensors
        from perdure.integrations.megatron.checkpoints.megatron_writer.shared_tensors import release_shared_tensors

        class Handle:
            '''Is sent like a tensor, but arrives as the bare handle, which this process can receive itself.'''
            def __init__(self, tensor):
                self.storage = tensor.untyped_storage()
            def __reduce__(self):
                return tuple, (self.storage._share_cuda_(),)

        def send(queue, tensor):
            queue.put(Handle(tensor))
            queue.put("the queue's thread has dropped the tensor")
            handle = queue.get(timeout=100)
            queue.get(timeout=100)
            return handle[4:6]

        record_shared_tensors()
        workers, scripts = multiprocessing.Queue(), multiprocessing.Queue()
        returned = torch.ones(1024, device="cuda")
        torch.UntypedStorage._release_ipc_counter_cuda(*send(workers, returned))
        send(workers, torch.ones(2048, device="cuda"))
        in_use = send(scripts, torch.ones(4096, device="cuda"))
        assert torch.cuda.memory_allocated() == 4 * (1024 + 2048 + 4096)

        release_shared_tensors(workers)
        assert torch.cuda.memory_allocated() == 4 * (1024 + 4096)
        send(workers, torch.ones(2048, device="cuda"))  # the queue's thread was late
        del returned
        assert torch.cuda.memory_allocated() == 4 * 4096

        torch.UntypedStorage._release_ipc_counter_cuda(*in_use)
        torch.cuda.ipc_collect()
    """)


@pytest.mark.fault
@pytest.mark.stub
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("old", [False, pytest.param("0.6", marks=pytest.mark.release)])
def test_a_spare_on_another_gpu_saves_the_right_tensors(pretrain, undisturbed, old):
    megatrons_writer = {"fully_parallel_save": False, "async_save": True}
    given = options("dp", ["kill:1:1", "preempt:0:2"], train=SHORT, checkpoint=megatrons_writer)
    slow_copies = {"STUBCUDA_KERNEL_US": "2000"}
    spare = {"nproc": 3, "active_world_size": 2, "granularity": "rank", "respawn": False}
    job = pretrain(given, env=slow_copies, old=old, standby_interval="off", **spare)
    assert job.wait_end(DEADLINE_S) == 143, job.output()[-6000:]
    assert "/2 takes rank 1" in job.log("recovered")[0]["text"]
    job = pretrain(given, old=old, standby_interval="off")
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert resumed_from(job)[-1] >= 2
    assert weights(job) == undisturbed(train=SHORT, old=old)
