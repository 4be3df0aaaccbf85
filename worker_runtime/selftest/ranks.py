"""How a rank of any self-test job chooses its device, describes itself and reports."""

import os
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed

from ...checkpoint_io.state.signed_store import sign_from_environment
from ...protocol.host.process_id import this_process
from ..rank.round import Round
from ..results.device import kind_of, name_of
from .cases import SelftestJob
from .records import RECORDS_NAME, RankObservation, RoundRecord, TrialPhase

dist: Any = torch.distributed
"""torch.distributed is not fully typed."""

VARIABLES = ("NCCL_", "TORCH_NCCL_", "TORCH_CPP_", "TORCH_FR_", "GLOO_", "CUDA_VISIBLE_DEVICES", "CUBLAS_", "PYTORCH_")
"""Prefixes of the environment variables whose effective values go into the report."""


def select_device(local_rank: int, backend: str, *, shares_gpu: bool = False) -> torch.device:
    if backend != "nccl":
        return torch.device("cpu")
    if shares_gpu:
        _pose_as_own_host()
    # Slurm may show each task only its own GPU.
    device = torch.device("cuda", local_rank % max(torch.cuda.device_count(), 1))
    torch.cuda.set_device(device)
    return device


def _pose_as_own_host() -> None:
    """Let this process share its GPU with another rank, which NCCL refuses only within one host."""
    os.environ["NCCL_HOSTID"] = f"perdure-selftest-{os.getpid()}"
    os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
    os.environ.setdefault("NCCL_IB_DISABLE", "1")


def describe_rank(device: torch.device) -> dict[str, str]:
    facts = {"torch": str(torch.__version__), "device": name_of(device), "device type": kind_of(device)}
    if device.type == "cuda":
        cuda: Any = torch.cuda
        facts |= {"CUDA": str(torch.version.cuda), "NCCL": ".".join(map(str, cuda.nccl.version()))}
    return facts | {name: value for name, value in sorted(os.environ.items()) if name.startswith(VARIABLES)}


def new_observation() -> RankObservation:
    node = os.environ.get("PERDURE_SLOT", "").rpartition("/")[0]
    return RankObservation(msgspec.json.encode(this_process()).decode(), node)


def publish(round: Round, job: SelftestJob, phase: TrialPhase, found: RankObservation) -> None:
    """Record the observations of all ranks. This is a barrier through the store, independent of the backend."""
    store = sign_from_environment(dist.PrefixStore(f"selftest/{phase}", dist.distributed_c10d._get_default_store()))
    store.set(str(round.rank), msgspec.json.encode(found))
    if round.rank == 0:
        encoded = (store.get(str(rank)) for rank in range(round.world_size))
        ranks = [msgspec.json.decode(observation, type=RankObservation) for observation in encoded]
        with open(Path(job.run_dir, RECORDS_NAME), "ab") as file:
            file.write(msgspec.json.encode(RoundRecord(round.index, phase, ranks)) + b"\n")
        store.set("written", b"")
    store.get("written")
