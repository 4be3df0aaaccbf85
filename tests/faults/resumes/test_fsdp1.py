"""An FSDP1 model is saved as shards with any options, and its checkpoint is exchangeable with a full state dict."""

import pytest

pytestmark = pytest.mark.fault

SOURCE = """
import torch, torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP, ShardingStrategy, StateDictType
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

def layers(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 5), nn.LayerNorm(5), nn.Linear(5, 1))
    model[1].weight = model[0].weight
    model.register_buffer("scale", torch.rand(1))
    return model.to(device)

def build(seed):
    def wrap(*state_dict_type, **options):
        model = FSDP(layers(seed), device_id=device, auto_wrap_policy=ModuleWrapPolicy([nn.LayerNorm]), **options)
        if state_dict_type:
            FSDP.set_state_dict_type(model, *state_dict_type)
        return model
    models = {
        "default": wrap(),
        "original": wrap(use_orig_params=True, sharding_strategy=ShardingStrategy.SHARD_GRAD_OP),
        "mixed": wrap(mixed_precision=fsdp.MixedPrecision(torch.bfloat16)),
        "first": wrap(StateDictType.FULL_STATE_DICT, fsdp.FullStateDictConfig(offload_to_cpu=True, rank0_only=True)),
        "sharded": wrap(StateDictType.SHARDED_STATE_DICT),
        "local": wrap(StateDictType.LOCAL_STATE_DICT),
        "replicated": wrap(sharding_strategy=ShardingStrategy.NO_SHARD),
    }
    if device.type == "cuda":
        models["offloaded"] = wrap(cpu_offload=fsdp.CPUOffload(True))
    else:
        groups = [dist.new_subgroups_by_enumeration(ranks)[0] for ranks in ([[0, 1], [2, 3]], [[0, 2], [1, 3]])]
        models["hybrid"] = wrap(sharding_strategy=ShardingStrategy.HYBRID_SHARD, process_group=tuple(groups))
    plain, wrapped = ("was_plain", "was_wrapped") if seed == 0 else ("was_wrapped", "was_plain")
    return {**models, plain: layers(seed), wrapped: wrap()}

@torch.no_grad()
def outputs(models):
    return {name: model(torch.ones(5, device=device)).item() for name, model in models.items()}

@perdure.resilient
def train(round):
    global device
    device = torch.device("cpu")
    if BACKEND == "nccl":
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group(BACKEND)
    models = build(int(os.environ["SEED"]))
    outputs(models)  # leaves the outer units gathered
    if not round.checkpointer.restore(models):
        round.checkpointer.save(1, models, last=True)
    assert FSDP.get_state_dict_type(models["local"]).state_dict_type is StateDictType.LOCAL_STATE_DICT
    emit("result", round, outputs=outputs(models))
train()
"""


def save_and_restore(launch, folder, backend, nproc):
    results = []
    for seed in "01":
        job = launch(f"BACKEND = {backend!r}{SOURCE}", nproc=nproc, save=folder, max_restarts=0, env={"SEED": seed})
        assert job.wait_end() == 0, job.output()
        results.append([event.more["outputs"] for event in job.events("result")])
    assert len(results[0]) == nproc
    assert results[1] == results[0]


def test_each_kind_of_model_is_restored(launch, tmp_path):
    save_and_restore(launch, tmp_path / "save", "gloo", 4)


def test_each_kind_of_model_is_restored_on_gpus(launch_on_gpus, tmp_path):
    save_and_restore(launch_on_gpus, tmp_path / "save", "nccl", 2)
