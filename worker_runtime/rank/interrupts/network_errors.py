"""Reports NCCL's asynchronous errors, which would otherwise look like a hang.

In the error handling mode that perdure needs, torch's watchdog only records such an error, and the collective waits
forever. A recorded *timeout* is left to the hang detection, which finds the rank that the others wait for.

`ProcessGroupNCCL2` records the same error when its watchdog meets a sticky CUDA error. That is this rank's own fault,
and is reported as the CUDA error.

torch's record has no text, so the report quotes NCCL's last warning. On InfiniBand, that names the adapter and peer.

The first report interrupts all ranks, usually before the others have polled. They report their lost packets when they
leave the round, because the number of reporting nodes distinguishes an outage from a bad path.
"""

import re
import sys
from collections.abc import Callable

from ....checkpoint_io.collective_errors import recorded_errors
from ....protocol.messages.agent_rank import Raised
from ....protocol.names import NO_ROUND
from ...collectives.backends import last_nccl_warning
from ...collectives.devices import uses_cuda
from ...collectives.sticky_errors import ask_devices
from ..failure import FaultFactory
from .interrupt import FunctionCall

_NETWORK_WARNING = re.compile(r"^NET/|socket|\bibv_", re.IGNORECASE)
"""NCCL never clears its last warning. An old one about CUDA or memory would pass for a fault of the rank's own GPU."""
_LOST_PACKETS = re.compile("Got completion from peer|NET/OFI Request .*completed with error")
"""The warnings of NCCL's InfiniBand transport, and of aws-ofi-nccl, which EFA and Slingshot use."""


class NetworkErrorWatch:
    """Polls the process groups from the runtime thread, and reports at most one error per round."""

    def __init__(self, faults: FaultFactory, send: Callable[[Raised], None]) -> None:
        self._faults = faults
        self._send = send
        self._reported_round = NO_ROUND
        self._old_warning = ""
        """NCCL's last warning at the end of the previous failed round."""

    def poll(self, call: FunctionCall | None, step: int) -> None:
        """Report a recorded error as a lost connection, so that a peer's death still becomes the root cause."""
        if call is None or not call.inside or call.wanted is not None or call.index == self._reported_round:
            return
        if uses_cuda() and (groups := [name for name, error in recorded_errors() if error == "COMM_ERROR"]):
            self._reported_round = call.index
            reason = self._new_warning() or "a network link or a peer has failed"
            text = f"NCCL reports COMM_ERROR in process group {groups[0]!r}: {reason}"
            error = sys.modules["torch.distributed"].DistBackendError(text)
            answer = ask_devices()
            if answer is not None and answer.sticky_error is not None:
                error_type = getattr(sys.modules["torch"], "AcceleratorError", RuntimeError)
                error = error_type(answer.sticky_error)
            self._send(Raised(self._faults.exception(error, call.index, step)))

    def end_round(self, call: FunctionCall, step: int) -> None:
        """Report lost packets that the interrupt has overtaken. Call this in the main thread, after the abort."""
        if not uses_cuda():
            return
        warning = self._new_warning()
        self._old_warning = warning or self._old_warning
        if call.wanted is not None and call.index != self._reported_round and _LOST_PACKETS.search(warning):
            error = sys.modules["torch.distributed"].DistBackendError(f"NCCL reports a network error: {warning}")
            self._send(Raised(self._faults.exception(error, call.index, step)))

    def _new_warning(self) -> str:
        """Return NCCL's last warning if it is about the network, and not from an earlier round."""
        warning = last_nccl_warning()
        if warning == self._old_warning or not _NETWORK_WARNING.search(warning):
            return ""
        return warning
