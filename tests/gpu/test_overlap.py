"""Copies from a GPU that overlap the next step. The side stream waits for a flag that the test sets."""

import pytest

# On a real GPU, the first launch of a kernel may wait for all streams while CUDA loads it, and so for the held stream.
pytestmark = pytest.mark.stub

HEAD = """
        import ctypes
        from perdure.checkpoint_io.saving import overlap, staging_buffer
        from perdure.checkpoint_io.saving.saver import Saver
        from perdure.checkpoint_io.settings import CheckpointSettings
        from perdure.checkpoint_io.state.round_context import RoundContext
        from pathlib import Path

        settings = CheckpointSettings("n0", local="local", save="durable", non_persistent_save_interval=1)
        saver = Saver(settings, lambda report: None, print)
        saver.begin(RoundContext(0, 1, 7, 0))
        w, mean = torch.rand(1 << 18, device="cuda:2"), torch.rand(1 << 18, device="cuda:2")
        launch = staging_buffer.StagingBuffer.launch
        with torch.cuda.device(w.device):
            pinned = torch.zeros(1, dtype=torch.int32).pin_memory()
        may_copy = ctypes.c_int32.from_address(pinned.data_ptr())

        def release():
            may_copy.value = 1

        def held_launch(self, tensors):
            if list(tensors) == ["w"]:
                stream = ctypes.c_void_p(self._streams[w.device].cuda_stream)
                error = ctypes.CDLL("libcuda.so.1").cuStreamWaitValue32_v2(stream, ctypes.byref(may_copy), 1, 0)
                assert error == 0, f"the side stream is not held: CUDA error {error}"
            return launch(self, tensors)

        staging_buffer.StagingBuffer.launch = held_launch

        def save(step):
            may_copy.value = 0
            expected = [each.cpu().numpy().tobytes() for each in (w, mean)]
            saving = saver.save(step, {"w": w, "mean": mean})
            mean.data.add_(w.mean()).sum().item()  # the forward pass
            return saving, expected

        def check(saving, expected):
            assert saving.wait(60) and not saving.failures, f"step {saving.step} is not saved: {saving.failures}"
            data = b"".join(path.read_bytes() for path in Path("local").glob(f"iter_{saving.step:07}*/*"))
            assert all(tensor in data for tensor in expected), f"step {saving.step} has other bytes"

        saver.before_update()
        for step in range(1, overlap.TRIALS + 1):
            check(*save(step))
            saver.before_update()
            w.add_(1)
        saving, expected = save(10)
        assert not saver.pipeline.overlap._copy.is_read, "the copy of step 10 does not overlap"
"""


@pytest.mark.usefixtures("each_allocator")
def test_the_update_waits_for_the_side_stream_and_a_changed_tensor_is_not_saved(run_on_gpus, gpus):
    run_on_gpus(
        HEAD
        + """
        query = torch.cuda.Event.query
        torch.cuda.Event.query = lambda event: release() or query(event)
        saver.before_update()
        torch.cuda.Event.query = query  # otherwise a wait for the previous copy would release the next one
        w.add_(1)
        check(saving, expected)

        saving, expected = save(11)
        w.untyped_storage().resize_(0)
        reused = [torch.zeros_like(mean) for _ in range(20)]  # would overwrite the memory if the allocator reused it
        torch.cuda.current_stream(mean.device).synchronize()
        release()
        check(saving, expected)

        w = torch.rand_like(mean)
        saving, _ = save(12)
        w.data[77777] += 1
        torch.cuda.current_stream(w.device).synchronize()  # otherwise the side stream could read `w` before the change
        release()
        saver.before_update()
        assert saving.wait(60), "step 12 has neither failed nor been saved"
        assert "has changed 'w'" in str(saving.failures), f"the change is not noticed: {saving.failures}"
        assert not list(Path("local").glob("iter_0000012*")), "the failed checkpoint has left files"
        check(*save(13))
        saver.close()
        """
    )
    assert [call["gpu"] for call in gpus.calls("context")] == [2]


def test_a_device_that_fails_during_the_copy_fails_the_checkpoint(run_on_gpus):
    run_on_gpus(
        HEAD
        + """
        machine.lost(2)
        saver.report_pending()
        assert "CUDA error" in str(saving.failures), saving.failures
        saver.close()
        os._exit(0)  # torch aborts when it frees a tensor that a side stream of the failed device has read
        """
    )
