"""Hooks that check a process after a failed round. If one raises an exception, the process is replaced."""

from .hooks import FrozenState, Hook


class HealthCheck(Hook):
    """The base class of the user's own health checks."""


class CudaHealthCheck(HealthCheck):
    """Accepted for compatibility: perdure always checks the GPU, NVLinks and NIC; see `gpu_health_check`."""

    def __init__(self, *args: object, **kwargs: object) -> None: ...


ChainedGPUHealthCheck = ChainedNVLHealthCheck = ChainedNicHealthCheck = CudaHealthCheck


class FaultCounter(HealthCheck):
    """Fails a process whose wrapped function has raised more than `max_rank_faults` exceptions."""

    def __init__(self, max_rank_faults: int | None = None) -> None:
        self.max_rank_faults = max_rank_faults
        self.faults_count = 0

    def __call__(self, state: FrozenState) -> FrozenState:
        self.faults_count += state.fn_exception is not None
        if self.max_rank_faults is not None and self.faults_count > self.max_rank_faults:
            raise RuntimeError(f"{self.faults_count} faults in this process (max_rank_faults={self.max_rank_faults})")
        return state
