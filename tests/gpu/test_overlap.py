"""Copies from a simulated GPU that overlap the next step. A kernel that waits for the test holds the side stream."""

import pytest

pytestmark = pytest.mark.slow

HEAD = """
        import threading
        from perdure.checkpoint_io.saving import image, overlap
        from perdure.checkpoint_io.saving.saver import Saver
        from perdure.checkpoint_io.settings import CheckpointSettings
        from perdure.checkpoint_io.state.round_context import RoundContext
        from pathlib import Path

        settings = CheckpointSettings("n0", local="local", save="durable", non_persistent_save_interval=1)
        saver, may_copy = Saver(settings, lambda report: None, print), threading.Event()
        saver.begin(RoundContext(0, 1, 7, 0))
        w, mean = torch.rand(1 << 18, device="cuda:2"), torch.rand(1 << 18, device="cuda:2")
        launch = image.StagingBuffer.launch

        def held_launch(self, tensors):
            if list(tensors) == ["w"]:
                self._streams[w.device].launch(may_copy.wait)
            return launch(self, tensors)

        image.StagingBuffer.launch = held_launch

        def save(step):
            may_copy.clear()
            expected = [each.cpu().numpy().tobytes() for each in (w, mean)]
            saving = saver.save(step, {"w": w, "mean": mean})
            mean.data.add_(w.mean()).sum().item()  # the forward pass
            return saving, expected

        def check(saving, expected):
            assert saving.wait(60) and not saving.failures, saving.failures
            data = b"".join(path.read_bytes() for path in Path("local").glob(f"iter_{saving.step:07}*/*"))
            assert all(each in data for each in expected)

        saver.before_update()
        for step in range(1, overlap.TRIALS + 1):
            check(*save(step))
            saver.before_update()
            w.add_(1)
        saving, expected = save(10)
        assert not saver._overlap._copy.is_read
"""


def test_the_update_waits_for_the_side_stream_and_a_changed_tensor_is_not_saved(run_script, machine):
    run_script(
        HEAD
        + """
        query = torch.cuda.Event.query
        torch.cuda.Event.query = lambda event: may_copy.set() or query(event)
        saver.before_update()
        w.add_(1)
        check(saving, expected)

        saving, expected = save(11)
        synchronize = torch.cuda.Stream.synchronize
        torch.cuda.Stream.synchronize = lambda stream: (stream.idle or may_copy.set(), synchronize(stream))
        w.untyped_storage().resize_(0)
        may_copy.set()
        check(saving, expected)

        w = torch.rand_like(mean)
        saving, _ = save(12)
        w.data[77777] += 1
        saver.before_update()
        assert saving.wait(60) and "has changed 'w'" in str(saving.failures)
        assert not list(Path("local").glob("iter_0000012*"))
        check(*save(13))
        saver.close()
        """
    )
    assert [call["gpu"] for call in machine.calls("context")] == [2]


def test_a_device_that_fails_during_the_copy_fails_the_checkpoint(run_script):
    run_script(
        HEAD
        + """
        machine.lost(2)
        saver.report_pending()
        assert "unspecified launch failure" in str(saving.failures)
        saver.close()
        """
    )
