"""The records of steps, and the side file in which a rank keeps those that follow its checkpoints.

A checkpoint may be committed before its next step has run, so the records cannot be in its shards. One file serves all
tiers. Only a thread touches it, because a step must never wait for storage. Records are evidence and not state: if the
file is lost, damaged or too new, a resume is merely unverified.

The records of a standby checkpoint cause no IO in a healthy job. A surviving rank writes them when its round ends. In
case it dies, it also sends all unwritten records to its writer process, which then stores them in a second file. That
file is separate because the writer may be late, and must not overwrite the records of the rank's successor.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread
from time import monotonic, sleep
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from ...checkpoint_io.format.side_files import STEP_RECORDS, rank_file
from ...checkpoint_io.storage.location import Location, location_of, storage
from ...protocol.checkpoints import RESUME_CANDIDATES, SaveId
from ...protocol.host.background import start_thread
from ...protocol.host.limited_reads import FileTooLarge
from ...protocol.messages.agent_rank import Enter
from ...protocol.optional.switches import RESUME_CHECK
from ...protocol.settings import Settings
from .setup_files import SETUP_FILES

FORMAT = 1
IN_RUN_DIRECTORY = "step-records"
ITEMS = 16
"""The most losses, batches and updates in the record of a step, and the most items of a list that are hashed."""
WAIT_S = 2.0
"""How long a restore waits for the file to be read, and the end of a round for it to be written."""
POLL_S = 0.001
WRITES_PER_S = 200
"""The most writes of all ranks together, while they train."""

Kind = Literal["durable", "local", "standby"]
LISTED: dict[Kind, int] = {"durable": RESUME_CANDIDATES, "local": 8, "standby": 2}
"""How many of the latest checkpoints keep their records."""

Defer = Callable[[str, str, bytes], None]
"""Takes a directory, the path of a file in it, and the content to write there if this process dies."""


class Batch(NamedTuple):
    """Hashes of a batch. Releases up to 0.11 have stored fewer fields, and some of them with another meaning.

    data: Of the tensors that hold its samples, among its `ITEMS` largest values. None if it has no such tensor.
    whole: Of all of those values, which may include a worker's ID.
    is_readable: None of those tensors is out of reach, as on a GPU.
    further: Of what `data` leaves out of those tensors, and of others with samples. None in a record of those releases.
    """

    data: int | None
    whole: int
    is_readable: bool = True
    further: int | None = None

    @property
    def samples(self) -> tuple[int | None, int | None]:
        return self.data, self.further

    @property
    def is_complete(self) -> bool:
        """Whether equal `samples` prove that two batches are the same."""
        return self.data is not None and self.is_readable


class StepRecord(msgspec.Struct, omit_defaults=True):
    """What a rank has seen of one step. Each list ends early if the step was interrupted.

    losses: The scalar of each backward pass, or None for one that is not finite.
    generators: A hash, at the first backward pass, of each global generator that was used since the previous step's.
    rates: The learning rates of each update.
    blank_steps: How many steps on a GPU have ended without a record just before, as when a CUDA graph is replayed.
    taken: The batches of an external loader, each with the number of its iterator. Empty before release 0.10.
    """

    losses: list[float | None] = []
    batches: list[Batch] = []
    generators: dict[str, int] = {}
    rates: list[list[float]] = []
    blank_steps: int = 0
    taken: list[tuple[int, Batch]] = []

    @property
    def has_earlier_hashes(self) -> bool:
        """Whether the batches were hashed by a release up to 0.11, so that they cannot be compared."""
        batches = [*self.batches, *(batch for _, batch in self.taken)]
        return any(batch.further is None for batch in batches)


class Conditions(msgspec.Struct, frozen=True):
    """What a step's results depend on besides the training state.

    script, arguments: Hashes of the main file and of its command line.
    kernels: Identifies the device and the libraries if a forward pass is deterministic. Otherwise it is empty.
    is_update_deterministic: The backward pass is deterministic too.
    edition: The job's edition, which changes when a start takes the present files. 0 if every start does.
    skipped: The first and the last step of each range that Megatron skips on request.
    """

    world_size: int
    attempt: int
    script: int
    arguments: int
    kernels: str
    is_update_deterministic: bool
    edition: int = 0
    skipped: tuple[tuple[int, int], ...] = ()


class Entry(msgspec.Struct, omit_defaults=True):
    """The steps that have followed a checkpoint in the round that saved it.

    state: An adapter's hashes of saved state whose absence the next losses would not show.
    files: The `SetupFiles.checksums` when the checkpoint was taken.
    """

    checkpoint: SaveId
    kind: Kind
    conditions: Conditions
    steps: list[StepRecord]
    state: dict[str, int] = {}
    files: dict[int, int] = {}


class _Contents(msgspec.Struct):
    format: int
    entries: list[Entry]


def native_id(step: int) -> SaveId:
    """Return the ID for a framework's own checkpoint, which replaces an earlier one of its step."""
    return SaveId(step, 0, -1)


def decode(content: bytes) -> list[Entry]:
    """Return the entries of a file, or none if it is damaged or has another format."""
    with suppress(msgspec.DecodeError):
        contents = msgspec.json.decode(content, type=_Contents)
        if contents.format == FORMAT:
            return contents.entries
    return []


def _entry_of(checkpoint: SaveId, entries: Iterable[Entry]) -> Entry | None:
    return next((entry for entry in entries if entry.checkpoint == checkpoint), None)


def _read_entries(path: Location) -> list[Entry]:
    try:
        return decode(storage(path).read_limited())
    except (FileNotFoundError, FileTooLarge):
        return []


def _latest(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries to keep. Of two for one checkpoint, the later one counts."""
    distinct: dict[SaveId, Entry] = {}
    for entry in entries:
        distinct.pop(entry.checkpoint, None)
        distinct[entry.checkpoint] = entry
    kept: list[Entry] = []
    for kind, limit in LISTED.items():
        kept += [entry for entry in distinct.values() if entry.kind == kind][-limit:]
    return kept


class RecordFile:
    """One rank's files during one round. The main thread may be interrupted, so it shares no lock with the other."""

    def __init__(self, enter: Enter, settings: Callable[[], Settings], defer: Defer) -> None:
        """settings: returns the job's present settings, because an operator may change `save`."""
        self._enter = enter
        self._settings = settings
        self._defer = defer
        self._earlier: list[Entry] | None = None
        """The entries of earlier rounds; None until the file has been read."""
        self._added: list[Entry] = []
        self._written = self._added
        self._attempts = 0
        self._looked_at_step = 0 if enter.resume is None else enter.resume.step
        self._awaits_save = settings().lazy_save
        """Whether `save` may not exist yet, so that the records go to the run directory."""
        self._wakeups = SimpleQueue[None]()
        self._closing = Event()
        self._thread = Thread(target=self._serve, name="perdure-records", daemon=True)
        self._thread.start()
        if enter.resume is not None:
            self._wake()

    def find(self, checkpoint: SaveId) -> Entry | None:
        """Return what an earlier round has recorded after a checkpoint. Waits up to WAIT_S for the file."""
        self._wake()
        deadline = monotonic() + WAIT_S
        while not self._attempts and monotonic() < deadline:
            sleep(POLL_S)
        entry = _entry_of(checkpoint, self._earlier or ())
        if entry is not None and entry.kind != "standby":
            return entry
        if (entry is None or not entry.steps) and checkpoint != native_id(checkpoint.step):
            entry = _entry_of(checkpoint, self._read_deferred(deadline)) or entry
        if entry is not None:
            # The job may resume from this checkpoint again, so later standby checkpoints must not displace it.
            self.add([replace(entry, kind="durable")])
        return entry

    @property
    def earlier(self) -> Sequence[Entry]:
        """The entries of earlier rounds, as far as they have been read."""
        return self._earlier or ()

    def add(self, entries: Sequence[Entry]) -> None:
        self._added = _latest([*self._added, *entries])
        self._defer_unwritten()
        if any(entry.kind != "standby" for entry in entries):
            self._wake()

    def close(self) -> None:
        """Write what is left, and wait up to WAIT_S for that."""
        self._closing.set()
        self._wake()
        self._thread.join(WAIT_S)
        if self._added:
            self._defer_unwritten()

    def _directories(self) -> list[tuple[str, str]]:
        """Return each directory that may hold records, with the name of their subdirectory. Raises KeyError.

        New records go to the last one.
        """
        settings = self._settings()
        directories: list[tuple[str, str]] = []
        if settings.save is None or settings.lazy_save or self._awaits_save:
            directories.append((os.environ["PERDURE_RUN_DIR"], IN_RUN_DIRECTORY))
        if settings.save is not None and not self._awaits_save:
            directories.append((settings.save, STEP_RECORDS))
        return directories

    def _deferred_files(self) -> list[tuple[str, str]]:
        """Like `_directories`, with the path of the file that the writer process stores."""
        name = f"function{self._enter.function}-rank{self._enter.rank}-deferred.json"
        return [(root, f"{directory}/{name}") for root, directory in self._directories()]

    def _defer_unwritten(self) -> None:
        written = set(map(id, self._written))
        unwritten = [entry for entry in self._added if id(entry) not in written]
        content = b""
        if unwritten:
            content = msgspec.json.encode(_Contents(FORMAT, unwritten))
        with suppress(KeyError):
            self._defer(*self._deferred_files()[-1], content)

    def _read_deferred(self, deadline: float) -> list[Entry]:
        """Return what a dead predecessor has left. At the start of the round, that may not have been written yet."""
        results: list[list[Entry]] = []

        def read() -> None:
            entries: list[Entry] = []
            with suppress(Exception):
                for root, name in self._deferred_files():
                    entries += _read_entries(location_of(root) / name)
            results.append(_latest(entries))

        with suppress(RuntimeError):  # the process cannot start a thread
            start_thread("perdure-records-reader", read)
            while not results and monotonic() < deadline:
                sleep(POLL_S)
        return results[0] if results else []

    def _wake(self) -> None:
        if self._wakeups.empty():
            self._wakeups.put(None)

    @RESUME_CHECK.tolerant()
    def _serve(self) -> None:
        while True:
            self._wakeups.get()
            if self._added is not self._written:
                # All ranks add an entry in the same step, so they take turns.
                self._closing.wait(self._enter.rank / WRITES_PER_S)
            if self._closing.is_set():
                break
            self._synchronize()
            self._attempts += 1
            self._look_at_setup_files()
            self._closing.wait((self._enter.world_size - 1 - self._enter.rank) / WRITES_PER_S)
        if self._added is not self._written:
            self._synchronize()

    def _look_at_setup_files(self) -> None:
        """Look once for each new checkpoint, although its entry is written after each of its steps."""
        step = max((entry.checkpoint.step for entry in self._added), default=0)
        if step > self._looked_at_step:
            self._looked_at_step = step
            SETUP_FILES.look()

    def _synchronize(self) -> None:
        """Read the file once, and write the new entries. The checkpoints report the errors of their storage."""
        added = self._added
        with suppress(Exception):
            if self._awaits_save:
                self._awaits_save = not location_of(self._settings().save or "").exists()
            directories = [(location_of(root), name) for root, name in self._directories()]
            mounted = storage(directories[-1][0]).mounted_path()
            if mounted is not None and not mounted.is_dir():
                return  # a write would create a directory that is only unmounted
            paths = [rank_file(root, name, self._enter.function, self._enter.rank) for root, name in directories]
            if self._earlier is None:
                self._earlier = _latest(entry for path in paths for entry in _read_entries(path))
            if added is not self._written:
                content = msgspec.json.encode(_Contents(FORMAT, _latest([*self._earlier, *added])))
                # A restart waits for the last write, and its sync would queue behind the rescue's shards.
                storage(paths[-1]).write_own(content, sync=not self._closing.is_set())
                self._written = added
