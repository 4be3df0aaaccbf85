"""Jobs whose data servers are away, while the metadata server keeps answering."""

import time

import pytest

from ..data_servers import data_servers as data_servers

NODES = ("n0", "n1")
TIMEOUTS = {"soft_timeout": 20, "hard_timeout": 21}
"""A read counts as blocked after about 15 s."""
TRAINER = """
import mmap
corpus = open(os.environ["CORPUS"], "rb", buffering=0)
tokens = mmap.mmap(corpus.fileno(), 0, prot=mmap.PROT_READ)

def read(round, step):
    offset = (2 * step + round.rank) << 20
    if round.rank == 0:
        tokens[offset]
    else:
        os.pread(corpus.fileno(), 1, offset)
    if step == 3:
        emit("stepped", round)

def read_index(round):
    if round.index > 0:
        tokens[-1]

run(read, enter=read_index)
"""


def test_a_failover_of_the_data_servers_costs_no_restart(data_servers, launch):
    job = launch(TRAINER, nodes=NODES, nproc=1, env={"CORPUS": str(data_servers.corpus)}, **TIMEOUTS)
    job.wait_round(0, "stepped")
    data_servers.stall()
    assert "reads are blocked on 2 nodes" in job.wait_log("file_system", "waiting for")["text"]
    outlasted_at = time.monotonic() + 2
    job.wait_for(lambda: time.monotonic() > outlasted_at or None, "the stall to outlast hard_timeout")
    data_servers.repair()
    job.wait_log("file_system", "answers again")
    assert job.finish() == 0
    job.assert_rounds(1)


@pytest.mark.release
def test_an_outage_under_a_mapped_file_is_waited_for(data_servers, launch):
    job = launch(TRAINER, nproc=1, env={"CORPUS": str(data_servers.corpus)}, respawn=True)
    job.wait_round(0, "stepped")
    data_servers.fail()
    assert "a file server" in job.wait_log("outage")["text"]
    assert "/dev/shm" in job.wait_log("recovered", "SIGBUS")["text"]
    job.signal_agent()
    job.wait_end()
