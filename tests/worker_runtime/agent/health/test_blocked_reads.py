"""Which waits of real processes count as blocked reads. The clock is passed in."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from perdure.protocol.reports.probes import READ_BLOCKED_S, UNKNOWN_FILE
from perdure.worker_runtime.agent.directory_probes import probe
from perdure.worker_runtime.agent.health.blocked_reads import ReadWatch, find_waits
from perdure.worker_runtime.agent.processes.tree import read_entry

from ....faults.data_servers import data_servers as data_servers
from ....nemesis.waiting import wait_until

READ = "os.read(file, 8)"
PAGE_FAULT = "mmap.mmap(file, 4096, prot=mmap.PROT_READ)[0]"


@contextmanager
def rank_whose_worker_runs(statement, path):
    """Yield the keys of the ranks. A thread of the only one's child runs `statement` on the open file `path`."""
    source = f"""
import mmap, os, sys, threading
def work():
    file = os.open({str(path)!r}, os.O_RDWR)
    print(flush=True)
    {statement}
if os.fork():
    os.wait()
else:
    threading.Thread(target=work).start()
"""
    with subprocess.Popen([sys.executable, "-S", "-c", source], stdout=subprocess.PIPE, process_group=0) as rank:
        try:
            rank.stdout.readline()
            yield [read_entry(rank.pid).key]
        finally:
            os.killpg(rank.pid, signal.SIGKILL)


def sample(watch, ranks, now):
    return trio.run(watch.sample, ranks, now)


def await_wait(ranks, other_than=frozenset()):
    """Return the waits once they have settled, because a starting thread has short ones."""
    seen = [None]

    def has_settled():
        seen.append(find_waits(ranks))
        return seen[-1] and seen[-1] != other_than and seen[-3:] == [seen[-1]] * 3

    wait_until(has_settled, "a wait of the worker")
    return seen[-1]


@pytest.mark.parametrize("statement", [READ, PAGE_FAULT])
def test_a_stall_of_the_data_servers_escapes_the_probe_but_blocks_a_read(data_servers, statement):
    data_servers.stall()
    watch = ReadWatch()
    with rank_whose_worker_runs(statement, data_servers.corpus) as ranks:
        await_wait(ranks)
        probe(str(data_servers.corpus.parent))
        assert sample(watch, ranks, 0.0) is None
        assert sample(watch, ranks, READ_BLOCKED_S - 1) is None
        file = sample(watch, ranks, READ_BLOCKED_S)
        data_servers.repair()
        wait_until(lambda: not find_waits(ranks), "the end of the read")
        assert sample(watch, ranks, READ_BLOCKED_S + 1) is None
    assert file == (str(data_servers.corpus) if statement == READ else UNKNOWN_FILE)


def test_an_open_that_waits_for_the_read_of_another_process_is_blocked_too(data_servers):
    data_servers.stall()
    watch = ReadWatch()
    with rank_whose_worker_runs(READ, data_servers.corpus) as readers:
        await_wait(readers)
        with rank_whose_worker_runs(f"os.open({str(data_servers.corpus)!r}, os.O_RDONLY)", os.devnull) as ranks:
            await_wait(ranks)
            files = [sample(watch, ranks, now) for now in (0.0, READ_BLOCKED_S)]
            data_servers.repair()
    assert files == [None, str(data_servers.corpus)]


@pytest.fixture
def fifo(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    return tmp_path / "fifo"


def test_a_wait_for_a_named_pipe_does_not_count(fifo):
    watch = ReadWatch()
    with rank_whose_worker_runs(READ, fifo) as ranks:
        await_wait(ranks)
        assert [sample(watch, ranks, now) for now in (0.0, 100.0)] == [None, None]


def test_the_next_read_with_the_same_arguments_is_another_wait(fifo):
    with rank_whose_worker_runs("buffer = bytearray(1)\n    while os.readv(file, [buffer]): pass", fifo) as ranks:
        first = await_wait(ranks)
        fifo.write_bytes(b"1")
        assert await_wait(ranks, other_than=first).isdisjoint(first)


def test_a_stopped_process_is_in_no_page_fault(fifo):
    with rank_whose_worker_runs("while True: pass", fifo) as ranks:
        ((pid, _),) = ranks
        worker = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        os.kill(worker, signal.SIGSTOP)
        threads = list(Path(f"/proc/{worker}/task").iterdir())
        wait_until(lambda: all(") T " in (thread / "stat").read_text() for thread in threads), "the stop")
        assert find_waits(ranks) == set()
