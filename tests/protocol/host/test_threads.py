"""A task is done once, with a thread or without."""

import threading

from perdure.protocol.host.threads import ThreadsIfAny


def test_a_task_that_got_no_thread_is_not_done_again_by_a_later_one() -> None:
    done_by: list[threading.Thread] = []
    with ThreadsIfAny(1) as threads:
        usual = threading.stack_size(1 << 60)  # no machine has room for that
        try:
            threads.submit(lambda: done_by.append(threading.current_thread())).result(0)
        finally:
            threading.stack_size(usual)
        assert threads.submit(threading.current_thread).result(120) is not threading.current_thread()
    assert done_by == [threading.current_thread()]
