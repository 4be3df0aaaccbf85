"""tiny_bridge.py, or tiny_megatron_lm.py if there are `arguments`, with something that outlives the training.

graph: capture a CUDA graph in the training, and keep it. With "collective", it contains an all-reduce. With "local", it
    does not, and the script replays it at its end. "hidden" is like "collective", but perdure never resets it.
keeps_group: do not destroy the process group, like Megatron-LM's own scripts.
hangs: the last rank blocks in Bridge's `destroy_process_group`.

As many scripts do, this one destroys the process group if `pretrain()` has left one.
"""

import json
import runpy
import sys
import threading
from pathlib import Path

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
import torch.distributed as dist
from torch.distributed import destroy_process_group

from perdure.worker_runtime.training import last_graphs

kept = {}


def capture(kind):
    total = torch.ones(4, device="cuda")
    dist.all_reduce(total)  # NCCL connects here
    total.fill_(1)
    torch.cuda.synchronize()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, capture_error_mode="thread_local"):
        total.add_(1)
        if kind != "local":
            dist.all_reduce(total)
    kept.update(graph=graph, total=total)


def hang_on_the_last_rank(group=None):
    if group is None and dist.get_rank() == dist.get_world_size() - 1:
        threading.Event().wait()
    destroy_process_group(group)


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    kind = given.pop("graph", None)
    report = tiny_bridge.Faults.report

    def report_and_capture(self, word, context):
        report(self, word, context)
        if word == "begin" and kind:
            capture(kind)

    tiny_bridge.Faults.report = report_and_capture
    keeps_group = given.pop("keeps_group", False)
    if kind != "collective":
        last_graphs.BLOCKED_S = 1000  # not even a busy machine then passes for a blocked shutdown
    if given.pop("hangs", False):
        dist.destroy_process_group = hang_on_the_last_rank
    if "arguments" in given:
        runpy.run_path(str(Path(__file__).with_name("tiny_megatron_lm.py")), run_name="__main__")
    else:
        tiny_bridge.main(given)
    if dist.is_initialized() and not keeps_group:
        destroy_process_group()
    if kind == "local":
        kept["graph"].replay()
        assert kept["total"].tolist() == [2] * 4
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps({"word": "exported"}) + "\n")
