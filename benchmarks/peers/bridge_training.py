"""The training of bridge_faults.py: a GPT with bf16 and dropout. The script does not know its launcher.

Like Bridge's own launch scripts, it imports the installed Bridge, and reads RANK to print the configuration once.

Each of two tensor-parallel ranks has half of the 29 million parameters, and so 206 MB of state. That layout and the
tiny batches leave the stub the least to compute for so much state.

The only argument is a JSON object:

blocks: the fields of Bridge's configuration by block, such as {"ft": {"enable_ft_package": true}}
faults: pairs of a step and a kind of fault. Each happens once, in the forward pass of rank 1.
checked_steps: further steps after which the ranks report a digest of their state
has_old_nvrx: whether the restarts in process are those of NVRx 0.7.0, which need two repairs

While the file `hold` exists, a started training reports a digest after its first new step, and then waits.
"""

import hashlib
import importlib
import json
import os
import signal
import sys
import time
import traceback
from pathlib import Path

import stubcuda
import torch
from events import Events
from megatron.bridge.models.gpt_provider import GPTModelProvider, local_layer_spec
from megatron.bridge.recipes.common import _pretrain_common
from megatron.bridge.training import config as bridge
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.bridge.training.state import GlobalState
from megatron.bridge.utils.common_utils import get_rank_safe
from megatron.core.datasets.gpt_dataset import MockGPTLowLevelDataset

EVENTS = Path("events.jsonl")
HOLD = Path("hold")
FAILING_RANK = 1
"""This rank also reports the steps. The collectives keep the other rank within the same step."""
GPU_BUSY_NS = 150_000_000
"""In each step, the GPU is busy for so long without using a core. That leaves CPU time to the checkpoint writers."""
SEQUENCE_LENGTH = 4
VOCABULARY = 4096
OPTIONAL_BLOCKS = {"ft": bridge.FaultToleranceConfig, "inprocess_restart": bridge.InProcessRestartConfig}


def earlier_events(kind: str) -> list[dict]:
    *lines, _ = EVENTS.read_text().split("\n")
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def digest_of(optimizer) -> str:
    """Return a digest of this rank's master weights and Adam's moments. After a step, they reflect all other state."""
    digest = hashlib.sha1(usedforsecurity=False)
    for part in optimizer.chained_optimizers:
        for weight in (each for group in part.optimizer.param_groups for each in group["params"]):
            moments = part.optimizer.state[weight]
            for tensor in (weight, moments["exp_avg"], moments["exp_avg_sq"]):
                digest.update(tensor.detach().cpu().numpy())
    return digest.hexdigest()


def remove_unfinished_local_checkpoints(directory: str | None) -> None:
    """NVRx cannot save a step again if a fault has left its unfinished file."""
    if directory is not None:
        for path in Path(directory).glob("*/*.dirty.pt"):
            path.unlink(missing_ok=True)


class Probe(Callback):
    """Reports the progress, and injects the faults."""

    def __init__(self, faults: list[tuple[int, str]], checked_steps: list[int]) -> None:
        self._events = Events(EVENTS)
        self._all_faults = faults
        self._checked_steps = checked_steps
        self._coming_faults: list[tuple[int, str]] = []
        self._held_step: int | None = None

    def _emit(self, kind: str, **fields: object) -> None:
        self._events.emit(kind, rank=torch.distributed.get_rank(), node=os.environ["STUBCUDA_NODE"], **fields)

    def on_train_start(self, context) -> None:
        remove_unfinished_local_checkpoints(context.state.cfg.checkpoint.non_persistent_local_ckpt_dir)
        self._coming_faults = self._all_faults[len(earlier_events("fault")) :]
        first_new_step = 1 + max((event["step"] for event in earlier_events("step")), default=0)
        self._held_step = first_new_step if HOLD.exists() else None
        self._emit("start", step=context.state.train_state.step)

    def on_train_step_end(self, context) -> None:
        step = context.state.train_state.step + 1
        torch.cuda.synchronize()
        if torch.distributed.get_rank() == FAILING_RANK:
            self._emit("step", step=step)
        if step != self._held_step and step not in self._checked_steps:
            return
        self._emit("digest", step=step, digest=digest_of(context.optimizer))
        while HOLD.exists():
            time.sleep(0.02)
        self._emit("released")

    def inject_due_fault(self, step: int) -> None:
        if torch.distributed.get_rank() != FAILING_RANK or not self._coming_faults or HOLD.exists():
            return
        due_step, fault = self._coming_faults[0]
        if step < due_step:
            return
        HOLD.touch()
        self._emit("fault", fault=fault, step=step)  # the benchmark removes a node, and sends a preemption's signal
        if fault == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if fault == "exception":
            raise RuntimeError("an injected fault")
        if fault == "port":
            stubcuda.machine.port_down(os.environ["STUBCUDA_NODE"])
        while fault in ("hang", "node"):  # like a loader that polls an empty queue, which every system can interrupt
            time.sleep(0.05)


def configuration(blocks: dict[str, dict[str, object]]) -> bridge.ConfigContainer:
    config = _pretrain_common()
    config.model = GPTModelProvider(
        num_layers=2,
        hidden_size=1024,
        num_attention_heads=4,
        seq_length=SEQUENCE_LENGTH,
        vocab_size=VOCABULARY,
        tensor_model_parallel_size=2,
        transformer_impl="local",
        transformer_layer_spec=local_layer_spec,
        masked_softmax_fusion=False,
        cross_entropy_loss_fusion=False,
        gradient_accumulation_fusion=False,
        persist_layer_norm=False,
    )
    config.tokenizer = bridge.TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=VOCABULARY - 1)
    config.dataset.seq_length = SEQUENCE_LENGTH
    config.dataset.split = "1,1,1"
    config.dataset.num_workers = 0
    config.dataset.persistent_workers = False
    config.dataset.skip_getting_attention_mask_from_dataset = False
    config.train.train_iters = 1000  # the benchmark ends each job earlier
    config.train.global_batch_size = 1
    config.train.micro_batch_size = 1
    config.scheduler.lr_warmup_iters = 2
    config.validation.eval_iters = 0
    config.logger.tensorboard_dir = None
    config.checkpoint.save = config.checkpoint.load = os.path.abspath("checkpoints")
    for name, fields in blocks.items():
        if name in OPTIONAL_BLOCKS:
            setattr(config, name, OPTIONAL_BLOCKS[name]())
        block = getattr(config, name)
        for field, value in fields.items():
            assert hasattr(block, field), f"{name}.{field}"
            setattr(block, field, value)
    return config


def exit_at_once(*error) -> None:
    """Do what ft_launcher's exception hook does in a job with `ft`."""
    traceback.print_exception(*error, file=sys.__stderr__)
    os._exit(1)


def repair_in_process_shutdown() -> None:
    """NVRx 0.7.0 enters a lost node's ranks into its last barrier as bytes, so the survivor stays for two minutes."""
    store = importlib.import_module("nvidia_resiliency_ext.inprocess.store").StoreMixin
    as_bytes = store.get_initial_ranks
    store.get_initial_ranks = lambda self, ranks: [int(rank) for rank in as_bytes(self, ranks)]


def main() -> None:
    options = json.loads(sys.argv[1])
    if options["has_old_nvrx"]:
        sys.excepthook = exit_at_once
        repair_in_process_shutdown()
    probe = Probe(options["faults"], options["checked_steps"])

    def forward(state: GlobalState, data_iterator, model, return_schedule_plan: bool = False):
        torch.cuda._sleep(GPU_BUSY_NS)
        result = forward_step(state, data_iterator, model, return_schedule_plan=return_schedule_plan)
        probe.inject_due_fault(state.train_state.step + 1)
        return result

    MockGPTLowLevelDataset.size = 60  # 100,000 documents take seconds to draw
    config = configuration(options["blocks"])
    if get_rank_safe() == 0:
        config.print_yaml()
    pretrain(config, forward, callbacks=[probe])
