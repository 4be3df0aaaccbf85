"""Tests that an interrupt does not break running cleanup, imports, locks or the next round."""

import sys

import pytest

from perdure.protocol.messages.agent_rank import Entered, Raised, Returned
from perdure.worker_runtime.rank.interrupts import interrupt, interrupt_delivery, interrupter
from perdure.worker_runtime.rank.interrupts.safe_points import INTERRUPT_FILES, HoldReason

from ...mentions import Mentions
from ..harness import Rank, trainer

SOON_S = 4.5
"""Less than the grace period for cleanup."""


def _again(rank: Rank, port: int, index: int = 1) -> None:
    rank.enter(index, port=port)
    assert rank.expect(Entered) == Entered(index)


CLEAN_UPS = {
    "finally": """
            try: fail()
            finally: clean()""",
    "except": """
            try: fail()
            except RuntimeError: clean(); raise""",
    "exit": """
            with Cleaner(): fail()""",
    "group": """
            try: raise ExceptionGroup("all", [RuntimeError("connection closed by peer")])
            except* RuntimeError: clean(); raise""",
    "atomic": """
            try: fail()
            finally:
                with round.atomic(): clean()
                time.sleep(0.1)""",
    "coroutine": """
            async def run():
                try: fail()
                finally: clean()
            import asyncio; asyncio.run(run())""",
    "called": """
            def nested():
                try: {}["no such key"]
                except KeyError: clean()
            try: fail()
            finally: nested()""",
}


@pytest.mark.parametrize("kind", CLEAN_UPS)
def test_cleanup_after_a_peer_error_completes(kind: str) -> None:
    """The collective fails before the interrupt arrives."""
    with trainer(f"""
        def fail(): raise RuntimeError("connection closed by peer")
        def clean():
            current.ping(1)
            while not current._call.wanted: time.sleep(0.001)
            end = time.monotonic() + 0.3
            while time.monotonic() < end: time.sleep(0.001)
            print("clean", flush=True)
        class Cleaner:
            def __enter__(self): pass
            def __exit__(self, *error): clean()
        @perdure.resilient
        def train(round):
            global current
            current = round
            if round.index: return
            {CLEAN_UPS[kind]}
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt()
        assert ready.fault is None
        assert ready.swallowed == ()
        _again(rank, ready.port)
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "clean\n")
        assert rank.notes == []


@pytest.mark.parametrize("again", ["while True: time.sleep(0.001)", "time.sleep(1000)"])
def test_a_rank_that_ignores_a_peer_error_is_interrupted_soon(again: str) -> None:
    with trainer(f"""
        @perdure.resilient
        def train(round):
            round.ping(1)
            try:
                while not round._call.wanted: time.sleep(0.001)
                raise RuntimeError("connection closed by peer")
            except RuntimeError: pass
            {again}
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt(deadline_s=SOON_S).fault is None


def test_training_in_an_except_block_is_interrupted_soon() -> None:
    """A block in which steps advance is not cleanup."""
    with trainer("""
        @perdure.resilient
        def train(round):
            try: import no_such_module
            except ImportError:
                step = 0
                while True: step += 1; round.ping(step); time.sleep(0.001)
        try: 1 / 0
        except ZeroDivisionError: train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt(deadline_s=SOON_S).fault is None


def test_an_interrupt_does_not_cut_short_the_wait_before_a_fork() -> None:
    with trainer("""
        from perdure.protocol.host.forking import no_fork
        inside = threading.Event()

        @no_fork()
        def work():
            inside.set()
            time.sleep(0.5)
            inside.clear()

        @perdure.resilient
        def train(round):
            os.register_at_fork(after_in_child=lambda: os._exit(0))
            os.register_at_fork(after_in_parent=lambda: inside.is_set() and os.abort())
            threading.Thread(target=work).start()
            inside.wait(5)
            round.ping(1)
            os.fork()
            time.sleep(1000)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt().fault is None


def test_a_function_called_in_an_except_block_is_interrupted_soon() -> None:
    with trainer("""
        @perdure.resilient
        def train(round):
            round.ping(1)
            time.sleep(1000)
        try: 1 / 0
        except ZeroDivisionError: train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt(deadline_s=SOON_S).swallowed == ()


def test_a_finally_block_without_an_exception_completes() -> None:
    with trainer("""
        lock = threading.Lock()
        @perdure.resilient
        def train(round):
            assert lock.acquire(timeout=10), "held since the last round"
            try: len("work")
            finally:
                round.ping(1)
                if not round.index: time.sleep(0.3)
                lock.release()
            while not round.index: time.sleep(0.001)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt(deadline_s=SOON_S)
        assert ready.fault is None
        _again(rank, ready.port)
        rank.expect(Returned)
        assert rank.notes == []


def test_slow_cleanup_is_interrupted_and_logged() -> None:
    """The block is interrupted once, and the enclosing blocks then get their own grace period."""
    with trainer("""
        from perdure.worker_runtime.rank.interrupts import interrupt
        interrupt.UNWIND_GRACE_S = 3
        @perdure.resilient
        def train(round):
            if round.index:
                return
            try:
                try: raise RuntimeError("connection closed by peer")
                finally: round.ping(1); time.sleep(1000)
            finally:
                time.sleep(0.1)
                print("whole", flush=True)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt()
        assert ready.swallowed == ()
        _again(rank, ready.port)
        rank.expect(Returned)
        assert rank.finish()[1] == "whole\n"
        (note,) = rank.notes
        assert note.text == Mentions("<string>:12", "finally", "3 s", "round 0")


def test_repeated_swallowing_is_logged_and_destructors_complete() -> None:
    with trainer("""
        class Slow:
            def __del__(self):
                end = time.monotonic() + 0.1  # longer than the pause between two signals
                while time.monotonic() < end: len("busy")
        caught = 0
        def step(round):
            global caught
            try: round.ping(1); Slow(); time.sleep(1000)
            except BaseException: caught += 1
        @perdure.resilient
        def train(round):
            while caught < 3: step(round)
            print("caught", caught, flush=True)
            time.sleep(1000)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt().swallowed == ("<string>:11",)
        _, stdout, stderr = rank.finish(3)
        assert stdout == "caught 3\n"
        assert "RoundInterrupted" not in stderr, stderr


def test_a_function_called_while_a_module_is_imported_can_be_interrupted() -> None:
    with trainer("""
        import sys, tempfile
        folder = tempfile.TemporaryDirectory()
        with open(os.path.join(folder.name, "called_in_import.py"), "w") as file:
            file.write('''import perdure, time
        @perdure.resilient
        def train(round):
            round.ping(1)
            if not round.index: time.sleep(1000)
        train()'''.replace("\\n        ", "\\n"))
        sys.path.insert(0, folder.name)
        import called_in_import
        folder.cleanup()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt(deadline_s=SOON_S)
        _again(rank, ready.port)
        rank.expect(Returned)
        assert rank.finish()[0] == 0


LOGS = """
        import logging
        class Quiet:
            def write(self, text): return os.write(null, text.encode())
            def flush(self): pass
        null = os.open("/dev/null", os.O_WRONLY)
        log = logging.getLogger("job"); log.setLevel(logging.INFO); log.addHandler(logging.StreamHandler(Quiet()))
        import ctypes
        lines = ctypes.c_long()  # a plain global would count as changed by the set-up
        def other():
            while True: log.info("metrics"); lines.value += 1
"""


def test_the_handler_recognizes_the_frames_of_all_its_modules() -> None:
    functions = (interrupt.FunctionCall.run, interrupt_delivery.InterruptDelivery.deliver, interrupter.signal_again)
    assert {function.__code__.co_filename for function in functions} == INTERRUPT_FILES


def test_time_spent_suspended_does_not_count_as_waiting_for_a_lock() -> None:
    standstill = interrupt_delivery.Standstill()
    frame = (lambda: sys._getframe())()  # it stays at one instruction

    def is_taken_for_blocked(now: float) -> bool:
        standstill.observe(frame, now, is_new_signal=True)
        return standstill.is_blocked(HoldReason.TAKES_LOCK)

    assert not any(map(is_taken_for_blocked, (1.0, 1.001, 1.002, 1.003, 3.0)))
    assert any(is_taken_for_blocked(3.0 + 0.05 * look) for look in range(20))


def test_a_standard_library_lock_is_never_leaked() -> None:
    """Another thread contends for the lock. The write releases the GIL, so signals arrive while the lock is held."""
    with trainer(f"""
        {LOGS}
        threading.Thread(target=other, daemon=True).start()
        @perdure.resilient
        def train(round):
            before, end = lines.value, time.monotonic() + 20
            while lines.value < before + 2:
                assert time.monotonic() < end, "the other thread is stuck"
                time.sleep(0.001)
            round.ping(1)
            while True: log.info("step")
        train()
        """) as rank:
        rank.start()
        for index in range(12):
            rank.wait_page(1)
            ready = rank.interrupt(index)
            assert ready.fault is None
            _again(rank, ready.port, index + 1)
        rank.wait_page(1)
        assert [note.text for note in rank.notes if note.level != "info"] == []


def test_the_deferral_for_a_possible_lock_is_bounded() -> None:
    with trainer("""
        from perdure.worker_runtime.rank.interrupts import interrupt_delivery
        interrupt_delivery.HOLD_LIMIT_S = 0.2
        class Endless:
            def __enter__(self):
                while True: current.ping(1); os.getpid()
            def __exit__(self, *error): pass
        @perdure.resilient
        def train(round):
            global current
            current = round
            if round.index == 0:
                with Endless(): pass
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        _again(rank, rank.interrupt(deadline_s=SOON_S).port)
        rank.expect(Returned)
        (note,) = rank.notes
        assert note.text == Mentions("0.2 s", "lock")
        assert note.text.endswith("<string>:8")


def test_a_replaced_signal_handler_is_logged_and_another_signal_is_used() -> None:
    with trainer("""
        import signal
        def theirs(number, frame): pass
        def ours(): return [n for n in signal.valid_signals() if "_on_signal" in str(signal.getsignal(n))]
        @perdure.resilient
        def train(round):
            global taken
            if round.index == 0:
                (taken,) = ours()
                signal.signal(taken, theirs)
                round.ping(1)
                while round._call.kicks < 3: time.sleep(0.001)
                raise ValueError
            if round.index == 1:
                signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
                raise ValueError
            round.ping(1)
            if round.index == 2: time.sleep(1000)
        train()
        print(signal.getsignal(taken) is theirs, ours())
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt()
        assert "now has the handler <function theirs" in rank.notes[0].text
        _again(rank, ready.port, 1)
        rank.expect(Raised)
        _again(rank, rank.expect_ready().port, 2)
        rank.wait_page(1)
        _again(rank, rank.interrupt(2, deadline_s=SOON_S).port, 3)
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "True []\n")


def test_a_data_loader_that_waits_for_its_workers_can_be_used_in_the_next_round() -> None:
    """The loader is created outside the function. Its workers wait for a flag, which blocks its next epoch."""
    with trainer(
        """
        from torch.utils.data import DataLoader
        slow = torch.zeros(1).share_memory_()
        class Numbers:
            def __len__(self): return 8
            def __getitem__(self, index):
                while slow and index > 3: time.sleep(0.01)
                return index
        loader = DataLoader(Numbers(), num_workers=2, persistent_workers=True, multiprocessing_context="fork")
        @perdure.resilient
        def train(round):
            slow[0] = not round.index
            if not round.index:
                batches = iter(loader)
                for _ in range(4): next(batches)
                round.ping(1)
                iter(loader)
            return [int(batch) for batch in loader]
        print(train())
        """,
        torch=True,
    ) as rank:
        rank.start()
        rank.wait_page(1)
        _again(rank, rank.interrupt().port)
        rank.expect(Returned)
        code, stdout, _ = rank.finish()
        assert (code, stdout) == (0, f"{list(range(8))}\n")


@pytest.mark.parametrize("handler", ["except ValueError: pass", "except BaseException: raise"])
def test_a_signal_while_the_interrupt_drops_a_loops_iterator_blames_nobody(handler: str) -> None:
    """Python hides the exception from the code that it runs while it unwinds a frame."""
    with trainer(f"""
        class Batches:
            def __iter__(self): return self
            def __next__(self): return 1
            def __del__(self):
                end = time.monotonic() + 0.2  # longer than the pause between two signals
                while time.monotonic() < end: len("busy")
        @perdure.resilient
        def train(round):
            for _ in Batches():
                try: round.ping(1); time.sleep(1000)
                {handler}
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt().swallowed == ()
        assert rank.notes == []


def test_an_interrupt_that_python_discards_blames_nobody() -> None:
    with trainer("""
        import weakref
        class Watched: pass
        def linger(reference):
            round.ping(1); time.sleep(1000)
        @perdure.resilient
        def train(given):
            global round
            round = given
            watched = Watched()
            reference = weakref.ref(watched, linger)
            del watched
            time.sleep(1000)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt().swallowed == ()


@pytest.mark.parametrize(
    "statement",
    [
        "with contextlib.suppress(BaseException): work(round)",
        "try: work(round)\n                except BaseException as error: last_error = error",
    ],
    ids=["suppressed", "stored"],
)
def test_a_loop_that_suppresses_or_stores_the_interrupt_is_logged(statement: str) -> None:
    with trainer(f"""
        import contextlib
        def work(round):
            round.ping(1); time.sleep(1000)
        @perdure.resilient
        def train(round):
            for _ in range(5):
                {statement}
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        assert rank.interrupt().swallowed == ("<string>:10",)
