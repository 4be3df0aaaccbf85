"""The beat page: 8192 bytes of memory in which a rank notes its progress for its agent.

There is one writer (the rank) and one reader (the agent), without locks. Every word has 64 bits and is written with one
store, so the reader sees the old or the new value. Words that are written at different rates are in different cache
lines. Time stamps are nanoseconds of CLOCK_MONOTONIC, which both processes share.

The first half says what the rank is at, and which limits count for it: the agent writes them before the process starts,
so a program without the runtime knows them, too. The second half has how long things took (`section_times.py`).

The page is a memfd, so no file can be left behind. Its size is sealed: a rank that truncated it would kill the agent by
SIGBUS.
"""

import ctypes
import fcntl
import mmap
import os
from time import monotonic_ns
from typing import NamedTuple

from ...protocol.config.knobs import LIMIT_NAME_BYTES, LIMITS_MOST, limits_of
from ...protocol.config.section_limits import shortest_timeout
from ...protocol.messages.controller_agent import SAVES_REMEMBERED
from ...protocol.settings import Settings

PAGE_BYTES = 8192
MAGIC = 0x3154_4145_4250_0007
"""The version of the layout below."""

SECTIONS_RECORDED = 16
"""Open sections that the page has room for; deeper ones are only counted."""

WARM_UP = 3
"""So many sections of each name may take longer: the first steps compile, the first save makes its buffers."""

# Values of W_DYING: whether the process was about to exit, or its function had failed.
ALIVE, EXITING, RAISED = 0, 1, 2

# Word indices; eight words are one cache line.
W_MAGIC = 0
W_STEP = 8
W_PING = 9
W_HEARTBEAT = 10
"""When a client of the trainer's sent its last heartbeat in this round."""
W_AUTO = 16
W_IN_COLLECTIVE = 17
"""When the main thread was last probed, if it was in a collective then; otherwise 0. See `wait_probe.py`."""
W_PAUSE_UNTIL = 24
W_RESUMED = 25
"""When a pause last ended, or the rank last shadowed an iteration in torch's `Join`."""
W_PAUSE_MAX = 26
"""The `max` of the innermost open pause, in nanoseconds; 0 outside of a pause."""
W_ROUND = 32
W_ENTERED = 33
"""When the round began; 0 in a script without a resilient function."""
W_DYING = 40
W_CODE = 41
W_DEPTH = 48
W_LEFT = 49
"""When a section was left last in this round."""
W_USED = 50
"""1 if the trainer has left others than `checkpointing` in this round, and may also take its time outside of them."""
W_WATCHED = 51
"""Since when the trainer has a client that sends heartbeats and sections; 0: it has none."""
W_SECTIONS = 56
"""From here on, for each open section, outermost first: its number among the names, and when it was entered."""

W_SAVES = 96
"""The number of calls of `save` in this round; then, for each of the last ones: its step, and the step pinged last."""

W_STACKS = 120
"""The signal at which the rank prints the stacks of its threads, 0 if there is none;"""
W_STACKS_FILE = 121
"""and the descriptor of the file to which it does, 0 if there is none."""
W_LISTENS = 122
"""When the runtime thread ran Python last: it cannot while another thread holds the interpreter's lock."""
W_OUTLIVES = 124
"""1 while the rank does not die of SIGTERM, since that asks for the end of the whole job."""
W_NAMES = 128
"""From here on the names of sections, NAME_WORDS words each, so that whoever reads the page needs no other settings."""
NAME_WORDS = LIMIT_NAME_BYTES // 8
W_ENTRIES = W_NAMES + LIMITS_MOST * NAME_WORDS
"""From here on, for each name, how often this process has left a section of it, in all rounds."""
W_LIMITS = W_ENTRIES + LIMITS_MOST
"""From here on the limit of each name, in nanoseconds; 0 if it has none."""
W_OUTSIDE_LIMIT = W_LIMITS + LIMITS_MOST
W_FIRST_HEARTBEAT_LIMIT = W_OUTSIDE_LIMIT + 1
W_HEARTBEAT_LIMIT = W_OUTSIDE_LIMIT + 2
W_LEARNS = W_OUTSIDE_LIMIT + 3
"""1 if the job learns limits from how long things take."""
W_WORLD = W_OUTSIDE_LIMIT + 4
"""The number of ranks of the round."""
W_SHORTEST_LIMIT = W_OUTSIDE_LIMIT + 5
"""The shortest timeout that can apply to the rank."""

W_SPENT = 216
"""From here on where the time of the main thread went in this round, in nanoseconds; see `step_times.py`."""
W_WAITED = W_SPENT
"""It waited for other ranks, in collectives."""
W_LOADING = W_SPENT + 1
"""It waited for its data loader."""
W_COLLECTING = W_SPENT + 2
"""It collected garbage."""
W_STAGE = W_SPENT + 3
"""No time: the rank's stage of its pipeline, from 1 on; 0 if there is none, as far as is known."""
W_IN_SECTIONS = W_SPENT + 8
"""From here on, for each name: it was in a section of it, and did not wait for other ranks."""
SPENT_WORDS = 8 + LIMITS_MOST
W_SPENT_THEN = W_SPENT + SPENT_WORDS
"""From here on the same as it was at the last ping."""

W_TIMES = 512
"""From here on, for each name, how many of its sections took how long: TIME_STEPS words; see `section_times.py`."""
TIME_STEPS = 28
W_FIRST = W_TIMES + LIMITS_MOST * TIME_STEPS
"""From here on, for each name, the longest of this process's first sections."""
W_FIRST_OUTSIDE = W_FIRST + LIMITS_MOST
W_OUTSIDE = W_FIRST_OUTSIDE + 1
"""The longest time between two sections: of the first ones, and of those after them."""
W_FIRST_GAP = W_FIRST_OUTSIDE + 2
W_GAP = W_FIRST_OUTSIDE + 3
"""The longest time before a first heartbeat, and between two."""
W_HEARTBEATS = W_FIRST_OUTSIDE + 4
"""How many heartbeats this process has sent."""
TIMES_END = W_HEARTBEATS + 1
W_GROUP_TIMEOUT = TIMES_END
"""The least timeout of an NCCL process group that this process has made, in nanoseconds; 0 if it has made none."""

STEP_MAX = (1 << 63) - 1


class OpenSection(NamedTuple):
    """A section that a rank is in."""

    name: str
    entered_ns: int
    before: int
    """How many of this name the process has completed."""


class BeatReading(NamedTuple):
    """The page at one instant. Time stamps are nanoseconds of CLOCK_MONOTONIC, 0 if there was none in this round."""

    step: int
    """The last that was pinged; -1 if none was."""
    ping_ns: int
    auto_ns: int
    """The automatic stamp: the main thread ran Python then."""
    pause_until_ns: int
    """The end of a pause, past or to come: from then on time counts."""
    round: int
    sections: tuple[OpenSection, ...]
    """Open ones, outermost first."""
    left_ns: int
    """When a section was left last."""
    uses_sections: bool
    """The trainer has used others than `checkpointing`."""
    completed: int
    """How many sections the process has left, in all rounds."""
    heartbeat_ns: int
    """When a client of the trainer's sent the last heartbeat."""
    watched_ns: int
    """Since when the trainer has such a client."""
    dying: int
    """ALIVE, EXITING or RAISED."""
    code: int
    """The exit code, if `dying` is EXITING."""
    saves: tuple[tuple[int, int], ...] = ()
    """See `RankBeat`. All saves before the ping of `step` are among them."""
    entered_ns: int = 0
    """When the round began."""
    in_collective_ns: int = 0
    """See W_IN_COLLECTIVE."""
    pause_max_ns: int = 0
    """See W_PAUSE_MAX."""


def _nanoseconds(limit_s: float) -> int:
    """0 where there is no limit: none that somebody may have written as one, of 300 years, has room in a word."""
    return 0 if limit_s * 1e9 > STEP_MAX else int(limit_s * 1e9)


def note_save(words: "memoryview[int]", step: int) -> None:
    """Note in the page's `words` that `save` is called."""
    count = words[W_SAVES]
    at = W_SAVES + 1 + 2 * (count % SAVES_REMEMBERED)
    words[at], words[at + 1] = step, words[W_STEP]
    words[W_SAVES] = count + 1  # last, so that a reader sees only entries that are complete


def _saves(words: "memoryview[int]") -> tuple[tuple[int, int], ...]:
    count = max(words[W_SAVES], 0)
    last = range(max(count - SAVES_REMEMBERED, 0), count)
    places = (W_SAVES + 1 + 2 * (number % SAVES_REMEMBERED) for number in last)
    return tuple((words[at], words[at + 1]) for at in places)


def open_outermost(words: "memoryview[int]", number: int, now: int) -> None:
    """Open a section that need not be left before those that are open already. number: of its name

    Those of a `Round` are left in order, the last one first, so this one is put around all of them.
    """
    depth = words[W_DEPTH]
    for place in reversed(range(min(depth, SECTIONS_RECORDED - 1))):
        _move_section(words, place, place + 1)
    words[W_SECTIONS + 1] = now
    words[W_SECTIONS] = number
    words[W_DEPTH] = depth + 1


def close_outermost(words: "memoryview[int]", number: int) -> int:
    """Leave the outermost section of the name `number`. Returns when it was entered."""
    depth = words[W_DEPTH]
    recorded = range(min(depth, SECTIONS_RECORDED))
    found = next((place for place in recorded if words[W_SECTIONS + 2 * place] == number), len(recorded) - 1)
    entered = words[W_SECTIONS + 2 * found + 1]
    for place in recorded[found + 1 :]:
        _move_section(words, place, place - 1)
    words[W_DEPTH] = depth - 1
    return entered


def _move_section(words: "memoryview[int]", place: int, to: int) -> None:
    # The time first: between the two stores a reader sees a section that is too young, or none that is overdue.
    words[W_SECTIONS + 2 * to + 1] = words[W_SECTIONS + 2 * place + 1]
    words[W_SECTIONS + 2 * to] = words[W_SECTIONS + 2 * place]


_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_MAP_FIXED = 0x10
_MAP_FAILED = ctypes.c_void_p(-1).value


def map_page(address: int | None, flags: int, fd: int) -> int:
    """Map a page and return its address. Raises OSError."""
    # Not Python's mmap: that keeps a duplicate of the fd open, and cannot be replaced in place after a fork.
    found = _libc.mmap(address, PAGE_BYTES, mmap.PROT_READ | mmap.PROT_WRITE, flags, fd, 0)
    if found == _MAP_FAILED:
        code = ctypes.get_errno()
        raise OSError(code, f"cannot map the heartbeat page (fd {fd}): {os.strerror(code)}")
    return found


def unmap_page(address: int) -> None:
    _libc.munmap(address, PAGE_BYTES)


class BeatPage:
    """One mapping of a beat page."""

    __slots__ = ("_address", "fd", "words")

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._address = map_page(None, mmap.MAP_SHARED, fd)
        raw = (ctypes.c_char * PAGE_BYTES).from_address(self._address)
        self.words: memoryview[int] = memoryview(raw).cast("B").cast("q")
        """The page as signed 64-bit words."""

    @classmethod
    def create(cls, name: str = "perdure-beat") -> "BeatPage":
        """Make a page, in the agent. Its fd is not inheritable."""
        fd = os.memfd_create(name, os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        try:
            os.ftruncate(fd, PAGE_BYTES)
            fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SEAL)
            page = cls(fd)
        except BaseException:
            os.close(fd)
            raise
        page.words[W_STEP] = -1
        page.words[W_ROUND] = -1
        page.words[W_MAGIC] = MAGIC
        return page

    @classmethod
    def attach(cls, fd: int) -> "BeatPage":
        """Map the page behind an inherited fd, in the rank. Raises ValueError if it is no beat page of this version."""
        size = os.fstat(fd).st_size
        if size != PAGE_BYTES:
            raise ValueError(f"fd {fd} is not a heartbeat page: it has {size} bytes, not {PAGE_BYTES}")
        page = cls(fd)
        if page.words[W_MAGIC] != MAGIC:
            found = page.words[W_MAGIC]
            page.unmap()
            raise ValueError(f"fd {fd} is not a heartbeat page of this version: magic {found:#x}, not {MAGIC:#x}")
        return page

    def begin_round(self, index: int, settings: Settings, world_size: int = 1) -> None:
        """Empty the page for a new round. The round's number is written last."""
        words = self.words
        now = monotonic_ns()
        words[W_DEPTH] = words[W_LEFT] = words[W_USED] = 0
        words[W_HEARTBEAT] = words[W_WATCHED] = 0
        self.set_terms(settings, world_size)
        words[W_PAUSE_UNTIL] = words[W_RESUMED] = words[W_PAUSE_MAX] = words[W_IN_COLLECTIVE] = 0
        words[W_SAVES] = 0
        for at in range(W_SPENT, W_SPENT_THEN + SPENT_WORDS):
            words[at] = 0
        words[W_STEP] = -1
        words[W_PING] = 0
        words[W_AUTO] = words[W_ENTERED] = now
        words[W_DYING] = ALIVE
        words[W_ROUND] = index

    def set_terms(self, settings: Settings, world_size: int) -> None:
        """Write down which sections may be opened, and all limits.

        A process keeps its counts from round to round, unless a new controller has other names, or the number of ranks
        has changed: then its work takes another time.
        """
        words, sections = self.words, limits_of(settings.rank_section_timeouts)
        end = W_NAMES + LIMITS_MOST * NAME_WORDS
        table = b"".join(name.encode().ljust(LIMIT_NAME_BYTES, b"\0") for name in sections)
        new = memoryview(table.ljust(8 * (end - W_NAMES), b"\0")).cast("q")
        if words[W_NAMES:end] != new or words[W_WORLD] != world_size:
            words[W_NAMES:end] = new
            words[W_WORLD] = world_size
            for at in (*range(W_ENTRIES, W_ENTRIES + LIMITS_MOST), *range(W_TIMES, TIMES_END)):
                words[at] = 0
        for at, limit_s in enumerate(sections.values(), W_LIMITS):
            words[at] = _nanoseconds(limit_s)
        words[W_OUTSIDE_LIMIT] = _nanoseconds(settings.rank_out_of_section_timeout)
        words[W_FIRST_HEARTBEAT_LIMIT] = _nanoseconds(settings.initial_rank_heartbeat_timeout)
        words[W_HEARTBEAT_LIMIT] = _nanoseconds(settings.rank_heartbeat_timeout)
        words[W_SHORTEST_LIMIT] = _nanoseconds(shortest_timeout(settings))
        words[W_LEARNS] = int(settings.calc_ft_timeouts)

    def note_group(self, timeout_s: float) -> None:
        """The trainer has made an NCCL process group with this timeout."""
        known, new = self.words[W_GROUP_TIMEOUT], int(timeout_s * 1e9)
        self.words[W_GROUP_TIMEOUT] = min(known or new, new)

    def note_stage(self, stage: int) -> None:
        """The rank is in a pipeline, and has this place there, from 0 on."""
        self.words[W_STAGE] = stage + 1

    def last_words(self, dying: int, code: int) -> None:
        """Note how the training function was left. dying: EXITING or RAISED; code: the exit code with EXITING."""
        self.words[W_CODE] = code
        self.words[W_DYING] = dying

    def read(self) -> BeatReading:
        """Read the page. The rank may write between two words, so they may differ by one beat."""
        words = self.words
        pause_until = words[W_PAUSE_UNTIL]  # first: its end is noted before this is reset
        depth = min(max(words[W_DEPTH], 0), SECTIONS_RECORDED)
        left_ns = words[W_LEFT]
        sections = tuple(
            OpenSection(self.section_name(words[at]), words[at + 1], words[W_ENTRIES + words[at] % LIMITS_MOST])
            for at in range(W_SECTIONS, W_SECTIONS + 2 * depth, 2)
        )
        return BeatReading(
            step=words[W_STEP],  # before the saves, which are read last
            ping_ns=words[W_PING],
            auto_ns=words[W_AUTO],
            pause_until_ns=max(pause_until, words[W_RESUMED]),
            round=words[W_ROUND],
            sections=sections,
            left_ns=left_ns,
            uses_sections=bool(words[W_USED]),
            completed=sum(words[W_ENTRIES:W_LIMITS]),
            heartbeat_ns=words[W_HEARTBEAT],
            watched_ns=words[W_WATCHED],
            dying=words[W_DYING],
            code=words[W_CODE],
            saves=_saves(words),
            entered_ns=words[W_ENTERED],
            in_collective_ns=words[W_IN_COLLECTIVE],
            pause_max_ns=words[W_PAUSE_MAX],
        )

    def section_name(self, number: int) -> str:
        # A defective rank may overwrite its page with anything: the agent must go on.
        at = W_NAMES + number % LIMITS_MOST * NAME_WORDS
        return self.words[at : at + NAME_WORDS].tobytes().rstrip(b"\0").decode("ascii", "replace")

    def detach_after_fork(self) -> None:
        """In a forked child: replace the page by private memory, at the same address.

        A `ping` of the child then has no effect, and is not taken for one of its parent.
        """
        map_page(self._address, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED, -1)

    def unmap(self) -> None:
        """Drop the mapping; the fd stays open. Access to `words` then raises ValueError."""
        self.words.release()
        unmap_page(self._address)

    def close(self) -> None:
        """Drop the mapping and close the fd."""
        self.unmap()
        os.close(self.fd)
