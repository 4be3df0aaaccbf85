"""Which errors of NCCL are a rank's own, and which mean that another rank is gone."""

import pytest

from perdure.worker_runtime.agent.machine.stderr_exception import exception_of
from perdure.worker_runtime.rank.failure import is_peer_error


class DistBackendError(RuntimeError):
    """Recognised by its name, as torch's class is."""


@pytest.mark.parametrize(
    ("text", "of_a_peer"),
    [
        ("unhandled cuda error (run with NCCL_DEBUG=INFO for details)\nCuda failure 2 'out of memory'", False),
        ("invalid usage (run with NCCL_DEBUG=WARN for details)\nDuplicate GPU detected", False),
        ("invalid argument (run with NCCL_DEBUG=WARN for details)", False),
        ("internal error - please report this issue to the NCCL developers", False),
        ("unhandled system error (run with NCCL_DEBUG=INFO for details)", True),
        ("remote process exited or there was a network error", True),
        ("NCCL communicator was aborted on rank 1.", True),
    ],
)
def test_an_error_of_nccl_is_classified_alike_in_a_function_and_in_a_script(text, of_a_peer):
    message = f"NCCL error in: NCCLUtils.cpp:94, {text}"
    stderr = f'Traceback (most recent call last):\n  File "a.py", line 1\ntorch.distributed.DistBackendError: {message}'
    assert is_peer_error(DistBackendError(message)) == exception_of(stderr).peer_error == of_a_peer


def test_an_internal_error_from_a_closed_connection_is_a_peers():
    assert is_peer_error(
        DistBackendError("ncclInternalError: Internal check failed.\nConnection closed by remote peer")
    )


def test_a_mismatch_of_collectives_in_gloos_transport_is_the_scripts_own_error():
    text = "[enforce fail at /pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:456] op.preamble.length <= op.nbytes"
    assert not is_peer_error(RuntimeError(text))
