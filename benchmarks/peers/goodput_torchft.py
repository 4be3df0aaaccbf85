"""The training of `goodput.py` under torchft, with one process per replica group.

Every step needs both replicas, as under the other systems. A new replica receives the state from the survivor.

torchft leaves two things to its user, and this trainer does both in the fastest way. A new process imports everything
and then waits as a hot spare until it reads its rank from standard input. And each rank writes its generator's state
to a file before it sends its gradients, so that its successor continues the same random stream.
"""

import sys
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
import torchft
from events import Events
from goodput_training import Training, parse_options
from torchft.checkpointing.pg_transport import PGTransport

RANKS = 2
REDUCTIONS: list[dist.Work] = []
"""The all-reduces that run beside the rest of the backward pass, as under the other systems."""


class TolerantDataParallel(torchft.DistributedDataParallel):
    """Survives a failed all-reduce, after which the hook of torchft 0.2.0 fails an assertion."""

    @staticmethod
    def _comm_hook(state: torchft.Manager, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        REDUCTIONS.append(state.allreduce(bucket.buffer()))
        while bucket.is_last() and REDUCTIONS:
            REDUCTIONS.pop(0).wait()
        reduced = torch.futures.Future[torch.Tensor]()
        reduced.set_result(bucket.buffer())
        return reduced


def generator_file(training: Training, step: int) -> Path:
    """Return the file for the rank's generator after `step`. A rank may be one step ahead of the last commit."""
    return training.options.checkpoints / f"rng-{training.rank}-{step % 3}"


def save_generator(training: Training, step: int) -> None:
    generator_file(training, step).write_bytes(torch.get_rng_state().numpy().tobytes())


def load_generator(training: Training, step: int) -> None:
    torch.set_rng_state(torch.frombuffer(bytearray(generator_file(training, step).read_bytes()), dtype=torch.uint8))


def main() -> None:
    options = parse_options(timeout=float)
    timeout = timedelta(seconds=options.timeout)
    events = Events(options.events)
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    events.emit("imported")
    training = Training(options, events, int(sys.stdin.readline()))
    group = torchft.ProcessGroupGloo(timeout=timeout)
    manager = torchft.Manager(
        pg=group,
        load_state_dict=training.load_state_dict,
        state_dict=training.state_dict,
        min_replica_size=RANKS,
        use_async_quorum=False,  # otherwise a new replica contributes no gradients to its first step
        init_sync=False,
        checkpoint_transport=PGTransport(group, timeout=timeout, device=torch.device("cpu")),
        store_addr="127.0.0.1",
        store_port=store.port,
        rank=0,
        world_size=1,
        hostname="127.0.0.1",
        replica_id=f"replica{training.rank}",
        timeout=timeout,
    )
    training.build(partial(TolerantDataParallel, manager))
    if not generator_file(training, 0).exists():
        save_generator(training, 0)
    is_restored = False
    while manager.current_step() < training.last_step:
        manager.start_quorum()
        if not manager.errored():
            load_generator(training, manager.current_step())
            if not is_restored:
                training.report("restored", step=manager.current_step())
                is_restored = True
            loss = training.forward()
            save_generator(training, manager.current_step() + 1)
            loss.backward()
        if manager.should_commit():
            training.optimizer.step()
            training.finished(manager.current_step())
    manager.shutdown(wait=False)


if __name__ == "__main__":
    main()
