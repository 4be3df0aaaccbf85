"""Lists the state of libraries that cannot be reset. A process that has any of it is replaced after its round.

Most of it is communication outside of NCCL and gloo: memory that is mapped into other ranks, and counters that must
agree with theirs. No abort ends it, and its destructors wait for ranks that may be dead.

Frameworks import these libraries wherever they are installed, so each row looks for a trace of their use. This module
imports none of them.
"""

import ctypes
import gc
import os
import sys
from collections.abc import Callable

from ....protocol.patching.patches import imported_value
from ...collectives.backends import C10D, backends
from ...shared.environment_rules import NVLS

OPTIONAL_INTERNALS = (
    *("_symm_mem_pools", "_use_implicit_mempool", "_ub_communicators", "_BOOTSTRAPPED", "_comms_"),
    *("_buffer", "_elastic_buffer", "_hybrid_ep_buffer", "_allocator", "_pools", "_configured", "_MOE_ROUTER_TRACER"),
    *("_CudagraphGlobalRecord", "_GTP_PARAMS"),
)

SYMMETRIC = "torch.distributed._symmetric_memory"
ENGINE = "transformer_engine.pytorch"
CORE = "megatron.core"


def _holds(module: str, *paths: str) -> Callable[[], bool]:
    """Return a test of whether any of these variables of a module is set and not empty."""
    return lambda: any(imported_value(module, path) for path in paths)


def _has_symmetric_memory() -> bool:
    if imported_value(SYMMETRIC, "_use_implicit_mempool") is not None:  # the first allocation sets it to True or False
        return True
    return _holds(SYMMETRIC, "_group_name_to_store", "_group_name_to_workspace_tensor", "_symm_mem_pools")()


def _has_nvshmem() -> bool:
    """Whether NVSHMEM is initialized. CUDA builds of torch always load its library."""
    try:
        library = ctypes.CDLL("libnvshmem_host.so.3", mode=os.RTLD_NOLOAD)
        return library.nvshmemx_init_status() != 0
    except (OSError, AttributeError):
        return False


def _has_nvls() -> bool:
    """Whether the user has overruled perdure's default. An abort may leak the memory of NVLink SHARP."""
    return os.environ.get(NVLS, "0") != "0" and bool(backends())


def _has_deep_ep_buffer() -> bool:
    """Whether a buffer of DeepEP or HybridEP exists. The package keeps no list of them."""
    kinds = [imported_value("deep_ep", name) for name in ("Buffer", "ElasticBuffer", "HybridEPBuffer")]
    classes = tuple(kind for kind in kinds if isinstance(kind, type))
    if not classes:
        return False
    return any(type(each) in classes for each in gc.get_referrers(*classes))  # an instance refers to its class


def _has_torchcomms() -> bool:
    """Whether torchcomms has made a communicator, for torch's groups or for the script, which loads its backend."""
    if "torchcomms" not in sys.modules:
        return False
    has_backend = any(name.startswith("torchcomms._comms_") for name in list(sys.modules))
    return has_backend or bool(imported_value(C10D, "_world.comms"))


def _has_old_megatron_state() -> bool:
    """Whether a megatron-core before 0.21 has CUDA graphs or rematerialized weights. Later versions release both."""
    if imported_value(f"{CORE}.parallel_state", "register_model_parallel_teardown"):
        return False
    iterations: dict[str, int] = imported_value(f"{CORE}.full_cuda_graph", "FullCudaGraphWrapper.curr_iteration") or {}
    traces = (
        *iterations.values(),
        imported_value(f"{CORE}.optimizer.optimizer_cuda_graph", "OptimizerCudaGraphWrapper.curr_iteration"),
        imported_value(f"{CORE}.transformer.cuda_graphs", "_CudagraphGlobalRecord.cudagraph_created"),
        imported_value(f"{CORE}.transformer.cuda_graphs", "CudaGraphManager.global_mempool"),
        imported_value(f"{CORE}.tensor_parallel.generalized_tensor_parallelism", "_GTP_PARAMS"),
    )
    return any(traces)


LASTING_STATE: dict[str, Callable[[], bool]] = {
    "torch's symmetric memory": _has_symmetric_memory,
    "Megatron's flex token dispatcher": _holds(
        f"{CORE}.transformer.moe.fused_a2a", "_buffer", "_elastic_buffer", "_hybrid_ep_buffer"
    ),
    f"NVLink SHARP ({NVLS})": _has_nvls,
    "DeepEP": _has_deep_ep_buffer,
    "NVSHMEM": _has_nvshmem,
    "Transformer Engine's user buffers": _holds(f"{ENGINE}.module.base", "_ub_communicators"),
    "Transformer Engine's expert parallelism": _holds(f"{ENGINE}.ep", "_BOOTSTRAPPED"),
    "NCCL user buffers": _holds(f"{CORE}.nccl_allocator", "_allocator"),
    "NCCL user buffers for rematerialized weights": _holds(f"{CORE}.tensor_parallel.gtp_symmetric_memory", "_pools"),
    "torchcomms": _has_torchcomms,
    "CUDA graphs or rematerialized weights of megatron-core before 0.21": _has_old_megatron_state,
    # These two keep the rank with which they were first configured.
    "Megatron's log_straggler": _holds(f"{CORE}.utils", "StragglerDetector._configured"),
    "Megatron's moe_routing_trace_path": _holds(f"{CORE}.transformer.moe.router_trace", "_MOE_ROUTER_TRACER"),
}
"""Tests of whether this process has used a feature, by the feature's name in the log."""


def find_lasting_state() -> str:
    """Return why this process cannot run another round, or an empty string. Call this before groups are destroyed."""
    for feature, is_used in LASTING_STATE.items():
        if is_used():
            return f"the training uses {feature}, which cannot be reset"
    return ""


def keep_alive_at_abort(torchcomms: object) -> None:
    """Keep torchcomms from killing this process when a communicator is aborted, which would prevent the rescue."""
    os.environ.setdefault("TORCHCOMM_ABORT_ON_ERROR", "0")
