"""A task runs exactly once, whether or not a thread can be started."""

import threading

from perdure.protocol.host.threads import InlineFallbackExecutor


def test_a_task_that_ran_inline_is_not_run_again_by_a_later_thread() -> None:
    done_by: list[threading.Thread] = []
    with InlineFallbackExecutor(1) as threads:
        usual = threading.stack_size(1 << 60)  # too large, so starting a thread fails
        try:
            threads.submit(lambda: done_by.append(threading.current_thread())).result(0)
        finally:
            threading.stack_size(usual)
        assert threads.submit(threading.current_thread).result(120) is not threading.current_thread()
    assert done_by == [threading.current_thread()]
