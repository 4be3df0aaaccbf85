"""Tests interrupting the training function, wherever its main thread is."""

import time

import pytest

from perdure.protocol.messages.agent_rank import Entered, Interrupt, Raised, Ready, Returned

from ..harness import trainer

PLACES = {
    "busy": "while True: pass",
    "tries": """
                while True:
                    try:
                        sum(range(100))
                    except Exception:
                        pass""",
    "sleep": "time.sleep(1000)",
    "lock": "lock = threading.Lock(); lock.acquire(); lock.acquire()",
    "event": "threading.Event().wait()",
    "join": "t = threading.Thread(target=time.sleep, args=(99,), daemon=True); t.start(); t.join()",
    "child": "import subprocess; subprocess.run(['sleep', '3'])",
    "select": "import select; select.select([], [], [])",
    "pipe": "os.read(os.pipe()[0], 1)",
    "queue": "import queue; queue.Queue().get()",
    "asyncio": "import asyncio; asyncio.run(asyncio.sleep(1000))",
}


@pytest.mark.parametrize("place", PLACES)
def test_interrupted_everywhere(place: str) -> None:
    with trainer(f"""
        @perdure.resilient
        def train(round):
            round.ping(1)
            if round.index == 0:
                {PLACES[place]}
            return "again"
        print(train())
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt(deadline_s=30)
        assert ready.fault is None
        assert ready.swallowed == ()
        assert not ready.in_collective
        assert ready.where.startswith("<string>:")
        rank.enter(1, port=ready.port)
        rank.expect(Entered)
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "again\n")


def test_an_import_is_never_cut_short() -> None:
    """torch cannot be imported again after a partial import. A slow import is logged."""
    with trainer("""
        from perdure.worker_runtime.rank.interrupts import interrupt_delivery
        interrupt_delivery.SLOW_IMPORT_S = 0.1
        import sys, tempfile
        folder = tempfile.TemporaryDirectory()
        with open(os.path.join(folder.name, "slow_to_import.py"), "w") as file:
            file.write("import __main__\\n__main__.until_named()\\nwhole = True")
        sys.path.insert(0, folder.name)

        @perdure.resilient
        def train(round):
            global current
            current = round
            import slow_to_import
            if round.index == 0:
                time.sleep(1000)
            return slow_to_import.whole
        def until_named():
            current.ping(1)
            while not current._call.remarks: time.sleep(0.01)
            time.sleep(0.3)  # further signals come
        print(train())
        folder.cleanup()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt()
        assert ready.fault is None
        rank.enter(1, port=ready.port)
        rank.expect(Entered)
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "True\n")
        (note,) = rank.notes
        assert "<string>:16 still imports slow_to_import, which is never interrupted" in note.text


def test_code_that_swallows_the_interrupt_is_logged() -> None:
    with trainer("""
        def work(round):
            round.ping(1); time.sleep(1000)
        def swallower(round):
            try:
                work(round)
            except BaseException:
                pass
        @perdure.resilient
        def train(round):
            swallower(round)
            time.sleep(1000)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt()
        assert ready.swallowed == ("<string>:8",)
        assert ready.where == "<string>:5"


def test_an_event_loop_that_stores_a_tasks_interrupt_is_not_blamed() -> None:
    with trainer("""
        import asyncio
        async def work(round):
            round.ping(1)
            while True: time.sleep(0.001)
        async def main(round):
            task = asyncio.create_task(work(round))
            await asyncio.sleep(1000)
        @perdure.resilient
        def train(round):
            if not round.index: asyncio.run(main(round))
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        rank.enter(1, port=rank.interrupt().port)
        rank.expect(Entered)
        rank.expect(Returned)
        assert rank.notes == []


def test_clean_up_in_finally_is_not_cut_short() -> None:
    with trainer("""
        @perdure.resilient
        def train(round):
            try:
                round.ping(1)
                time.sleep(1000)
            finally:
                time.sleep(0.3)
                print("cleaned", flush=True)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt()
        assert ready.swallowed == ()
        assert rank.finish(3)[:2] == (3, "cleaned\n")


def test_atomic_defers_interrupt_and_abort() -> None:
    with trainer("""
        @perdure.resilient(abort=[lambda: print("abort", flush=True)])
        def train(round):
            with round.atomic():
                with round.atomic():
                    round.ping(1)
                    while not round._call.wanted: time.sleep(0.001)
                    time.sleep(0.3)
                time.sleep(0.1)
                print("whole", flush=True)
            print("never")
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        began = time.monotonic()
        ready = rank.interrupt()
        assert time.monotonic() - began > 0.3
        assert ready.fault is None
        assert rank.finish(3)[1] == "whole\nabort\n"


def test_an_error_caused_by_an_interrupt_is_not_a_fault() -> None:
    with trainer("""
        @perdure.resilient
        def train(round):
            try:
                round.ping(1)
                time.sleep(1000)
            except BaseException:
                if round.index == 0: raise RuntimeError("connection closed by peer")
                sys.exit(1)
        train()
        """) as rank:
        rank.start()
        rank.wait_page(1)
        ready = rank.interrupt()
        assert ready.fault is None
        rank.enter(1, port=ready.port)
        rank.expect(Entered)
        rank.wait_page(1)
        assert rank.interrupt(1).fault is None


def test_interrupts_at_the_moment_of_return_and_raise() -> None:
    with trainer("""
        @perdure.resilient
        def train(round):
            end = time.monotonic() + round.index % 7 * 1e-4
            while time.monotonic() < end: pass
            if round.index % 2: raise ValueError
        train()
        """) as rank:
        ready = rank.expect(Ready)
        for index in range(150):
            rank.enter(index, port=ready.port)
            rank.expect(Entered)
            rank.send(Interrupt(index, "now"))
            message = rank.receive()
            while not isinstance(message, Ready):
                assert isinstance(message, Returned | Raised)
                message = rank.receive()
            ready = message
            assert ready.round == index
        assert rank.finish(5)[0] == 5


@pytest.mark.slow
def test_fifty_rounds_leak_nothing() -> None:
    with trainer("""
        import resource
        held = []
        @perdure.resilient
        def train(round):
            ballast = bytearray(50 << 20)
            rss = int(open("/proc/self/statm").read().split()[1]) * 4096 >> 20
            print(rss, len(os.listdir("/proc/self/fd")), threading.active_count(), flush=True)
            round.ping(1)
            if round.index % 2: raise MemoryError
            time.sleep(1000)
        train()
        """) as rank:
        ready = rank.expect(Ready)
        for index in range(50):
            rank.enter(index, port=ready.port)
            rank.expect(Entered)
            if index % 2:
                rank.expect(Raised)
                ready = rank.expect(Ready)
            else:
                rank.wait_page(1)
                ready = rank.interrupt(index)
        _, stdout, _ = rank.finish(1)
        rows = [[int(word) for word in line.split()] for line in stdout.splitlines()]
        memory, fds, threads = zip(*rows[2:], strict=True)
        assert len(rows) == 50
        assert max(memory) - min(memory) < 10
        assert len(set(fds)) == 1
        assert max(threads) <= min(threads) + 1


def test_the_functions_locals_are_freed_after_an_interrupt() -> None:
    """No frame that the interrupt saw may stay alive, because it would hold GPU memory until a garbage collection."""
    with trainer("""
        import gc, weakref
        gc.disable()
        class Tensor: pass
        seen = []
        def held():
            seen.append(weakref.ref(tensor := Tensor()))
            return tensor
        def step(round):
            tensor = held()
            round.ping(1)
            while round._call.wanted is None: pass
        def leave(round):
            tensor = held()
            with round.atomic(): step(round)
        @perdure.resilient
        def train(round):
            if round.index: return [ref() for ref in seen]
            leave(round)
        print(train())
        """) as rank:
        rank.start()
        rank.wait_page(1)
        rank.enter(1, port=rank.interrupt().port)
        rank.expect(Entered)
        rank.expect(Returned)
        assert rank.finish()[:2] == (0, "[None, None]\n")
