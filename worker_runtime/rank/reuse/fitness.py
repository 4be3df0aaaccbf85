"""Proves that a process which has run a round can still compute and communicate, before it joins the next one.

An interrupt or an error can leave a library halfway through an operation, in a state that outlives the process groups.
An NCCL group that stays open, for example, swallows every later collective of its thread without an error.
`safe_points.py` avoids the places that are known, but no list of them is complete. So the process runs a small
computation and an exchange, and compares the results with the known ones.

- The check needs no other rank, so its failure can neither block nor implicate a peer.
- The exchange is a message to the rank itself, because NCCL runs the collectives of a single rank as plain copies.
- NCCL's state is per thread, so the exchange runs both in the main thread and in autograd's thread for the GPU.
- The check uses no GPU on which the process has no context, draws no random number and keeps no memory.
- gloo has no state outside its groups, so it is not checked.

This module never imports torch.
"""

import sys
from collections.abc import Sequence
from typing import Any

from ...collectives.devices import devices_with_context
from ...collectives.teardown import ProcessUnusable

VALUES = [1.0, 2.0, 3.0, 4.0]
SUM_OF_SQUARES = 30.0
GRADIENTS = [2.0, 4.0, 6.0, 8.0]
"""All of these are exact in every floating-point type that autocast may choose."""


class WrongResult(ProcessUnusable):
    """The process computes wrong values. Its hardware may be at fault, so its training state is suspect too."""


class _NotDelivered(Exception):
    """NCCL has accepted a message and not delivered it."""


def find_damage(devices: Sequence[int], nccl_backend: str) -> str:
    """Return why this process cannot run another round, or an empty string. The round's groups must be destroyed.

    Args:
        devices: The result of `used_devices()`.
        nccl_backend: The name of the NCCL backend that the round has used, or an empty string.

    Raises:
        WrongResult: If a computation returns wrong values.
    """
    torch: Any = sys.modules.get("torch")
    if not hasattr(torch, "cuda"):
        return ""
    try:
        _finish_cuda_initialization(torch)
        _compute_on_host(torch)
        for index in sorted(set(devices) & set(devices_with_context())):
            _check_gpu(torch, index, nccl_backend if index == devices[0] else "")
    except WrongResult:
        raise
    except Exception as error:
        first_line = str(error).strip().partition("\n")[0]
        detail = first_line if isinstance(error, _NotDelivered) else f"{type(error).__name__}: {first_line}"
        return f"it has failed the check that it can still compute and communicate ({detail})"
    return ""


def _finish_cuda_initialization(torch: Any) -> None:
    """Repeat an initialization of CUDA that has begun and not finished. That creates no context."""
    if torch.cuda.default_generators and not torch.cuda.is_initialized():
        torch.cuda.init()


def _compute_on_host(torch: Any) -> None:
    values = torch.tensor(VALUES, dtype=torch.float32, device="cpu")
    _expect((values * values).sum().item(), SUM_OF_SQUARES, "a sum on the CPU")


def _check_gpu(torch: Any, index: int, nccl_backend: str) -> None:
    distributed = torch.distributed
    with torch.cuda.device(index), torch.inference_mode(mode=False), torch.enable_grad():
        values = torch.tensor(VALUES, dtype=torch.float32, device=f"cuda:{index}", requires_grad=True)
        total = (values * values).sum()
        _expect(total.item(), SUM_OF_SQUARES, f"a sum on GPU {index}")
        if nccl_backend:
            # Without `device_id`, torch 2.15 and later would bind the group to the GPU `LOCAL_RANK`.
            store = distributed.HashStore()
            distributed.init_process_group(nccl_backend, store=store, rank=0, world_size=1, device_id=values.device)
            _send_to_self(values.detach())
            values.register_hook(_send_to_self)
        total.backward()
        _expect(values.grad.tolist(), GRADIENTS, f"a gradient on GPU {index}")
        if nccl_backend:
            # After a failure the process is replaced, and a teardown might block or crash it first.
            distributed.destroy_process_group()


def _send_to_self(sent: Any) -> None:
    distributed: Any = sys.modules["torch.distributed"]
    received = sent.new_zeros(sent.shape)
    operations = [distributed.P2POp(distributed.isend, sent, 0), distributed.P2POp(distributed.irecv, received, 0)]
    for work in distributed.batch_isend_irecv(operations):
        work.wait()
    if received.tolist() != sent.tolist():
        raise _NotDelivered("NCCL did not deliver a message, as when one of its groups was left open")


def _expect(found: object, expected: object, what: str) -> None:
    if found != expected:
        raise WrongResult(f"health check failed: {what} is {found} instead of {expected}")
