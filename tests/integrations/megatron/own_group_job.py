"""A script that creates its process group, and uses it before, between and after the `stages` of tiny_bridge.py."""

import json
import os
import sys

import perdure.megatron
from perdure.tests.integrations.megatron import tiny_bridge

# isort: split
import torch
import torch.distributed as dist


def wait_for_copies_in_nvrx():
    """NVRx's synchronous local save does not wait for its copy from the GPU, so a plain run may save zeros."""
    from nvidia_resiliency_ext.checkpointing.local.ckpt_managers.base_manager import BaseCheckpointManager

    write = BaseCheckpointManager._save_fn

    def write_after_copy(*arguments):
        torch.cuda.synchronize()
        write(*arguments)

    BaseCheckpointManager._save_fn = write_after_copy


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    if given.get("enable", True):
        perdure.megatron.enable()
    else:
        wait_for_copies_in_nvrx()
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"
    dist.init_process_group("nccl", rank=rank, world_size=int(os.environ["WORLD_SIZE"]))
    if given.get("enable", True):
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"
    on_cpu = dist.new_group(backend="gloo")
    agreed = [given.pop("stages") if rank == 0 else None]
    given.pop("stages", None)
    dist.broadcast_object_list(agreed)
    for stage in agreed[0]:
        tiny_bridge.main(given | stage)
        dist.barrier(on_cpu)
        assert dist.get_rank() == rank
    dist.destroy_process_group()
