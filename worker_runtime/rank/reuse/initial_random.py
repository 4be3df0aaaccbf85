"""Gives each round the global random number generators with which its rank first entered the training function.

A function may split its data or create a frozen model with generators that the script has seeded at its top. So a
process records them when the function is called, and sets them again for each later round.

Another process may have other generators: the script is unseeded, seeds by the rank, or has run an earlier resilient
function. So they are also stored for each rank in `save`, or in the run directory if the job has only a local tier. A
later launch uses that file only if the checkpoints include the generators. Otherwise an unseeded script would draw its
first launch's numbers again.

A spent process also leaves them in the run directory, for a successor that finds no such file or cannot read it.

Each durable checkpoint has a copy of the file (`side_files.py`). That copy comes first, because the checkpoint may have
been copied into a directory that has no such file, or that of another training.

If the generators cannot be read, such a resume is refused, unless the function seeds each one before it draws from it.

This module imports neither torch nor NumPy, and the file holds no pickle.
"""

import json
import os
import random
import sys
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ....checkpoint_io.directory.catalog import committed_directory
from ....checkpoint_io.format.side_files import INITIAL_RANDOM, initial_random_archive, rank_file, unpack_initial_random
from ....checkpoint_io.host_random import host_streams, libraries, set_host_streams, state_tensor
from ....checkpoint_io.restore.outages import patiently
from ....checkpoint_io.storage.client import StoreError
from ....checkpoint_io.storage.location import Location, location_of, storage
from ....protocol.host.notes import Warn
from ....protocol.messages.agent_rank import Enter
from ....protocol.patching.patches import Patches
from ...collectives.devices import devices_with_context

FORMAT = 1
IN_RUN_DIRECTORY = "initial-random"
LARGEST_CHOSEN_SEED = 2**48
"""torch's own seeds are random 64-bit numbers, so a smaller one is from `manual_seed`, which also seeds the GPUs."""

_UNUSABLE = (OSError, ValueError, KeyError, TypeError, NotImplementedError)
"""What reading a file raises if it is unreachable, damaged or too new."""

Generators = dict[str, Any]
"""The states of the generators of the imported libraries, as JSON data."""


class InitialRandom:
    """The generators at one call of a resilient function. `warn` logs a warning."""

    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._own = self._used = _generators()
        self._enter: Enter | None = None
        self._is_kept = self._has_run = False
        self._error: Exception | None = None
        """Why the file that this round's resume may depend on is unusable."""
        self._unusable: Location | None = None
        """That file."""
        self._seeded = set[str]()
        self._patches = Patches()

    def begin(self, enter: Enter) -> None:
        """Set the generators for a round."""
        # an interrupt may end this method
        previous = self._enter
        self._enter = None
        if previous is None or previous.rank != enter.rank or self._error:
            stored = self._read(enter)
            self._used = self._own
            self._is_kept = False
            if stored:
                self._used = stored["generators"]
                self._is_kept = stored["kept"]
            if stored and stored["attempt"] != enter.attempt_id and enter.rank == 0:
                self._log_other_seed()
            if not (stored or self._error) and enter.function:  # a replacement would not run the earlier functions
                self._write_to(_path(enter), enter, kept=False)
        if self._has_run or self._used != self._own:
            self._has_run = True
            _set_generators(self._used)
        if self._error:
            self._watch_seeds()
        self._enter = enter
        self._has_run = True

    def hand_over(self) -> None:
        """Store this round's first generators for the process that replaces this one."""
        enter = self._enter
        if enter is None or self._error:
            return
        path = _in_run_directory(enter)
        if not (self._is_kept and path == _path(enter)):
            self._write_to(path, enter, kept=False)

    def end(self) -> None:
        self._patches.close()

    def keep(self) -> None:
        """Store this round's first generators for other processes and later launches. Raises StateMismatch."""
        if self._enter is None or self._is_kept:
            return
        if self._error:
            self._refuse_if_needed(self._enter, self._error)
        self._is_kept = bool(self._error) or self._write_to(_path(self._enter), self._enter, kept=True)

    def _watch_seeds(self) -> None:
        def note(name: str) -> None:
            if _generators()[name] == self._used.get(name):
                self._seeded.add(name)

        self._seeded.clear()
        for name, module in zip(("python", "numpy", "torch"), (random, *libraries()), strict=True):
            if module is not None:
                self._patches.before(module, "manual_seed" if name == "torch" else "seed", partial(note, name))

    def _refuse_if_needed(self, enter: Enter, error: Exception) -> None:
        from ....checkpoint_io.restore.plan import StateMismatch  # imports torch

        self.end()
        now = _generators()
        drawn = {name for name in ("python", "numpy") if now.get(name) != self._used.get(name)}
        if enter.resume is None or self._seeded >= {"torch", *drawn}:  # torch's seed also covers the GPUs
            return
        if isinstance(error, StoreError) and self._is_confirmed_by_store(enter):
            return
        if isinstance(error, OSError) and not isinstance(error, PermissionError):
            raise error  # the storage may recover for the next round
        reason = (
            f"cannot use {self._unusable} ({_reason(error)}), so this rank may have split its data or built its model "
            "with other random numbers than the saved run: put the file back, or delete it if the script sets the "
            "same seeds as then"
        )
        raise StateMismatch(enter.resume.save, [reason])

    def _is_confirmed_by_store(self, enter: Enter) -> bool:
        """Wait for an object store that was unavailable. Return whether the round has used the right generators."""
        if self._unusable is not None:
            with suppress(OSError):
                patiently(storage(self._unusable).read_limited, enter.settings.save_timeout)
        earlier = self._error
        stored = self._read(enter)
        if stored is not None and stored["generators"] != self._used:
            self._error = earlier  # so that the next round reads the file again
        return self._error is None

    def _log_other_seed(self) -> None:
        own, used = (_seed_of(each.get("torch", [])) for each in (self._own, self._used))
        if "torch" in self._own and "torch" in self._used and used != own < LARGEST_CHOSEN_SEED:
            self._warn(
                f"the script has set the seed {own}, but the training resumes with the random numbers of its first "
                f"seed, {used}: to train with the new seed, use another save directory"
            )

    def _read(self, enter: Enter) -> dict[str, Any] | None:
        """Return the stored generators that apply to this round. If there are none, set `_error` if a read failed."""
        self._error = None
        if (path := _path(enter) or _in_run_directory(enter)) is None or not (enter.round or enter.resume):
            return None
        stored = self._read_from(path, storage(path).read_limited, enter)
        if (archive := _archive(enter)) is not None:
            inside = self._read_from(
                archive, partial(unpack_initial_random, archive, enter.function, enter.rank), enter
            )
            if inside is not None and (stored is None or stored["generators"] != inside["generators"]):
                stored = inside
                self._store(path, inside)  # for the checkpoints that follow
        if stored is None:
            stored = _handed_over(enter)
        if stored is not None:
            self._error = None
        if self._error is not None:
            self._warn_of(self._error, self._unusable or path)
        if enter.resume is None:
            self._error = None
        return stored

    def _read_from(self, path: Location, read: Callable[[], bytes | None], enter: Enter) -> dict[str, Any] | None:
        try:
            return _applicable(read(), enter)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except _UNUSABLE as error:
            self._error = error
            self._unusable = path
            return None

    def _write_to(self, path: Location | None, enter: Enter, *, kept: bool) -> bool:
        if path is None:
            return True
        stored = {"format": FORMAT, "attempt": enter.attempt_id, "kept": kept, "generators": self._used}
        return self._store(path, stored | {"checksum": _checksum(self._used)})

    def _store(self, path: Location, stored: dict[str, Any]) -> bool:
        try:
            storage(path).write_own(json.dumps(stored).encode() + b"\n")
        except OSError as error:
            self._warn_of(error, path)
            return False
        return True

    def _warn_of(self, error: Exception, path: Location) -> None:
        self._warn(
            f"cannot use {path.parent} ({_reason(error)}), so a new process may enter the training function with other "
            "random numbers: seed the generators inside the function"
        )


def _applicable(content: bytes | None, enter: Enter) -> dict[str, Any] | None:
    """Decode a rank's file, and return it if it applies to this round. Raises if it is damaged or too new."""
    if content is None:
        return None
    stored = json.loads(content)
    if stored["format"] != FORMAT:
        raise NotImplementedError(f"format {stored['format']} needs a newer perdure")
    if stored.get("checksum") not in (None, _checksum(stored["generators"])):  # the first files have none
        raise ValueError("wrong checksum")
    if (stored["kept"] and enter.resume is not None) or stored["attempt"] == enter.attempt_id:
        return stored
    return None


def _reason(error: Exception) -> str:
    return str(error) if isinstance(error, NotImplementedError) else getattr(error, "strerror", "damaged contents")


def _checksum(generators: Generators) -> int:
    return zlib.crc32(json.dumps(generators).encode())


def _seed_of(state: list[int]) -> int:
    """Return the seed with which the state of any torch generator begins."""
    return int.from_bytes(state[:8], sys.byteorder)


def _path(enter: Enter) -> Location | None:
    save = enter.settings.save
    if enter.settings.lazy_save:
        return _in_run_directory(enter)
    if save is not None:
        return rank_file(location_of(save), INITIAL_RANDOM, enter.function, enter.rank)
    if enter.settings.non_persistent_local_ckpt_dir is None:
        return None
    return _in_run_directory(enter)


def _in_run_directory(enter: Enter) -> Location | None:
    run_dir = os.environ.get("PERDURE_RUN_DIR")
    if run_dir is None:
        return None
    return rank_file(location_of(run_dir), IN_RUN_DIRECTORY, enter.function, enter.rank)


def _handed_over(enter: Enter) -> dict[str, Any] | None:
    """Return the generators that a spent process of this attempt has left for this rank."""
    path = _in_run_directory(enter)
    if path is None or enter.settings.save is None:
        return None  # without `save`, the caller has read that file
    with suppress(*_UNUSABLE):
        stored = _applicable(storage(path).read_limited(), enter)
        if stored is not None and stored["attempt"] == enter.attempt_id:
            return stored
    return None


def _archive(enter: Enter) -> Location | None:
    """Return where the round's checkpoint has this rank's generators, if it is on the durable tier."""
    resume = enter.resume
    if resume is None or not resume.durable or enter.settings.save is None:
        return None
    root = location_of(resume.directory or enter.settings.save)
    return initial_random_archive(committed_directory(root, resume.save), enter.rank)


def _generators() -> Generators:
    states = host_streams()
    (_, torch) = libraries()
    if torch is not None and torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state(_own_gpu(torch))
    return json.loads(json.dumps(states, default=lambda each: list(each) if isinstance(each, bytes) else each.tolist()))


def _set_generators(states: Generators) -> None:
    _, torch = libraries()
    seed = torch and torch.initial_seed()
    set_host_streams(states)
    if torch is None or "torch" not in states:
        return
    if "cuda" in states and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(state_tensor(states["cuda"]), _own_gpu(torch))
    elif seed != torch.initial_seed() < LARGEST_CHOSEN_SEED:
        torch.cuda.manual_seed_all(torch.initial_seed())
    elif torch.cuda.is_initialized():  # reading its generator before the first round would have initialized CUDA
        torch.cuda.manual_seed_all(_seed_of(torch.cuda.get_rng_state(_own_gpu(torch)).tolist()))


def _own_gpu(torch: Any) -> int:
    """Return the rank's GPU, which is not the current one in a trainer that never calls `set_device`."""
    current = torch.cuda.current_device()
    used = devices_with_context()
    return used[0] if used and current not in used else current
