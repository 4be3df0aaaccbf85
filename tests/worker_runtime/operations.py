"""A script that runs torch's rank-, group- and mesh-dependent operations in processes whose ranks change.

One process imports torch and forks all others, so each starts fresh. First, new processes compute the reference results
for every world size. Then a few processes run several rounds with different ranks, with perdure's cleanup in between.
The arguments are a directory and the rounds as JSON, each a list of every process's rank (null for none). The results
go to the files `reference` and `rounds` in that directory, as JSON lines.
"""

import faulthandler
import hashlib
import json
import os
import sys
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from perdure.worker_runtime.collectives.hooks import TorchHooks
from perdure.worker_runtime.collectives.teardown import await_released, destroy_groups
from perdure.worker_runtime.rank.reuse.global_caches import MESH_MODULE, GlobalCaches

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # torch tells of other packages when it is imported
    import torch
    import torch.distributed as dist
    import torch.distributed._functional_collectives as functional
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
    from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
    from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
    from torch.nn.parallel import DistributedDataParallel

DEADLINE_S = 100
WIDTH = 12  # divisible by every size of a world here


def digest(*values: torch.Tensor) -> str:
    total = hashlib.blake2b(digest_size=8)
    for value in values:
        whole = value.detach().contiguous()
        total.update(f"{tuple(whole.shape)}{whole.dtype}".encode())
        total.update(whole.numpy().tobytes())
    return total.hexdigest()


def model() -> torch.nn.Sequential:
    torch.manual_seed(5)
    return torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.ReLU(), torch.nn.Linear(WIDTH, WIDTH))


def batch(rank: int = 0) -> torch.Tensor:
    return torch.linspace(-1, 1, 2 * WIDTH).reshape(2, WIDTH) + rank


def trained(module: torch.nn.Module, rank: int) -> list[torch.Tensor]:
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for _ in range(2):
        module(batch(rank)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return [each.full_tensor() if isinstance(each, DTensor) else each for each in module.parameters()]


def on_a_line(rank: int, world: int, mesh: DeviceMesh) -> str:
    whole = distribute_tensor(torch.arange(float(WIDTH)), mesh, [Replicate()]) * 2 + 1
    part = whole.redistribute(placements=[Shard(0)])
    rows = distribute_tensor(torch.arange(float(WIDTH * WIDTH)).reshape(WIDTH, WIDTH), mesh, [Shard(0)])
    product = rows @ rows.redistribute(placements=[Replicate()])
    partial = DTensor.from_local(torch.full((3,), float(rank)), mesh, [Partial()])
    return digest(
        part.to_local(), part.full_tensor(), product.to_local(), rows.sum(0).full_tensor(), partial.full_tensor()
    )


def on_a_plane(rank: int, world: int, mesh: DeviceMesh) -> str:
    plane = init_device_mesh("cpu", (2, world // 2), mesh_dim_names=("dp", "tp"))
    values = torch.arange(float(WIDTH * WIDTH)).reshape(WIDTH, WIDTH)
    tiles = distribute_tensor(values, plane, [Shard(0), Shard(1)])
    turned = (tiles + 1).redistribute(placements=[Shard(1), Replicate()])
    within = distribute_tensor(values, plane["tp"], [Replicate()]) * 3
    flat = distribute_tensor(values, plane["dp", "tp"]._flatten("all"), [Shard(0)])
    return digest(
        tiles.to_local(),
        turned.to_local(),
        turned.full_tensor(),
        within.redistribute(placements=[Shard(0)]).to_local(),
        (flat * 2).to_local(),
    )


def sharded(rank: int, world: int, mesh: DeviceMesh) -> str:
    module = model()
    for each in (module[0], module[2], module):
        fully_shard(each, mesh=mesh)
    return digest(*trained(module, rank), *(each.to_local() for each in module.parameters()))


def replicated(rank: int, world: int, mesh: DeviceMesh) -> str:
    return digest(*trained(DistributedDataParallel(model()), rank))


def tensor_parallel(rank: int, world: int, mesh: DeviceMesh) -> str:
    module = parallelize_module(model(), mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return digest(*trained(module, 0), *(each.to_local() for each in module.parameters() if isinstance(each, DTensor)))


def pipeline(rank: int, world: int, mesh: DeviceMesh) -> str:
    torch.manual_seed(rank)
    layer = torch.nn.Linear(WIDTH, WIDTH)
    stage = PipelineStage(layer, rank, world, torch.device("cpu"))
    losses: list[torch.Tensor] = []
    schedule = ScheduleGPipe(stage, n_microbatches=2, loss_fn=lambda out, target: (out - target).square().sum())
    if rank == 0:
        schedule.step(batch())
    elif rank == world - 1:
        schedule.step(target=batch(1), losses=losses)
    else:
        schedule.step()
    assert layer.weight.grad is not None
    return digest(layer.weight.grad, *losses)


def collectives(rank: int, world: int, mesh: DeviceMesh) -> str:
    value = torch.arange(float(WIDTH)) + rank
    group = (mesh, 0)
    return digest(
        functional.all_reduce(value, "sum", group) + 0,
        functional.all_gather_tensor(value, 0, group) + 0,
        functional.reduce_scatter_tensor(value, "sum", 0, group) + 0,
    )


def saved(rank: int, world: int, mesh: DeviceMesh) -> str:
    """Save with torch's own checkpointing, which caches its plans."""
    rows = distribute_tensor(torch.arange(float(WIDTH * 3)).reshape(WIDTH, 3), mesh, [Shard(0)])
    path = FOLDER / f"checkpoint.{os.environ['WORLD']}"
    dcp.save({"rows": rows}, checkpoint_id=path, planner=DefaultSavePlanner(enable_plan_caching=True))
    back = {"rows": torch.zeros(WIDTH, 3)}
    dcp.load(back, checkpoint_id=path)
    return digest(back["rows"])


def by_another_thread(rank: int, world: int, mesh: DeviceMesh) -> str:
    """Use torch's thread-local caches, which last as long as the process in autograd's device threads."""
    return THREAD.submit(on_a_line, rank, world, mesh).result(60)


OPERATIONS: tuple[Callable[[int, int, DeviceMesh], str], ...] = (
    on_a_line,
    by_another_thread,
    on_a_plane,
    sharded,
    replicated,
    tensor_parallel,
    pipeline,
    collectives,
    saved,
)
LEAST = {on_a_plane: 4, pipeline: 2}
THREAD = ThreadPoolExecutor(1)


def all_operations(rank: int, world: int) -> dict[str, str]:
    mesh = init_device_mesh("cpu", (world,))
    found: dict[str, str] = {}
    for each in OPERATIONS:
        if world >= LEAST.get(each, 1):
            found[each.__name__] = each(rank, world, mesh)
    return found


def join(name: str, rank: int, world: int) -> None:
    os.environ.update(WORLD=name, RANK=str(rank), WORLD_SIZE=str(world))
    store = dist.FileStore(str(FOLDER / f"store.{name}"), world)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world)


def write(name: str, line: dict[str, Any]) -> None:
    with (FOLDER / name).open("a") as file:
        file.write(json.dumps(line) + "\n")


def fresh(rank: int, world: int) -> None:
    join(f"fresh.{world}", rank, world)
    write("reference", {"rank": rank, "world": world, "results": all_operations(rank, world)})
    dist.barrier()


def survivor(me: int, rounds: list[list[int | None]]) -> None:
    memories = GlobalCaches(lambda level, text: write("notes", {"level": level, "text": text}))
    hooks = TorchHooks(watchers={MESH_MODULE: memories.watch})
    hooks.install()
    for index, ranks in enumerate(rounds):
        rank, world = ranks[me], sum(each is not None for each in ranks)
        if rank is None:
            continue
        join(f"round.{index}", rank, world)
        memories.enter(index, rank, world)
        write("rounds", {"round": index, "rank": rank, "world": world, "results": all_operations(rank, world)})
        dist.barrier()
        destroy_groups()
        memories.forget()


def forked(target: Callable[..., None], *args: Any) -> int:
    pid = os.fork()
    if pid:
        return pid
    code = 1
    faulthandler.dump_traceback_later(DEADLINE_S, exit=True)
    try:
        target(*args)
        THREAD.shutdown()
        await_released()
        code = 0
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        sys.stderr.flush()
        os._exit(code)


def main() -> int:
    rounds = json.loads(sys.argv[2])
    worlds = {sum(each is not None for each in ranks) for ranks in rounds}
    bad = 0
    for group in (
        [(fresh, rank, world) for world in sorted(worlds) for rank in range(world)],
        [(survivor, me, rounds) for me in range(len(rounds[0]))],
    ):
        pids = [forked(target, *rest) for target, *rest in group]
        bad += sum(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) != 0 for pid in pids)
    return bad


if __name__ == "__main__":
    FOLDER = Path(sys.argv[1])
    sys.exit(main())
