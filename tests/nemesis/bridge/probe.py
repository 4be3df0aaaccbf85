"""The callback with which the Bridge script writes the trace, waits at a moment, and fails on request.

The file `orders/aim` has a step and an index into PLACES. The ranks wait there, or at the next place if a restart has
skipped that one. They wait in the set-up while `orders/hold.enter` exists. They find these files through the site's
mount, so a stall also blocks the ranks that are waiting.
"""

import time
from pathlib import Path

from tests.integrations.megatron import bridge_template  # noqa: F401

# isort: split
import stubcuda
import torch.distributed as dist
from megatron.bridge.training.callbacks import Callback

import perdure
from perdure.worker_runtime.rank.rescue import risk_reporter
from tests.nemesis.bridge.schedule import PLACES, STEPS
from tests.nemesis.warm_starts import fork_helpers_of_rank
from tests.nemesis.workload import Trace, bits_of, fail_on_request, take_order
from tests.warm_spawn import warm_up_spawn

FOREVER_S = 3600
STATING_STEPS = 2
"""A round states its risk after this many steps. It would otherwise wait for longer than a training lasts."""


class Probe(Callback):
    """Create this before the process has threads or uses a GPU."""

    def __init__(self, trace_path, corpus_path):
        fork_helpers_of_rank()
        warm_up_spawn()
        risk_reporter.MOST_STEPS = STATING_STEPS
        self._trace = Trace(trace_path)
        self._corpus = Path(corpus_path)
        self._round = "none"
        """The last round in which this process has had a rank."""

    def on_data_init_start(self, context):
        if round := perdure.current_round():
            self._round = f"{round.attempt_id}/{round.index}"
            assert stubcuda.machine.stream_seed, "the streams of this job run in the fixed order"
        self._note("enter", context.state.train_state.step)
        while Path("orders", "hold.enter").exists():
            _idle()

    def on_train_step_start(self, context):
        self._corpus.read_bytes()  # the mock data set has no files
        # The model's own parameters are gathered only during the step.
        self._pass("begin", context.state.train_state.step + 1, bits_of(context.optimizer.get_parameters()))

    def on_train_step_end(self, context):
        self._pass("finish", context.state.train_state.step + 1)

    def on_eval_step_start(self, context):
        self._pass("evaluate", context.state.train_state.step)

    def on_train_end(self, context):
        step = context.state.train_state.step
        self._note("end", step + 1, bits_of(context.optimizer.get_parameters()))

    def on_return(self, rank):
        self._trace.write(self._round, rank, "return", STEPS)
        while _is_held("return", STEPS):
            time.sleep(0.02)

    def on_export(self):
        self._trace.write(self._round, 0, "export", STEPS)

    def _note(self, point, step, bits=""):
        self._trace.write(self._round, dist.get_rank(), point, step, bits)

    def _pass(self, place, step, bits=""):
        self._note(place, step, bits)
        _fail_on_request()
        while _is_held(place, step):
            _idle()


def _is_held(place, step):
    aim = tuple(map(int, Path("orders", "aim").read_text().split()))
    return (step, PLACES.index(place)) >= aim


def _idle():
    time.sleep(0.02)
    _fail_on_request()


def _fail_on_request():
    if take_order("hang"):
        time.sleep(FOREVER_S)  # with Megatron, a rank that executes Python is active
    fail_on_request("cuda")
