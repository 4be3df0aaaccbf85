"""Gives each round the global random number generators with which its rank first entered the training function.

A function may split its data or create a frozen model with generators that the script has seeded at its top. So a
process records them when the function is called, and sets them again for each later round.

Another process may have other generators: the script is unseeded, seeds by the rank, or has run an earlier resilient
function. So they are also stored for each rank in the checkpoint directory. A later launch uses that file only if the
checkpoints include the generators. Otherwise an unseeded script would draw its first launch's numbers again.

This module imports neither torch nor NumPy, and the file holds no pickle.
"""

import json
import os
import random
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ...protocol.messages.agent_rank import Enter
from ..collectives.devices import devices_with_context

DIRECTORY = ".perdure-random"
FORMAT = 1
LARGEST_CHOSEN_SEED = 2**48
"""torch's own seeds are random 64-bit numbers, so a smaller one is from `manual_seed`, which also seeds the GPUs."""

Generators = dict[str, Any]
"""The states of the generators of the imported libraries, as JSON data."""


class InitialRandom:
    """The generators at one call of a resilient function. `warn` logs a warning."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._own = self._used = _generators()
        self._enter: Enter | None = None
        self._is_kept = self._has_run = False

    def begin(self, enter: Enter) -> None:
        """Set the generators for a round."""
        previous, self._enter = self._enter, None  # an interrupt may end this method
        if previous is None or previous.rank != enter.rank:
            stored = self._read(enter)
            self._used, self._is_kept = (stored["generators"], stored["kept"]) if stored else (self._own, False)
            if not stored and enter.function:  # a replacement would not run the earlier functions
                self._write(enter, kept=False)
        if self._has_run or self._used != self._own:
            self._has_run = True
            _set_generators(self._used)
        self._enter, self._has_run = enter, True

    def keep(self) -> None:
        """Store this round's first generators for other processes and later launches."""
        if self._enter is not None and not self._is_kept:
            self._write(self._enter, kept=True)
            self._is_kept = True

    def _read(self, enter: Enter) -> dict[str, Any] | None:
        if (path := _path(enter)) is None or not (enter.round or enter.resume):
            return None
        try:
            stored = json.loads(path.read_bytes())
            applies = stored["attempt"] == enter.epoch or (stored["kept"] and enter.resume is not None)
            return stored if stored["format"] == FORMAT and applies else None
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            self._warn_of(error, path)
            return None

    def _write(self, enter: Enter, *, kept: bool) -> None:
        if (path := _path(enter)) is None:
            return
        stored = {"format": FORMAT, "attempt": enter.epoch, "kept": kept, "generators": self._used}
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.with_suffix(".new").write_text(json.dumps(stored))
            os.replace(path.with_suffix(".new"), path)
        except OSError as error:
            self._warn_of(error, path)

    def _warn_of(self, error: Exception, path: Path) -> None:
        self._warn(
            f"cannot use {path.parent} ({getattr(error, 'strerror', None) or 'a file is damaged'}), so a new process "
            "may enter the training function with other random numbers: seed the generators inside the function"
        )


def _path(enter: Enter) -> Path | None:
    save = enter.settings.save
    return None if save is None else Path(save, DIRECTORY, f"function{enter.function}-rank{enter.rank}.json")


def _libraries() -> tuple[Any, Any]:
    torch = sys.modules.get("torch")
    return getattr(sys.modules.get("numpy"), "random", None), torch if hasattr(torch, "get_rng_state") else None


def _generators() -> Generators:
    numpy, torch = _libraries()
    states: Generators = {"python": random.getstate()}
    if numpy is not None:
        states["numpy"] = numpy.get_state(legacy=False)
    if torch is not None:
        states["torch"] = torch.get_rng_state()
        if torch.cuda.is_initialized():
            states["cuda"] = torch.cuda.get_rng_state(_own_gpu(torch))
    return json.loads(json.dumps(states, default=lambda array: array.tolist()))


def _set_generators(states: Generators) -> None:
    numpy, torch = _libraries()
    version, words, gauss = states["python"]
    random.setstate((version, tuple(words), gauss))
    if numpy is not None and "numpy" in states:
        numpy.set_state(states["numpy"])
    if torch is None or "torch" not in states:
        return
    seed = torch.initial_seed()
    torch.set_rng_state(torch.tensor(states["torch"], dtype=torch.uint8, device="cpu"))
    if "cuda" in states and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(torch.tensor(states["cuda"], dtype=torch.uint8, device="cpu"), _own_gpu(torch))
    elif seed != torch.initial_seed() < LARGEST_CHOSEN_SEED:
        torch.cuda.manual_seed_all(torch.initial_seed())
    elif torch.cuda.is_initialized():  # reading its generator before the first round would have initialized CUDA
        state = torch.cuda.get_rng_state(_own_gpu(torch))  # a seed of 8 bytes, and an offset
        torch.cuda.manual_seed_all(int.from_bytes(state[:8].tolist(), sys.byteorder))


def _own_gpu(torch: Any) -> int:
    """Return the rank's GPU, which is not the current one in a trainer that never calls `set_device`."""
    current, used = torch.cuda.current_device(), devices_with_context()
    return used[0] if used and current not in used else current
