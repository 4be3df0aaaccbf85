"""An agent's sample of a process that does not reply, and what it ignores when it compares stacks."""

import socket
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
import trio

from perdure.protocol.messages.controller_agent import SlotPhase, SlotState
from perdure.protocol.reports.stacks import Frame, RequestStacks
from perdure.worker_runtime.agent import stack_samples
from perdure.worker_runtime.agent.processes import fork_child, locating
from perdure.worker_runtime.agent.processes.rank_process import StacksRequest
from perdure.worker_runtime.agent.stack_samples import NO_GIL, NO_SPY, NO_THREAD, StackSamples, stack_of
from perdure.worker_runtime.rank.link import agent_link


@pytest.fixture
def silent():
    """Yield a stand-in for a process that never reads its socket, and the process's end of that socket."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    command = [sys.executable, "-c", "def load(): print(flush=True); input()\nload()"]
    with ours, theirs, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        beats = SimpleNamespace(words=[0] * 256)
        fields = {"sock": ours, "beats": beats, "stacks_request": StacksRequest(), "is_exiting": lambda: False}
        yield SimpleNamespace(slot="n0/0", pid=child.pid, trainer_pid=child.pid, **fields), theirs
        child.communicate(b"\n", 60)


def replies(process, phase, *names):
    found = []

    async def ask():
        machine = SimpleNamespace(
            slots={"n0/0": SimpleNamespace(after_function=None, state=SlotState("n0/0", 0, 1, phase))}
        )
        async with trio.open_nursery() as nursery:
            link = SimpleNamespace(send_unreliable=found.append)
            samples = StackSamples(SimpleNamespace(machine=machine, link=link, nursery=nursery), {"n0/0": process})
            for name in names:
                samples.answer(RequestStacks(name, all_threads=False))

    trio.run(ask)
    return [group for reply in found for group in reply.groups]


@pytest.fixture
def without_spy(monkeypatch):
    for module in (locating, stack_samples):
        monkeypatch.setattr(module, "find_spy", lambda: None)
    monkeypatch.setattr(stack_samples, "ANSWER_S", 0.01)


@pytest.mark.usefixtures("without_spy")
def test_repeated_commands_do_not_fill_the_socket_of_a_rank_that_does_not_read(silent):
    process, theirs = silent
    groups = replies(process, SlotPhase.RUNNING, "a", "a", "b") + replies(process, SlotPhase.RUNNING, "c")
    assert [(each.digest, each.trouble) for each in groups] == [(b"", f"{NO_GIL}; {NO_SPY}")] * 3
    theirs.recv(100)
    with pytest.raises(BlockingIOError):
        theirs.recv(100)


@pytest.mark.usefixtures("without_spy")
def test_a_starting_process_gets_no_message(silent):
    process, theirs = silent
    assert [each.trouble for each in replies(process, SlotPhase.STARTING, "a")] == [f"{NO_THREAD}; {NO_SPY}"]
    with pytest.raises(BlockingIOError):
        theirs.recv(100)


def test_an_error_does_not_end_the_agent(silent, monkeypatch):
    monkeypatch.setattr(locating, "find_spy", lambda: "/no/such/py-spy")
    [group] = replies(silent[0], SlotPhase.STARTING, "a")
    assert group.trouble == "could not be examined (FileNotFoundError in its agent)"


def test_the_fork_server_the_order_of_threads_and_own_threads_make_no_difference():
    script, own, start = (
        Frame("/train.py", 1, "train"),
        Frame(agent_link.__file__, 1, "f"),
        Frame(threading.__file__, 1, "run"),
    )
    library = Frame("/site-packages/loader.py", 1, "fetch")
    main, first, second = (library, script), (own, library, start), (script, start)
    forked = (*main, Frame(fork_child.__file__, 1, "_run_script"), Frame("<string>", 1, "<module>"))
    stack = stack_of([main, first, second], all_threads=True)
    assert stack == stack_of([forked, second, (own, start), first], all_threads=True)
    assert (stack.place, len(stack.threads)) == (script, 3)
