"""A DTensor is created for a state that has no mesh yet."""

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import Shard

from perdure.checkpoint_io.restore.allocate import Sharding, TensorFactory, TensorNode, mesh_digest


def test_the_mesh_of_all_ranks_is_rebuilt():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        sharding = Sharding(mesh_digest(DeviceMesh("cpu", [0])), ("dp",), (1,))
        tensor = TensorFactory({}, same_world=True).empty(TensorNode("float32", (2, 4), sharding=sharding), None)
    finally:
        dist.destroy_process_group()
    assert (tensor.shape, tensor.placements, tensor.device_mesh.mesh_dim_names) == ((2, 4), (Shard(1),), ("dp",))
