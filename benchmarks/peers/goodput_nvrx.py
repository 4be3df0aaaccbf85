"""The training of `goodput.py` with nvidia-resiliency-ext's local checkpoints, restarted by ft_launcher or in process.

Checkpoints are not replicated, because the directory outlives a killed process. They are synchronous, because on
tmpfs the fork for an asynchronous one costs as much training time as the write.
"""

import argparse
import gc
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from events import Events
from goodput_training import Training, parse_options
from nvidia_resiliency_ext.checkpointing.local.basic_state_dict import BasicTensorAwareStateDict
from nvidia_resiliency_ext.checkpointing.local.ckpt_managers.local_manager import LocalCheckpointManager

RANKS = 2
INTERVALS_S = {
    "monitor_thread_interval": 0.02,
    "monitor_process_interval": 0.02,
    "progress_watchdog_interval": 0.1,
    "last_call_wait": 0.01,
    "heartbeat_interval": 1.0,
    "heartbeat_timeout": 5.0,
    "soft_timeout": 5.0,
    "hard_timeout": 10.0,
    "barrier_timeout": 60.0,
    "completion_timeout": 60.0,
    "termination_grace_time": 0.05,
}


class HostState(BasicTensorAwareStateDict):
    """Accepts CPU tensors, unlike its base class. A synchronous save needs no copy."""

    def __init__(self, state: dict[str, Any]) -> None:
        self.state_dict = state
        self._is_hollow = False

    def copy_tensors_to_cpu(self, non_blocking: bool = False) -> None:
        pass

    def restore_tensor_device(self, non_blocking: bool = True) -> None:
        pass


def train(training: Training, ping: Callable[[], None]) -> None:
    options = training.options
    training.build()
    # An interrupted save leaves this file, and the library would then refuse to save that step in every restart.
    for leftover in options.checkpoints.glob(f"{training.rank}/*.dirty.pt"):
        leftover.unlink()
    manager = LocalCheckpointManager(options.checkpoints)
    if (done := manager.find_latest()) > 0:
        state = manager.load()[0].state_dict
        training.load_state_dict(state)
        torch.set_rng_state(state["rng"])
    for step in training.steps_after(max(done, 0)):
        training.forward().backward()
        training.optimizer.step()
        training.finished(step)
        ping()
        if step % options.interval == 0:
            manager.save(HostState({**training.state_dict(), "rng": torch.get_rng_state()}), step)
    dist.destroy_process_group()


def under_ft_launcher(options: argparse.Namespace, events: Events) -> None:
    from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient

    training = Training(options, events, int(os.environ["RANK"]))
    dist.init_process_group("gloo")
    client = RankMonitorClient()
    client.init_workload_monitoring()
    train(training, client.send_heartbeat)


def in_process(options: argparse.Namespace, events: Events) -> None:
    import nvidia_resiliency_ext.inprocess as inprocess
    from nvidia_resiliency_ext.inprocess.rank_assignment import Layer, LayerFlag, Tree

    class OutsideStore(inprocess.store.TCPStore):
        """By default rank 0 serves the library's store, and the job ends if that rank is killed."""

        TCP_STORE_HOST_RANK = -1

    store = dist.TCPStore("127.0.0.1", options.store_port, None, False, timeout=timedelta(seconds=60))

    def call(call_wrapper: inprocess.CallWrapper | None = None) -> None:
        assert call_wrapper is not None
        training = Training(options, events, int(os.environ["RANK"]))
        prefixed = dist.PrefixStore(str(call_wrapper.iteration), store)
        dist.init_process_group("gloo", store=prefixed, rank=training.rank, world_size=RANKS)
        train(training, call_wrapper.ping)

    gc.freeze()  # the library collects garbage several times at each restart
    inprocess.Wrapper(
        rank_assignment=Tree([Layer(min_ranks=RANKS, max_ranks=RANKS, flag=LayerFlag.RESERVE)]),
        store_factory=OutsideStore,
        store_kwargs={"host_name": "127.0.0.1", "port": options.store_port, "wait_for_workers": False},
        **{name: timedelta(seconds=seconds) for name, seconds in INTERVALS_S.items()},
    )(call)()


if __name__ == "__main__":
    parsed = parse_options(store_port=int)
    (in_process if parsed.store_port else under_ft_launcher)(parsed, Events(parsed.events))
