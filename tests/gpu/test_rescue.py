"""Saving at the fault on GPUs, where an aborted collective looks like a successful one."""

import pytest

from ..faults.rescue_results import assert_same_bits, lost_steps, reasons

pytestmark = pytest.mark.fault


@pytest.mark.newest
@pytest.mark.usefixtures("each_allocator")
def test_no_step_is_lost_even_if_a_device_has_failed(launch_on_gpus, tmp_path):
    plans = [[(place, "kill", 1)] for place in ("forward", "backward", "barrier", "sent")]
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
    assert lost_steps(job) == [0, 0, 0, 0, 0, 0, 0]
    assert reasons(job) == []


@pytest.mark.newest
def test_a_healthy_step_with_ddp_and_fsdp2_waits_for_the_gpu_once(launch_on_gpus, tmp_path):
    source = """
        import warnings
        import torch, torch.distributed as dist
        from torch import nn
        from torch.distributed.fsdp import fully_shard

        @perdure.resilient
        def train(round):
            torch.cuda.set_device(own_gpu())
            dist.init_process_group("nccl")
            replicated = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).cuda()
            model = nn.Sequential(nn.parallel.DistributedDataParallel(replicated), fully_shard(nn.Linear(4, 4)))
            optimizer = torch.optim.AdamW([{"params": part.parameters()} for part in model])
            with warnings.catch_warnings(record=True, action="always") as caught:
                for step, _ in round.steps(10, model=model, optimizer=optimizer):
                    torch.cuda.set_sync_debug_mode("warn" if step in (8, 9) else "default")
                    optimizer.zero_grad()
                    model(torch.rand(2, 4, device="cuda")).sum().backward()
                    optimizer.step()
            waits = [each for each in caught if "called a synchronizing" in str(each.message)]
            emit("waits", round, files=[os.path.basename(each.filename) for each in waits])
        train()
    """
    job = launch_on_gpus(source, save=tmp_path / "save", save_interval=1000)
    assert job.wait_end() == 0, job.output()
    assert [each.more["files"] for each in job.events("waits")] == [["agreement.py"] * 2] * 2


@pytest.mark.stub
def test_work_counts_only_if_the_gpu_has_finished_it_before_an_abort(run_on_gpus):
    """The stream is held until the test sets a flag, so any further wait for it would never end."""
    run_on_gpus(
        """
        import ctypes, threading
        from unittest.mock import Mock, patch
        from perdure.worker_runtime.rank.rescue.transfers import await_backup
        from perdure.worker_runtime.collectives import peer_aborts
        from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall, NoAbort, RoundInterrupted
        from perdure.worker_runtime.rank.rescue import state_backups, transfers
        from perdure.worker_runtime.rank.vote import vote
        from perdure.worker_runtime.rank.rescue.step_state import StepState
        from perdure.worker_runtime.rank.rescue.updates import Updates

        init_alone()
        model = torch.nn.BatchNorm1d(1).cuda()
        dist.all_reduce(model.running_var)
        pinned = torch.zeros(1, dtype=torch.int32).pin_memory()
        may_run = ctypes.c_int32.from_address(pinned.data_ptr())
        peer_aborts.ABORT_DELAY_S = peer_aborts.QUEUED_UPDATE_S = peer_aborts.TRUSTED_S = 0
        send = state_backups.BackupExchange.send = Mock()

        def hold():
            may_run.value = 0
            assert ctypes.CDLL("libcuda.so.1").cuStreamWaitValue32_v2(None, ctypes.byref(may_run), 1, 0) == 0

        def release():
            may_run.value = 1
            torch.cuda.synchronize()
            await_backup()

        def train(update=hold):
            call = FunctionCall(0, NoAbort(), Mock())
            hooks = Mock(rank=0, world_size=1, node="n0", lasting_obstacle=None, call=call)
            hooks.readiness.must_wait.return_value = hooks.is_to_update.return_value = False
            updates = Updates(hooks)
            updates.enter(1, StepState({"model": model}))
            update()
            model.running_mean.fill_(1)
            send.reset_mock()
            updates.record_boundary()
            updates.leave_boundary()
            model.running_mean.fill_(2)
            return updates

        updates = train()
        assert not send.called
        release()
        assert send.called and updates.offer(0, has_raised=False).refusal == ""
        assert updates.state_of(0)["model"].running_mean.item() == 1

        updates = train()
        peer_aborts.delay_abort()
        release()
        assert not send.called and "on its GPU" in updates.offer(0, has_raised=False).refusal

        with patch.object(FunctionCall, "await_device", autospec=True, side_effect=FunctionCall.await_device) as wait:
            train(lambda: (dist.all_reduce(model.running_var), wait.reset_mock()))
            assert wait.called, "another rank's abort could end that collective"

        model.register_buffer("offloaded", torch.zeros(1).pin_memory())
        with patch.object(transfers, "await_queued_work", release):
            updates = train(lambda: (hold(), model.offloaded.copy_(model.running_var, non_blocking=True)))
        release()
        assert updates.state_of(0)["model"].offloaded.item() == 1
        del model.offloaded

        def interrupted_barrier(numbers, device):
            if has_gradients:
                release()
            updates.hooks.call.request("a fault")
            release()
            return numbers

        for has_gradients in (False, True):
            updates = train()
            updates.hooks.world_size = 2
            with patch.object(vote, "maximum", interrupted_barrier), pytest.raises(RoundInterrupted):
                updates.enter(2, StepState({"model": model}))
            assert updates.hooks.is_to_update.called == has_gradients
        assert [thread.name for thread in threading.enumerate()].count("perdure-transfer") == 1
        dist.destroy_process_group()
        """
    )
