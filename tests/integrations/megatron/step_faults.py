"""The data, the faults and the reports of the tests' Megatron jobs, for every framework. See tiny_bridge.py."""

import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder
from megatron.core.num_microbatches_calculator import get_num_microbatches

from perdure.checkpoint_io.saving import precautions
from perdure.tests.steady import stretch_limits, stretch_wait_for_records

stretch_limits()
stretch_wait_for_records()
precautions.pays = lambda stakes: False  # no measured time decides which steps are saved

if f"{__package__}.bridge_template" in sys.modules:
    from perdure.tests.warm_spawn import warm_up_spawn

    warm_up_spawn()  # for Megatron's checkpoint workers

JOB_LOG = Path("run/perdure.log").absolute()


def corpus():
    """Return the prefix of an indexed data set in the working directory. Several ranks may write it at once."""
    if not os.path.exists("corpus.idx"):
        own = f"corpus{os.getpid()}"
        builder = IndexedDatasetBuilder(f"{own}.bin")
        for document in torch.randint(40, (400, 50), generator=torch.Generator().manual_seed(0)):
            builder.add_document(document, [len(document)])
        builder.finalize(f"{own}.idx")
        for suffix in ("bin", "idx"):
            os.replace(f"{own}.{suffix}", f"corpus.{suffix}")
    return os.path.abspath("corpus")


def wait_for(condition):
    deadline = time.monotonic() + 200
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def wait_for_shards(step):
    """Wait until both nodes have both ranks' shards of the local checkpoint, and the controller knows that."""
    wait_for(lambda: len(list(Path("local").glob(f"*/iter_{step:07d}.*/__*.shard"))) == 4)
    wait_for_local_save(step)


def wait_for_local_save(step):
    """Wait until the controller knows that all ranks have written the local checkpoint."""
    wait_for(lambda: any("LOCAL_SAVE" in line and f"step {step} " in line for line in JOB_LOG.read_text().splitlines()))


def report_batch(step, batch):
    facts = {"word": "batch", "rank": torch.distributed.get_rank(), "step": step}
    facts["tokens"] = batch["tokens"].sum().item()
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps(facts) + "\n")


def last_layer(context):
    return next(each for name, each in context.model[0].named_modules() if name.endswith("final_layernorm"))


class Faults:
    """The callbacks that cause the faults. A context has the fields of Bridge's."""

    def __init__(self, faults=(), step_s=0.0, slow_rank=None, scale=1):
        self.scale = scale
        self.faults, self.step_s, self.slow_rank = faults, step_s, slow_rank
        self.drift = 1
        """State that no checkpoint has."""

    def report(self, word, context):
        weights = b"".join(each.detach().float().cpu().numpy().tobytes() for each in context.model[0].parameters())
        facts = {"word": word, "rank": torch.distributed.get_rank(), "step": context.state.train_state.step}
        facts |= {"weights": hashlib.sha256(weights).hexdigest(), "pid": os.getpid(), "at": time.time()}
        facts["world"] = torch.distributed.get_world_size()
        facts["node"] = os.environ.get("PERDURE_NODE")
        facts["nvls"] = os.environ.get("NCCL_NVLS_ENABLE")
        facts["expert_timeout_ms"] = os.environ.get("NCCL_EP_TIMEOUT_MS")
        facts["start_time"] = context.state.start_time
        with open("reports.jsonl", "a") as file:
            file.write(json.dumps(facts) + "\n")

    def is_due(self, kind, step):
        fault = f"{kind}:{torch.distributed.get_rank()}:{step}"
        if f"{fault}:always" in self.faults:
            return True
        if fault not in self.faults or os.path.exists(fault):
            return False
        open(fault, "w").close()
        return True

    def on_train_start(self, context):
        self.report("begin", context)
        to_yaml = type(context.state.cfg).to_yaml

        def die_in_save(path):
            """Bridge has just written its tracker files, and the checkpoint still lacks its run_config.yaml."""
            if self.is_due("kill_in_save", int(os.path.dirname(path).rpartition("_")[2])):
                os.kill(os.getpid(), signal.SIGKILL)
            to_yaml(context.state.cfg, path)

        context.state.cfg.to_yaml = die_in_save

    def on_train_end(self, context):
        self.report("end", context)

    def on_train_step_start(self, context):
        step = context.state.train_state.step + 1
        time.sleep(self.step_s * (3 if torch.distributed.get_rank() == self.slow_rank else 1))
        if f"barrier:{step}" in self.faults:
            torch.distributed.barrier()
        if self.is_due("hold", step):
            wait_for(Path(f"release:{step}").exists)
        if self.is_due("edit", step):  # in another process, as an editor does
            subprocess.run(["mv", "edited.txt", "scale.txt"], check=True)
        if self.scale != 1:
            self.corrupt(context, self.scale, runs=1)
        if self.is_due("raise", step):
            raise RuntimeError("on purpose")
        if self.is_due("kill", step):
            os.kill(os.getpid(), signal.SIGKILL)
        if self.is_due("raise_after_local_save", step):
            wait_for_local_save(step - 3)
            raise RuntimeError("on purpose")
        if self.is_due("lose_disk", step):
            wait_for_shards(step // 3 * 3)
            Path("local", os.environ["PERDURE_NODE"]).rename("lost-disk")  # a deletion would race with the daemon
            os.kill(os.getpid(), signal.SIGKILL)
        if self.is_due("kill_in_local_save", step):
            wait_for_shards(step - 3)
            buffer = sys.modules["perdure.checkpoint_io.saving.staging_buffer"].StagingBuffer
            buffer.fill = lambda *arguments: os.kill(os.getpid(), signal.SIGKILL)
        if self.is_due("hang", step):
            time.sleep(3600)
        if self.is_due("hang_in_first_round", step) and os.environ["PERDURE_ROUND"] == "0":
            time.sleep(3600)
        if self.is_due("preempt", step):
            os.killpg(0, context.state.cfg.train.exit_signal)  # this rank, and the workers that it has started
            # The remaining steps are so short that they could finish first.
            wait_for(lambda: "all ranks stop after" in JOB_LOG.read_text())
        self.disturb_forward(context, step)

    def disturb_forward(self, context, step):
        if self.is_due("drift", step):
            self.drift *= 10
            self.corrupt(context, self.drift, runs=1)
        if self.is_due("raise_in_forward", step):
            last_layer(context).register_forward_hook(lambda *arguments: 1 / 0)
        for kind, factor in (("nan", float("nan")), ("spike", 1e4)):
            if self.is_due(kind, step):
                self.corrupt(
                    context,
                    factor,
                    runs=2 if f"{kind}:{torch.distributed.get_rank()}:{step}:always" in self.faults else 1,
                )

    def corrupt(self, context, factor, runs):
        """Scale the last layer's output in the first microbatch of the step's first `runs` runs."""
        layer = last_layer(context)
        calls = get_num_microbatches() * (runs - 1) + 1

        def scale(module, inputs, output):
            nonlocal calls
            calls -= 1
            if not calls:
                hook.remove()
            return output * factor

        hook = layer.register_forward_hook(scale)
