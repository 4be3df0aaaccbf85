"""The GPU, and not the text of an error, decides whether the GPU has failed."""


def test_the_gpu_is_asked_for_a_sticky_error(run_on_gpus):
    run_on_gpus(
        """
        import contextlib, threading
        from unittest import mock
        from perdure.worker_runtime.collectives import sticky_errors
        from perdure.worker_runtime.collectives.devices import devices_with_context
        from perdure.worker_runtime.rank.failure import FaultFactory

        def fault_of(text):
            return FaultFactory("n0/0", 1).exception(RuntimeError(text), 0, 0)

        assert fault_of("CUDA error: invalid argument").has_failed_device, "without a context, the text decides"
        assert not torch.cuda.is_initialized()

        last = torch.cuda.device_count() - 1
        zero = torch.zeros(1, device=last)
        with mock.patch.object(sticky_errors, "_query", lambda devices: threading.Event().wait()):
            assert fault_of("CUDA error: invalid argument").has_failed_device, "without an answer, the text decides"
        sticky_errors.ANSWER_S = 60
        assert not fault_of("CUDA error: invalid argument").has_failed_device
        assert fault_of("CUDA error: uncorrectable ECC error encountered").has_failed_device
        assert devices_with_context() == [last]

        with contextlib.suppress(RuntimeError):
            torch._assert_async(zero)
            zero.item()
        fault = fault_of("the kernel has returned status 7")
        assert fault.has_failed_device and "device-side assert" in fault.message, fault
        os._exit(0)
        """
    )
