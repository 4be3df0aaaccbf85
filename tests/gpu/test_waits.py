"""The waits of a GPU are measured, so that a slow GPU is found."""

import pytest

from ..suites import in_release

pytestmark = pytest.mark.fault

STEPS = {
    "all_reduce": "dist.all_reduce(loss := torch.ones(1, device=device))",
    "fsdp": "(loss := model(torch.ones(1, 4, device=device)).sum()).backward()",
}


@pytest.mark.parametrize("kind", ["all_reduce", in_release("fsdp")])
def test_a_rank_with_a_slow_gpu_is_named(launch_on_gpus, gpus, kind):
    """Every host waits in `item` for equally long. With plain collectives, the trainer never sets its device."""
    job = launch_on_gpus(
        f"""
        import torch, torch.distributed as dist
        from torch.distributed.fsdp import fully_shard
        from perdure.worker_runtime.collectives.devices import devices_with_context
        @perdure.resilient
        def train(round):
            device = own_gpu()
            dist.init_process_group("nccl", device_id=device)
            if {kind == "fsdp"}:
                torch.cuda.set_device(device)
                model = fully_shard(torch.nn.Linear(4, 4).to(device))
            for step in range(1, 10_000):
                with torch.cuda.device(device):
                    torch.cuda._sleep(10**9 if round.rank == 1 else 2 * 10**8)  # long beside scheduling delays
                {STEPS[kind]}
                loss.item()
                round.ping(step)
                released = torch.tensor(float(has_flag("release")), device=device)
                dist.all_reduce(released)
                if released.item():
                    emit("contexts", round, devices=devices_with_context())
                    return
        train()
        """,
        heartbeat_interval=1,
    )
    assert job.wait_log("straggler", "as long as its peers")["ranks"] == [1]
    assert job.finish() == 0
    assert job.stragglers() == {1}
    second_gpu = 0 if gpus.shares_gpu else 1
    assert {each.rank: each.more["devices"] for each in job.events("contexts")} == {0: [0], 1: [second_gpu]}


def test_only_waits_of_the_compute_stream_count(run_on_gpus):
    run_on_gpus(
        """
        from perdure.worker_runtime.collectives.device_waits import DeviceWaits
        found = []
        waits = DeviceWaits(found.append)
        assert waits.begin() is None, "no GPU is in use"
        kept, side = torch.ones(1, device="cuda"), torch.cuda.Stream()
        began = waits.begin()
        torch.cuda._sleep(10**8)
        waits.end(began)
        torch.cuda.synchronize()
        waits.end(waits.begin())  # collects the first pair, and its own only if the GPU has already passed it
        assert found[0] >= 10**8 / 4, "nanoseconds for 10**8 cycles at 4 GHz or less"
        torch.cuda.synchronize()
        waits.end(waits.begin())
        assert len(found) in (2, 3), "each pair counts once"
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            waits.note_compute_stream()
            assert waits.begin() is None
        with torch.cuda.stream(side):
            assert waits.begin() is None
            waits.note_compute_stream()
            began = waits.begin()
        assert began is not None and waits.begin() is None
        torch._assert_async(torch.zeros(1, device="cuda"))
        with pytest.raises(RuntimeError, match="device-side assert"):
            torch.cuda.synchronize()
        waits.end(began)
        assert waits.begin(side) is None, "a failed device is left alone"
        os._exit(0)  # torch's destructors abort a process whose device has failed
        """
    )
