"""A running job for the tests of stalls."""

import msgspec

from ..harness import RANK, CoreHarness


def started(**settings):
    core = CoreHarness((1, 1), msgspec.structs.replace(RANK, respawn=True, **settings))
    core.states = {slot: msgspec.structs.replace(state, plain=True) for slot, state in core.states.items()}
    return core.form()
