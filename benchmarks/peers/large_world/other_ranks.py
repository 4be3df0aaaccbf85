"""Stands in for the other ranks inside rank 0 of large_world.py: in its collectives, and in its store.

Their requests to the store are real, and precede those of rank 0. The last rank to arrive does the work for all, so
rank 0 is the slowest rank in every part.
"""

import os
import sys
import threading
import time
from datetime import timedelta
from functools import partial

import msgspec
import numpy as np
import torch
import torch.distributed as dist
from megatron.core import parallel_state
from meter import Meter
from torch.testing._internal.distributed import fake_pg

from perdure.checkpoint_io.format.sidecar import digest_of
from perdure.checkpoint_io.restore import unrequested_tensors
from perdure.checkpoint_io.saving.replicas import ReplicaFinder
from perdure.integrations.megatron.lazy_gloo import GROUPS
from perdure.worker_runtime.collectives import gloo, hooks
from perdure.worker_runtime.rank.rescue import state_backups
from perdure.worker_runtime.training.exchange import Exchange

CONNECT_S = 600.0
GLOO_TIMEOUT = timedelta(seconds=30)
"""How long a real gloo group would look for its other members, which do not exist."""
STORE_REQUESTS = ("set", "get", "add", "check", "wait", "append", "compare_set", "multi_get", "multi_set", "delete_key")

comparing = threading.Lock()
"""Held during a comparison of checksums. A checkpoint does not wait for one that takes too long."""


def use_fake_backend() -> None:
    """Let torch's fake backend have the name of NCCL, by which perdure decides what a group needs."""
    dist.Backend._plugins["NCCL"] = dist.Backend._BackendPlugin(fake_pg._create_fake_pg, True)
    dist.Backend.backend_capability["nccl"] = ["cpu"]
    receive = dist.P2POp.__init__

    def receive_zeros(self, operation, tensor, *args, **kwargs):
        if operation is dist.irecv:
            tensor.data.zero_()
        receive(self, operation, tensor, *args, **kwargs)

    dist.P2POp.__init__ = receive_zeros
    gather = state_backups.gather

    def gather_other_states(numbers, device):
        """The fake backend repeats rank 0's numbers, which would make all ranks its replicas."""
        return [[identity ^ rank, *rest] for rank, (identity, *rest) in enumerate(gather(numbers, device))]

    state_backups.gather = gather_other_states


def measure_gloo(meter: Meter) -> None:
    """Count the gloo groups of this rank, and time the creation and the abort of Megatron's. These are real."""
    dist.Backend._ensure_backend_registered("gloo")
    plugin = dist.Backend._plugins["GLOO"]
    create_group = parallel_state.create_group
    timed_create_group = meter.timing("gloo_us", create_group)

    def create_backend(options, backend_options):
        options.timeout = GLOO_TIMEOUT
        meter.count("gloo_groups")
        return plugin.creator_fn(options, backend_options)

    def create_any_group(*args, **kwargs):
        create = timed_create_group if kwargs.get("group_desc") in GROUPS else create_group
        return create(*args, **kwargs)

    dist.Backend._plugins["GLOO"] = plugin._replace(creator_fn=create_backend)
    parallel_state.create_group = create_any_group
    gloo._knock = meter.timing("gloo_us", gloo._knock)


def pretend_splits() -> None:
    """Let perdure's patches see a default group that is bound to a GPU, whose subgroups torch would split off."""

    def bound_device(group):
        return torch.device("cuda", 0) if sys._getframe(1).f_globals is vars(hooks) else None

    dist.ProcessGroup.bound_device_id = property(bound_device)


def count_requests(meter: Meter) -> None:
    for name in STORE_REQUESTS:
        setattr(dist.Store, name, meter.counting("store", getattr(dist.Store, name)))
    dist.all_gather_object = meter.counting("gathers", dist.all_gather_object)


def arrive_first(meter: Meter, world_size: int, pieces: int) -> None:
    """Make the other ranks' requests before each exchange of rank 0 through the store. pieces: of each other rank."""

    def precede(owner, name, simulate):
        real = getattr(owner, name)

        def after_others(*args):
            with meter.simulating():
                simulate(range(1, world_size), *args)
            return real(*args)

        setattr(owner, name, after_others)

    precede(hooks, "await_ranks", _meet)
    precede(unrequested_tensors, "_left_by_all", _ask_for_keys)
    ReplicaFinder._exchange = meter.timing("checksums_us", ReplicaFinder._exchange)
    precede(ReplicaFinder, "_exchange", partial(_list_checksums, pieces))
    precede(Exchange, "distinct", _send_same_value)
    compare = ReplicaFinder._exchange

    def compare_with_lock(*args):
        with comparing:
            return compare(*args)

    ReplicaFinder._exchange = compare_with_lock


def _meet(ranks, store, world_size):
    for _ in ranks:
        store.add("perdure/arrivals", 1)
        store.check(["perdure/arrivals"])  # in place of the wait


def _send_same_value(ranks, exchange, value):
    """Rank 0 stores the value for all. The others have connected by then, which adds to its descriptors."""
    store = exchange._store
    deadline = time.monotonic() + CONNECT_S
    while len(os.listdir("/proc/self/fd")) <= len(ranks):
        assert time.monotonic() < deadline, "the other ranks have not connected to the store"
        time.sleep(0.1)
    key = f"{exchange._prefix}/{exchange._count + 1}"
    for rank in ranks:
        store.append(f"{key}/ranks", f"{rank}\n")
        store.add(f"{key}/count", 1)


def _ask_for_keys(ranks, asked, left, checkpoint):
    """Each call of the real function returns at once, because rank 0 has yet to arrive."""
    real_rank = dist.get_rank
    for rank in ranks:
        dist.get_rank = lambda rank=rank: rank
        _LEFT_BY_ALL(asked, left, checkpoint)
    dist.get_rank = real_rank


_LEFT_BY_ALL = unrequested_tensors._left_by_all


def _list_checksums(pieces, ranks, finder, hashed):
    """With a distributed optimizer, every rank has other bytes than all others. So all abstain once rank 0 does."""
    store = finder._store
    key = partial(finder._key, hashed.save)
    for rank in ranks:
        if hashed.checksums and not finder._shares_nothing:
            size = len(hashed.checksums[0])
            checksums = np.frombuffer(os.urandom(pieces * size), f"V{size}").tolist()
            data = msgspec.msgpack.encode((checksums, [max(hashed.sizes)] * pieces))
            name = digest_of(data).hex()
            store.set(key("list", name), data)
            store.append(key("members"), f"{rank}:{name} ")
        store.add(key("count"), 1)
