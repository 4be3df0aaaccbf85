"""Hooks that unblock the wrapped function after a fault. They run in another thread."""

from .hooks import Hook, refuser


class Abort(Hook):
    """The base class of the user's own abort hooks."""


class AbortTorchDistributed(Abort):
    """Accepted for compatibility: perdure always aborts the process groups."""


class AbortTransformerEngine(Abort):
    """Accepted for compatibility: perdure always resets the FP8 tables, and replaces a process with user buffers."""


__getattr__ = refuser("abort", {"AbortPersistentCheckpointProcesses": "close the queue in a finalize hook"})
