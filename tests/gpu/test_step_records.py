"""The records of steps on a GPU. The stream is held until the test sets a flag, so any wait for it would never end."""

import pytest

pytestmark = pytest.mark.stub


def test_no_step_waits_for_the_gpu_and_no_loss_from_after_the_abort_is_kept(run_on_gpus):
    run_on_gpus(
        """
        import ctypes
        from pathlib import Path
        from perdure.protocol.checkpoints import SaveId
        from perdure.protocol.messages.agent_rank import Enter
        from perdure.protocol.settings import Settings
        from perdure.worker_runtime.resume_check.check import RoundCheck
        from perdure.worker_runtime.resume_check.records import decode

        settings = Settings(save=os.getcwd())
        weight = torch.ones(1, device="cuda", requires_grad=True)
        optimizer = torch.optim.SGD([weight], lr=0.0)
        pinned = torch.zeros(1, dtype=torch.int32).pin_memory()
        may_run = ctypes.c_int32.from_address(pinned.data_ptr())
        reports = []

        def hold():
            may_run.value = 0
            assert ctypes.CDLL("libcuda.so.1").cuStreamWaitValue32_v2(None, ctypes.byref(may_run), 1, 0) == 0

        def release():
            assert not torch.cuda.current_stream().query()
            may_run.value = 1
            torch.cuda.synchronize()

        def begin(step, checkpoint):
            check = RoundCheck()
            enter = Enter(0, 0, 1, 0, 1, "", 0, "job", settings=settings)
            check.open(enter, lambda: settings, reports.append)
            check.begin(step, checkpoint)
            return check

        def train(value):
            batch = torch.full((1,), float(value), device="cuda")
            check.note_batch(batch)
            check.note_backward([weight * batch])
            optimizer.step()

        check = begin(0, None)
        hold()
        for step in range(1, 6):
            train(step)
            check.finish_record(step)
            check.follow_boundary(step)
            if step == 1:
                check.note_checkpoint(SaveId(1, 0, 0), "durable")
        train(6)
        release()
        hold()
        train(7)
        check.freeze()
        release()
        check.note_rescue(5)
        check.close()
        entries = decode(next(Path().glob(".perdure-steps/*")).read_bytes())
        losses = {entry.checkpoint.step: [step.losses for step in entry.steps] for entry in entries}
        assert losses == {1: [[2], [3]], 5: [[6]]}, (losses, reports)

        check = begin(1, SaveId(1, 0, 0))
        for step, value in ((2, 2.0001), (3, 4)):
            torch.cuda._sleep(50_000_000)
            train(value)
            check.finish_record(step)
        check.close()
        comparisons = [report.comparison.name for report in reports if hasattr(report, "comparison")]
        assert comparisons == ["CLOSE_LOSS", "OTHER_LOSS"], reports

        check = begin(0, None)
        hold()
        for step, value in enumerate((1, "nan", "nan"), 1):
            train(value)
            check.finish_record(step)
        assert check.latest_loss() is None
        release()
        check.close()
        assert (reports[-1].state.name, reports[-1].step) == ("APPLIED", 2), reports
        assert not any(isinstance(report, str) for report in reports), reports
        """
    )
