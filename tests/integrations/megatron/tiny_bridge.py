"""Bridge's own `pretrain()` with a tiny GPT on GPUs, under `perdure.megatron`. The only argument is a JSON object:

blocks: fields by the block of Bridge's configuration, such as {"ft": {"enable_ft_package": true}}
home: the working directory
faults: "kind:rank:step" strings. Each fault happens once per directory. With "barrier:step", all ranks reach that
    step before its faults, so that they have staged the standby checkpoint of the previous one.
step_s, slow_rank: extra seconds in each step, and the rank that takes three times as long
reports_batches: use a step function that reads and reports a batch on every stage
lora: train LoRA adapters with `finetune()`. If `pretrained_checkpoint` is "qwen", that is a Hugging Face model.

The configuration is the base of Bridge's recipes (bf16, the distributed optimizer, both overlaps) with an indexed data
set.
"""

import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports

# isort: split
import torch
from megatron.bridge.training import config as bridge
from megatron.bridge.training.callbacks import Callback
from megatron.bridge.training.finetune import finetune
from megatron.bridge.training.gpt_step import forward_step
from megatron.bridge.training.pretrain import pretrain
from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder
from megatron.core.num_microbatches_calculator import get_num_microbatches

from perdure.checkpoint_io.saving import precautions
from perdure.examples.megatron_bridge import tiny_gpt
from perdure.tests.steady import stretch_limits, stretch_wait_for_records

stretch_limits()
stretch_wait_for_records()
precautions.pays = lambda stakes: False  # no measured time decides which steps are saved

if f"{bridge_imports.__package__}.bridge_template" in sys.modules:
    from perdure.tests.warm_spawn import warm_up_spawn

    warm_up_spawn()  # for Megatron's checkpoint workers

JOB_LOG = Path("run/perdure.log").absolute()
FUSIONS = "cross_entropy_loss masked_softmax gradient_accumulation apply_rope bias_activation bias_dropout"
OPTIONAL = {
    "ft": bridge.FaultToleranceConfig,
    "nvrx_straggler": bridge.NVRxStragglerDetectionConfig,
    "inprocess_restart": bridge.InProcessRestartConfig,
}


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


def recipe():
    config, tiny = sys.modules["megatron.bridge.recipes.common"]._pretrain_common(), tiny_gpt()
    config.model, config.tokenizer = tiny.model, tiny.tokenizer
    data = config.dataset
    data.seq_length, data.blend, data.split, data.num_workers = 16, ([corpus()], None), "8,1,1", 0
    data.skip_getting_attention_mask_from_dataset = data.persistent_workers = False
    config.train.train_iters, config.train.global_batch_size, config.scheduler.lr_warmup_iters = 20, 4, 2
    config.validation.eval_interval, config.validation.eval_iters = 9, 1
    config.checkpoint.save = config.checkpoint.load = "checkpoints"
    config.checkpoint.save_interval = 4
    return config


def hugging_face_model(directory):
    """Return Bridge's configuration of a tiny Qwen3 in this directory, which the job's only rank creates."""
    import transformers

    with bridge_imports.stand_ins():
        bridge_imports.enter_package("megatron.bridge.models.qwen")
        import megatron.bridge.models.qwen.qwen3_bridge  # noqa: F401
        from megatron.bridge.models.conversion.auto_bridge import AutoBridge

    if not os.path.exists(directory):
        shape = transformers.Qwen3Config(
            vocab_size=256, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=4,
            head_dim=8, num_key_value_heads=2, max_position_embeddings=16, tie_word_embeddings=True,
        )  # fmt: skip
        torch.manual_seed(0)
        transformers.Qwen3ForCausalLM(shape).to(torch.bfloat16).save_pretrained(directory)
    model = AutoBridge.from_hf_pretrained(directory).get_model_config()
    model.transformer_impl = "local"
    model.seq_length = 16
    model.persist_layer_norm = False
    for kernel in FUSIONS.split():
        setattr(model, f"{kernel}_fusion", False)
    return model


def configuration(blocks):
    config = recipe()
    if blocks.get("checkpoint", {}).get("pretrained_checkpoint") == "qwen":
        config.model = hugging_face_model("qwen")
    for name, fields in blocks.items():
        if name == "env_vars":
            config.env_vars = fields
            continue
        if name in OPTIONAL:
            setattr(config, name, OPTIONAL[name]())
        for field, value in fields.items():
            assert hasattr(getattr(config, name), field), field
            setattr(getattr(config, name), field, value)
    return config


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


def reporting_step(state, data_iterator, model):
    batch = next(data_iterator)
    report_batch(state.train_state.step + 1, batch)
    return forward_step(state, iter([batch]), model)


def last_layer(context):
    return next(each for name, each in context.model[0].named_modules() if name.endswith("final_layernorm"))


class Faults(Callback):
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


def main(options, callbacks=()):
    if options.pop("enable", True):
        perdure.megatron.enable()
    os.chdir(options.pop("home", "."))
    blocks, is_decorated, has_lora = (options.pop(name, {}) for name in ("blocks", "decorated", "lora"))
    if os.path.exists("scale.txt") and os.environ["RANK"] == "1":  # the last stage of a pipeline
        options["scale"] = float(Path("scale.txt").read_text())
    step = reporting_step if options.pop("reports_batches", False) else forward_step

    def train():
        config = configuration(blocks)
        if has_lora:
            from megatron.bridge.peft.lora import LoRA

            config.peft = LoRA(dim=4)
        entry_point = finetune if has_lora else pretrain
        entry_point(config, step, callbacks=[Faults(**options), *callbacks])

    perdure.resilient(lambda round: train())() if is_decorated else train()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
