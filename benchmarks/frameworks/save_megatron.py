"""The rank of benchmarks/checkpoint_megatron.py, whose options are the argument. Each side runs two trainings.

Plain Bridge alternates between NVRx's local checkpoints and durable ones with `async_save`. It then loads the last one.

perdure's writer alternates between standby checkpoints and durable ones, until an exception restarts the training in
process. perdure restores the last one. It then leaves the saves to Megatron's writer, and stages standby checkpoints.

Bridge is imported in `main`, because its checkpoint worker imports this module again.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path

import torch

import perdure.megatron
from perdure.checkpoint_io.saving import overlap
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.integrations.megatron.checkpoints.state_layout import unchained
from perdure.protocol.patching.patches import Patches, argument
from perdure.worker_runtime.training.checkpointer import checkpointer_of

TRAINING = "megatron.bridge.training"
WARM_UP = 4
"""The steps in which perdure makes its plan, pins its buffers, and tries whether a copy may overlap the next step."""
PEERS_WARM_UP = 2
"""The steps in which Bridge starts its worker, and caches the structure of each kind of checkpoint."""
NEVER = 1000
"""A number of steps that no training reaches."""
VOCABULARY = 16384
"""With this, the embedding and its moments have 2 MiB or more."""
SEQUENCE_LENGTH = 4
WRITE_LIMIT_S = 600.0
POLL_S = 0.1


def report(kind: str, **facts: object) -> None:
    with open("events.jsonl", "a") as file:
        file.write(json.dumps({"kind": kind, "t": time.monotonic(), **facts}) + "\n")


@contextmanager
def timed() -> Iterator[dict[str, float]]:
    """Yield a dict that gets the block's wall time, and this thread's CPU time."""
    times: dict[str, float] = {}
    wall_s, cpu_s = time.monotonic(), time.thread_time()
    yield times
    times.update(wall_s=time.monotonic() - wall_s, cpu_s=time.thread_time() - cpu_s)


def configuration(options: dict, directory: str, *, steps: int):
    bridge = import_module(f"{TRAINING}.config")
    config = import_module("megatron.bridge.recipes.common")._pretrain_common()
    model = config.model = import_module("perdure.examples.megatron_bridge").tiny_gpt().model
    model.num_layers = options["layers"]
    model.hidden_size = 64
    model.ffn_hidden_size = 64
    model.vocab_size = VOCABULARY
    model.add_bias_linear = False
    model.gated_linear_unit = True
    model.activation_func = torch.nn.functional.silu
    if options["experts"]:
        model.num_moe_experts = options["experts"]
        model.moe_ffn_hidden_size = 32
        model.moe_token_dispatcher_type = "alltoall"
    config.tokenizer = bridge.TokenizerConfig(tokenizer_type="NullTokenizer", vocab_size=VOCABULARY - 1)
    data = config.dataset
    data.seq_length = model.seq_length = SEQUENCE_LENGTH
    data.split = "1,1,1"
    data.num_workers = 0
    data.persistent_workers = False
    data.skip_getting_attention_mask_from_dataset = False
    config.train.train_iters = steps
    config.train.global_batch_size = config.train.micro_batch_size = 1
    config.scheduler.lr_warmup_iters = 2
    config.optimizer.clip_grad = 0.0  # for shorter steps
    config.validation.eval_iters = 0
    config.logger.tensorboard_dir = None
    checkpoint = config.checkpoint
    checkpoint.save = checkpoint.load = os.path.abspath(directory)
    checkpoint.save_interval = 2
    checkpoint.async_save = True
    checkpoint.ckpt_assume_constant_structure = True
    return config


def pretrain(config, **actions: Callable) -> None:
    """Train with these callbacks, by event."""
    callbacks = import_module(f"{TRAINING}.callbacks").CallbackManager()
    for event, action in actions.items():
        callbacks.register(event, action)
    forward_step = import_module(f"{TRAINING}.gpt_step").forward_step
    import_module(f"{TRAINING}.pretrain").pretrain(config, forward_step, callbacks=callbacks)


def time_loads(patches: Patches, kind: str) -> None:
    def load(original, *args, **kwargs):
        with timed() as times:
            result = original(*args, **kwargs)
            torch.cuda.synchronize()
        report(kind, step=result[0], **times)
        return result

    patches.wrap(import_module(f"{TRAINING}.checkpointing").DefaultCheckpointManager, "load", load)


def time_saves(patches: Patches, *, durable: str, warm_up: int, is_finalized: Callable[..., bool]) -> None:
    """Time each of Bridge's saves with its finalization. The write in between is awaited, but does not count."""

    def save(original, *args, **kwargs):
        state, manager, is_local = (
            argument(original, name, args, kwargs) for name in ("state", "checkpoint_manager", "non_persistent_ckpt")
        )
        torch.cuda.synchronize()
        with timed() as saving:
            original(*args, **kwargs)
        deadline = time.monotonic() + WRITE_LIMIT_S
        while True:
            time.sleep(POLL_S)
            with timed() as finalizing:
                manager.finalize_async_saves(state=state, blocking=False)
            if is_finalized(state):
                break
            assert time.monotonic() < deadline, "the checkpoint is not written"
        if state.train_state.step > warm_up:
            report("nvrx" if is_local else durable, **{name: saving[name] + finalizing[name] for name in saving})

    patches.wrap(import_module(f"{TRAINING}.train"), "save_checkpoint_and_time", save)


def time_copies(count: int, context) -> None:
    """Copy the weights and the optimizer's state into pinned memory with one call."""
    sources = [each.detach() for each in context.model[0].parameters()]
    for wrapper in unchained(context.optimizer):
        for weight, moments in wrapper.optimizer.state.items():
            sources += [weight.detach(), moments["exp_avg"], moments["exp_avg_sq"]]
    sizes = [each.nbytes for each in sources]
    parts = torch.zeros(sum(sizes), dtype=torch.uint8, pin_memory=True).split(sizes)
    targets = [part.view(each.dtype).view(each.shape) for part, each in zip(parts, sources, strict=True)]
    for _ in range(count):
        torch.cuda.synchronize()
        with timed() as times:
            torch._foreach_copy_(targets, sources, non_blocking=True)
            torch.cuda.synchronize()
        report("copy", **times)
    large = sum(size >= overlap.LEAST_BYTES for size in sizes)
    report("state", tensors=len(sizes), large_tensors=large, mb=round(sum(sizes) / 1e6))


def run_plain_bridge(options: dict) -> None:
    steps = PEERS_WARM_UP + 2 * options["saves"]
    config = configuration(options, "bridge", steps=steps)
    config.checkpoint.non_persistent_ckpt_type = "local"
    config.checkpoint.non_persistent_local_ckpt_dir = os.path.abspath("nvrx")
    config.checkpoint.non_persistent_save_interval = 1
    config.checkpoint.async_ckpt_cpu_priority = 0  # by default, the worker would wait for the stub's threads

    def is_finalized(state) -> bool:
        return not state.async_calls_queue.get_num_unfinalized_calls()

    with Patches() as patches:
        time_saves(patches, durable="async_save", warm_up=PEERS_WARM_UP, is_finalized=is_finalized)
        pretrain(config, on_train_end=partial(time_copies, options["saves"]))
    config = configuration(options, "bridge", steps=steps)
    config.checkpoint.async_save = False  # a load needs no worker
    with Patches() as patches:
        time_loads(patches, "load")
        pretrain(config)
    report("end", side="bridge")


class PerdureTrainings:
    """Steers the two rounds under perdure, and times their standby checkpoints."""

    def __init__(self, saves: int, patches: Patches) -> None:
        self._saves = saves
        self._last_durable = WARM_UP + 2 * saves
        self._step = 0
        self._has_failed = False
        self._extra_state = patches.enter_context(Patches())
        self._standby = ExitStack()
        self._times: dict[str, float] = {}
        patches.after(import_module(f"{TRAINING}.train"), "checkpoint_and_decide_exit", self._begin_standby)
        time_saves(patches, durable="durable", warm_up=WARM_UP, is_finalized=self._is_committed)
        time_loads(patches, "restore")

    @staticmethod
    def _is_committed(state) -> bool:
        return read_tracker(Path(state.cfg.checkpoint.save)) == state.train_state.step

    @property
    def _schedule(self) -> list[str | None]:
        """What each step's standby checkpoint counts as. None if it is not timed, or if the step has none."""
        kinds = [None] * WARM_UP + ["standby", None] * self._saves
        kinds += [None] * WARM_UP + ["megatron"] * self._saves
        return [*kinds, None] + ["extra_state"] * self._saves

    def _begin_standby(self) -> None:
        """perdure stages a standby checkpoint between Bridge's decision to save and the next step."""
        torch.cuda.synchronize()
        self._times = self._standby.enter_context(timed())

    def _end_standby(self) -> None:
        self._standby.close()
        if self._times and (kind := self._schedule[self._step - 1]):
            pipeline = checkpointer_of(perdure.current_round()).saver.pipeline
            assert pipeline.staged_step == self._step, f"step {self._step} has no standby checkpoint"
            assert pipeline.is_untracked == (kind != "standby"), "the other writer has staged it"
            report(kind, **self._times)
        self._times = {}

    def on_train_step_start(self, context) -> None:
        self._end_standby()
        self._step = context.state.train_state.step + 1
        since_restart = self._step - self._last_durable
        if since_restart == 1 and not self._has_failed:
            self._has_failed = True
            raise RuntimeError("on purpose")
        if since_restart == 1:
            context.state.cfg.checkpoint.save_interval = NEVER
            context.state.cfg.checkpoint.async_save = False  # no worker is needed
            self._add_extra_state()  # perdure's writer then gives up
        elif since_restart == 2:
            self._extra_state.close()
        elif since_restart == 1 + WARM_UP + self._saves:
            self._add_extra_state()
        elif self._step > len(self._schedule):
            report("end", side="perdure")
            time.sleep(WRITE_LIMIT_S)  # the benchmark ends the job, which would otherwise save once more

    def _add_extra_state(self) -> None:
        """Give each linear layer a new tensor in each state dict, as FP8's delayed scaling does."""

        def get_extra_state(layer) -> torch.Tensor | None:
            if layer.output_size >= VOCABULARY:  # Megatron allows none in the output layer
                return None
            return torch.full((256,), self._step, dtype=torch.uint8)

        layers = import_module("megatron.core.tensor_parallel.layers")
        get_extra_state.__module__ = layers.__name__
        for kind in (layers.ColumnParallelLinear, layers.RowParallelLinear):
            self._extra_state.replace(kind, "get_extra_state", get_extra_state)


def run_perdure(options: dict) -> None:
    perdure.megatron.enable()
    config = configuration(options, "perdure", steps=NEVER)
    config.inprocess_restart = import_module(f"{TRAINING}.config").InProcessRestartConfig(enabled=True)
    if options["all_large"]:
        overlap.LEAST_BYTES = 1
    with Patches() as patches:
        trainings = PerdureTrainings(options["saves"], patches)
        pretrain(config, on_train_step_start=trainings.on_train_step_start)


def main() -> None:
    options = json.loads(sys.argv[1])
    os.chdir(options["directory"])
    import_module("perdure.tests.integrations.megatron.bridge_imports")
    import_module("megatron.core.datasets.gpt_dataset").MockGPTLowLevelDataset.size = 60  # the default takes seconds
    if options["side"] == "bridge":
        run_plain_bridge(options)
    else:
        run_perdure(options)


if __name__ == "__main__":
    main()
