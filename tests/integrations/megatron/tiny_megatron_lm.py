"""Megatron-LM's `pretrain()` with a tiny GPT, written like its pretrain_gpt.py.

The options are those of tiny_bridge.py, with more command-line `arguments` in place of `blocks`.

reports_saves: register a callback for saved checkpoints
new_entry: pretend to be a version of Megatron-LM whose checkpoints have this further entry
wraps_save: wrap `save_checkpoint`, and write a file of the script's own after it
moves_load: pretend to be a version whose loop looks `load_checkpoint` up in the module that defines it
loader: an external loader of external_loader_job.py
renamed_hook: pretend to be a version whose loop no longer calls this hook, but a function of another name
warms_up: step the optimizer in a callback of the set-up
dies_at_end: once, die between the local checkpoint of the last step and the final save
"""

import builtins
import inspect
import json
import os
import shlex
import signal
import sys
import time
from functools import partial, wraps
from pathlib import Path
from types import SimpleNamespace

import perdure.megatron
from perdure.tests.integrations.megatron import bridge_imports

if bridge_imports.IS_UNIFIED:
    from perdure.tests.integrations.megatron import step_faults as kit
else:  # other jobs replace its names, and then run this script
    from perdure.tests.integrations.megatron import tiny_bridge as kit

# isort: split
import torch
from megatron.core.datasets.blended_megatron_dataset_builder import BlendedMegatronDatasetBuilder
from megatron.core.enums import ModelType
from megatron.training import (
    argument_utils,
    arguments,
    checkpointing,
    ft_integration,
    global_vars,
    inprocess_restart,
    pretrain,
    training,
)
from megatron.training.callbacks import CallbackManager
from megatron.training.losses import build_loss_func

ARGUMENTS = """
    --num-layers 1 --hidden-size 32 --num-attention-heads 4 --seq-length 16 --max-position-embeddings 16
    --micro-batch-size 2 --train-iters 12 --lr 1e-3 --eval-interval 9 --eval-iters 1
    --tokenizer-type NullTokenizer --vocab-size 255 --split 8,1,1 --num-workers 0
    --bf16 --use-distributed-optimizer --transformer-impl local --no-persist-layer-norm
    --no-masked-softmax-fusion --no-gradient-accumulation-fusion --no-rope-fusion
"""


def datasets(sizes, vp_stage=None):
    if loader := options.get("loader"):
        from perdure.tests.integrations.megatron.external_loader_job import VALIDATION, stream

        counts = global_vars.get_train_state()
        validation = stream(loader, counts.consumed_valid_samples, VALIDATION)
        return stream(loader, counts.consumed_train_samples), validation, None
    data = global_vars.get_run_config().data
    return BlendedMegatronDatasetBuilder(data.dataset_type, sizes, lambda: True, data.dataset).build()


def forward_step(batches, model):
    batch = {name: each.cuda() for name, each in next(batches).items()}
    if options.get("reports_batches"):
        kit.report_batch(global_vars.get_train_state().iteration + 1, batch)
    losses = model(batch["tokens"], batch["position_ids"], batch.get("attention_mask"), labels=batch["labels"])
    return losses, partial(build_loss_func(global_vars.get_run_config()), batch["loss_mask"])


def as_in_bridge(callback, context):
    steps = SimpleNamespace(step=context.train_state.iteration)
    state = SimpleNamespace(train_state=steps, cfg=global_vars.get_run_config(), start_time=training._TRAIN_START_TIME)
    callback(SimpleNamespace(model=context.model, state=state))


def report_save(context):
    if torch.distributed.get_rank() == 0:
        root = Path(global_vars.get_run_config().checkpoint.save)
        tracked = [
            int((root / "latest_checkpointed_iteration.txt").read_text()),
            int(torch.load(root / "latest_train_state.pt")["step"]),
        ]
        with open("reports.jsonl", "a") as file:
            file.write(json.dumps({"word": "saved", "step": context.durable_iteration, "tracked": tracked}) + "\n")


def add_entry(name):
    generate = checkpointing.generate_state_dict

    @wraps(generate)
    def generate_state_dict(*args, **kwargs):
        return generate(*args, **kwargs) | {name: 1}

    checkpointing.generate_state_dict = generate_state_dict


def wrap_save():
    save = training.save_checkpoint

    @wraps(save)
    def save_checkpoint(*args, **kwargs):
        save(*args, **kwargs)
        Path(f"extra{args[0]}").touch()

    training.save_checkpoint = save_checkpoint


def move_load():
    del training.load_checkpoint
    builtins.load_checkpoint = lambda *args, **kwargs: checkpointing.load_checkpoint(*args, **kwargs)


def rename_hook(name):
    """The hook's old name remains, as that of a deprecated function would."""
    owner = training if hasattr(training, name) else ft_integration
    setattr(owner, f"new_{name}", getattr(owner, name))
    for function in (training.train, training.pretrain):
        function = inspect.unwrap(function)
        names = tuple(f"new_{name}" if each == name else each for each in function.__code__.co_names)
        function.__code__ = function.__code__.replace(co_names=names)


def die_once(context):
    if not os.path.exists("died"):
        kit.wait_for_local_save(context.train_state.iteration)
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    options = json.loads(sys.argv[1])
    if options.get("enable", True):
        perdure.megatron.enable()
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")  # tensor parallelism requires it
    os.chdir(options["home"])
    training.set_startup_timestamps(program_start=time.time())
    sys.argv[1:] = [*ARGUMENTS.split(), "--data-path", kit.corpus(), *shlex.split(options["arguments"])]
    if "--step-batch-size-schedule" not in sys.argv:
        sys.argv[1:1] = ["--global-batch-size", "4"]
    faults, callbacks = kit.Faults(options.get("faults", ())), CallbackManager()
    callbacks.register("on_train_start", partial(as_in_bridge, partial(faults.report, "begin")))
    for event in ("on_train_step_start", "on_train_end"):
        callbacks.register(event, partial(as_in_bridge, getattr(faults, event)))
    if options.get("reports_saves"):
        callbacks.register("on_checkpoint_saved", report_save)
    if name := options.get("new_entry"):
        add_entry(name)
    if options.get("wraps_save"):
        wrap_save()
    if options.get("moves_load"):
        move_load()
    if name := options.get("renamed_hook"):
        rename_hook(name)
    if options.get("warms_up"):
        callbacks.register("on_data_init_start", lambda context: context.optimizer.step())
    if options.get("dies_at_end"):
        callbacks.register("on_train_end", die_once)

    datasets.is_distributed = True
    pretrain, store = inprocess_restart.maybe_wrap_for_inprocess_restart(pretrain)
    args = arguments.parse_and_validate_args()
    config = argument_utils.pretrain_cfg_container_from_args(
        args, data_cfg=argument_utils.gpt_data_config_from_args(args)
    )
    global_vars.set_run_config(config)
    pretrain(config, datasets, ModelType.encoder_or_decoder, forward_step, store=store, callbacks=callbacks)
