"""tiny_bridge.py, or tiny_megatron_lm.py if there are `arguments`, which reports the connections of its gloo groups.

loses_peer: once, a rank dies while the other waits for it to connect in Megatron's data-parallel gloo group.
"""

import json
import os
import runpy
import signal
import socket
import sys
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch.distributed as dist
from megatron.core import parallel_state

from perdure.worker_runtime.collectives import gloo

DATA = "DATA_PARALLEL_GROUP_GLOO"
gloo.test_listeners = {}
"""The inode of each group's listener, by its description. perdure would notice the change of a script's global."""


def noting_listener(*args, new_group=dist.new_group, **kwargs):
    before = set(gloo._listeners)
    group = new_group(*args, **kwargs)
    for inode in gloo._listeners - before:
        gloo.test_listeners[kwargs["group_desc"]] = inode
    return group


def connections(listener):
    sockets, epolls = gloo._fds()
    watched = next(each.values() for each in map(gloo._watched_by, epolls) if listener in each.values())
    return sum(inode in watched for _, inode in sockets if inode != listener)


def lose_peer(own_group):
    """Of two ranks on one host, gloo lets the one with the lower port, in network byte order, wait for the other."""
    fd = next(fd for fd, inode in gloo._fds()[0] if inode == gloo.test_listeners[DATA])
    with socket.socket(fileno=os.dup(fd)) as listener:
        port = socket.htons(listener.getsockname()[1])
    ports = [None, None]
    dist.all_gather_object(ports, port, own_group)
    if port == max(ports):
        dist.barrier(own_group)
        Path("lost").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    work = dist.barrier(parallel_state.get_data_parallel_group_gloo(), async_op=True)
    with suppress(RuntimeError):  # the peer dies only once this rank has waited for it in vain
        work.wait(timedelta(seconds=0.5))
    dist.barrier(own_group)
    work.wait()


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    loses_peer = given.pop("loses_peer", False)
    report = tiny_bridge.Faults.report

    def report_connections(self, word, context):
        report(self, word, context)
        own_group = parallel_state.create_group(backend="gloo", group_desc="own")
        counts = {name: connections(inode) for name, inode in gloo.test_listeners.items()}
        with open("reports.jsonl", "a") as file:
            file.write(json.dumps({"word": f"gloo_at_{word}", "connections": counts}) + "\n")
        if loses_peer and not Path("lost").exists():
            lose_peer(own_group)

    tiny_bridge.Faults.report = report_connections
    dist.new_group = noting_listener
    if "arguments" in given:
        runpy.run_path(str(Path(__file__).with_name("tiny_megatron_lm.py")), run_name="__main__")
    else:
        tiny_bridge.main(given)
