"""The heartbeat page: 8192 bytes of shared memory in which a rank records its progress for its agent.

Reporting a step costs the rank a few memory stores and no system call. The agent polls the page, and can read it even
while the rank holds the GIL, is stopped or is dead.

The page is an array of signed 64-bit words, indexed by the `W_` constants. Timestamps are nanoseconds of
CLOCK_MONOTONIC, which both processes share, and 0 means "never". Words that are written at different rates are in
different cache lines.

There are no locks, because a rank that hung while holding one would block the agent. Instead:

- The rank is the only writer while it runs, and the agent only reads, except for W_MAY_OVERWRITE and W_DEBUGGED.
- Each word is written with one store, so the agent sees either its old or its new value.
- A reading of several words is not atomic. Where that matters, the order of stores is chosen so that an intermediate
  state is harmless: a counter is written after its entry, and a half-moved section looks too recent, never overdue.
- The agent bounds every index that it reads, because a faulty rank may overwrite the page with anything.

The first half holds the rank's current state and its timeouts. The agent writes the timeouts before the process starts,
so a script without perdure's runtime has them too. The second half holds measured durations (`section_times.py`), and
the last 64 bytes hold the mutex of `death_watch.py`.

The page is a memfd, so no file can be left behind. Its size is sealed, because a rank that truncated it would kill the
agent with SIGBUS.
"""

import ctypes
import fcntl
import mmap
import os
from contextlib import suppress
from time import monotonic_ns
from typing import NamedTuple

from ...protocol.config.knobs import LIMIT_NAME_BYTES, MAX_SECTIONS
from ...protocol.config.section_limits import shortest_timeout
from ...protocol.host.syscalls import (
    F_ADD_SEALS,
    F_SEAL_GROW,
    F_SEAL_SEAL,
    F_SEAL_SHRINK,
    MFD_ALLOW_SEALING,
    MFD_CLOEXEC,
    memfd_create,
)
from ...protocol.messages.controller_agent import SAVES_REMEMBERED
from ...protocol.settings import Settings

PAGE_BYTES = 8192
MAGIC = 0x3154_4145_4250_000A
"""Identifies a heartbeat page and the version of its layout."""

SECTIONS_RECORDED = 16
"""How many nested open sections the page records. Deeper ones are only counted."""

WARM_UP = 3
"""How many initial sections of each name may take longer, because they compile code or allocate buffers."""

# Values of W_DYING: running normally, about to exit, or the training function raised.
ALIVE = 0
EXITING = 1
RAISED = 2

# Word indices; eight words are one cache line.
W_MAGIC = 0
W_STEP = 8
W_PING = 9
W_HEARTBEAT = 10
"""When the trainer's heartbeat client last sent a heartbeat in this round."""
W_FIRST_PING = 11
W_FIRST_STEP = 12
W_STRIDE = 13
"""The steps between the round's first two pings, at least 1; 0 until the second ping."""
W_STALLED = 14
"""The nanoseconds that the rank has lost in stalls in this round; see `stall_meter.py`."""
W_ACTIVE = 15
"""When the trainer last called `Round.report_activity` in this round."""
W_AUTO = 16
W_IN_COLLECTIVE = 17
"""When the main thread was last probed, if it was in a collective then; otherwise 0. See `wait_probe.py`."""
W_IN_LOADER = 18
"""1 if the main thread was waiting for a DataLoader when it was last probed."""
W_COMPILING = 19
"""When the running compilation of `torch.compile` began, or 0 if there is none. See `compilations.py`."""
W_COMPILED = 20
"""When a compilation last ended."""
W_SAMPLING = 21
W_SAMPLING_MAX = 22
"""When a pause for undeclared sampling began, and its `max` in nanoseconds. A ping ends it. See `sampling.py`."""
W_COLLECTIVE_LIMIT = 23
"""The nanoseconds for which the rank may wait in one collective, even in a pause; 0 for no such timeout."""
W_PAUSE_UNTIL = 24
W_RESUMED = 25
"""When a pause last ended, or the rank last shadowed an iteration in torch's `Join`."""
W_PAUSE_MAX = 26
"""The `max` of the innermost open pause, in nanoseconds; 0 outside of a pause."""
W_ATOMIC = 27
"""The number of open `atomic()` blocks."""
W_SHIELDED = 28
"""1 while an update defers the interrupt."""
W_ROUND_OVER = 29
"""1 once the round's training function has exited."""
W_USES_NCCL = 30
"""1 once the process has created an NCCL group, behind whose collectives it may wait with the GIL held."""
W_HAS_TRAINED = 31
"""1 if the activity of W_ACTIVE follows the training."""
W_ROUND = 32
W_ENTERED = 33
"""When the round began, or 0 in an unmodified script."""
W_BEFORE_RESTORE = 34
"""1 while the rank has not begun to read the checkpoint that its round resumes from."""
W_OBSERVED_ROUND = 35
"""The round plus 1, while an unmodified script is observed (`rank/observer/`). Its pings start no timeout."""
W_OBSERVED_PID = 36
W_TRAINS_SINCE = 37
"""The Unix time of that script's first step."""
W_MAY_OVERWRITE = 38
"""1 once that script may overwrite the checkpoints of earlier rounds. The agent writes this word."""
W_DEBUGGED = 39
"""1 while any process of the job is in a debugger. The agent writes this word."""
W_DYING = 40
W_CODE = 41
W_DEPTH = 48
W_LEFT = 49
"""When a section last ended in this round."""
W_USED = 50
"""1 once a section other than `checkpointing` has ended in this round. The out-of-section timeout then applies."""
W_WATCHED = 51
"""When the trainer created a client that reports heartbeats and sections, or 0 if it has none."""
W_PASS = 52
"""The `Pass` that a pipeline stage runs in the round's first step, or 0. It began at W_ACTIVE."""
W_PASS_LIMIT = 53
"""The nanoseconds that the round's first step gets again whenever a pass begins or ends; 0 outside of that step."""
W_SECTIONS = 56
"""The start of two words per open section, outermost first: the index of its name, and when it was entered."""

W_SAVES = 96
"""The number of `save` calls in this round, followed by a ring buffer of (saved step, last pinged step) pairs."""

W_STACKS = 120
"""The signal that makes the rank dump its stacks, or 0 if there is none."""
W_STACKS_FILE = 121
"""The rank's descriptor of the file that receives stack dumps, or 0 if there is none."""
W_RUNTIME_RAN = 122
"""When the runtime thread last ran. It cannot run while another thread holds the GIL."""
W_HANDLES_SIGTERM = 124
"""1 while the rank handles SIGTERM as a request to stop the whole job, instead of dying."""
W_TRAINER_PID = 125
"""The pid of the process with perdure's runtime, or 0. The agent may have started a wrapper such as `uv run`."""
W_EXPECTS_FUNCTION = 126
"""1 while a script that has created its own process group is expected to call a resilient function."""
W_NAMES = 128
"""The start of the section names, NAME_WORDS words each. With them a reader of the page needs no settings."""
NAME_WORDS = LIMIT_NAME_BYTES // 8
W_ENTRIES = W_NAMES + MAX_SECTIONS * NAME_WORDS
"""The start of one word per name: how many such sections this process has completed, over all rounds."""
W_LIMITS = W_ENTRIES + MAX_SECTIONS
"""The start of one word per name: its timeout in nanoseconds, or 0 if it has none."""
W_OUTSIDE_LIMIT = W_LIMITS + MAX_SECTIONS
W_FIRST_HEARTBEAT_LIMIT = W_OUTSIDE_LIMIT + 1
W_HEARTBEAT_LIMIT = W_OUTSIDE_LIMIT + 2
W_LEARNS = W_OUTSIDE_LIMIT + 3
"""1 if the job learns timeouts from measured durations."""
W_WORLD = W_OUTSIDE_LIMIT + 4
"""The round's world size."""
W_SHORTEST_LIMIT = W_OUTSIDE_LIMIT + 5
"""The shortest timeout that can apply to the rank."""
W_SAFETY_FACTOR = W_OUTSIDE_LIMIT + 6
"""The setting `safety_factor`, in thousandths."""

W_SPENT = 216
"""The start of the main thread's time totals for this round, in nanoseconds; see `step_times.py`."""
W_WAITED = W_SPENT
"""Time spent waiting for other ranks in collectives."""
W_LOADING = W_SPENT + 1
"""Time spent waiting for the data loader."""
W_COLLECTING = W_SPENT + 2
"""Time spent in garbage collection."""
W_STAGE = W_SPENT + 3
"""The rank's pipeline stage, starting at 1, or 0 if none is known. This word is not a time."""
W_STEP_SECTIONS = W_SPENT + 4
W_STEP_SECTION_END = W_SPENT + 5
"""How many sections named "step" ended before the round's first ping, and when the last of them did."""
W_PAUSED = W_SPENT + 6
"""Time spent in pauses that have ended."""
W_IRREGULAR = W_SPENT + 7
"""The rank's own time beyond the usual in exceptionally long steps: stalls, evaluations and checkpoints."""
W_IN_SECTIONS = W_SPENT + 8
"""The start of one word per name: time spent in such sections, excluding waits for other ranks."""
SPENT_WORDS = 8 + MAX_SECTIONS
W_SPENT_THEN = W_SPENT + SPENT_WORDS
"""The start of a copy of the W_SPENT words, made at the last ping."""

W_IN_GROUPS = W_SPENT_THEN + SPENT_WORDS
"""Time spent creating process groups. The words up to START_END time a round's start; see `start_times.py`."""
W_IN_RESTORE = W_IN_GROUPS + 1
W_WAITED_IN_RESTORE = W_IN_GROUPS + 2
W_RESTORE_BEGAN = W_IN_GROUPS + 3
W_STEPS_BEGAN = W_IN_GROUPS + 4
W_WAITED_BEFORE_STEPS = W_IN_GROUPS + 5
W_WAITED_IN_START = W_IN_GROUPS + 6
"""W_WAITED at the end of the first step."""
W_STARTS_OVER = W_IN_GROUPS + 7
"""1 if the training begins at step 0, so that it has had nothing to restore."""
START_END = W_IN_GROUPS + 8

W_TIMES = 512
"""The start of one duration histogram per name, with TIME_STEPS buckets each; see `section_times.py`."""
TIME_STEPS = 28
W_FIRST = W_TIMES + MAX_SECTIONS * TIME_STEPS
"""The start of one word per name: the longest of this process's warm-up sections."""
W_FIRST_OUTSIDE = W_FIRST + MAX_SECTIONS
W_OUTSIDE = W_FIRST_OUTSIDE + 1
"""The longest time between two sections, during warm-up (W_FIRST_OUTSIDE) and after it (W_OUTSIDE)."""
W_FIRST_GAP = W_FIRST_OUTSIDE + 2
W_GAP = W_FIRST_OUTSIDE + 3
"""The longest wait for a first heartbeat (W_FIRST_GAP), and the longest gap between two heartbeats (W_GAP)."""
W_HEARTBEATS = W_FIRST_OUTSIDE + 4
"""How many heartbeats this process has sent."""
TIMES_END = W_HEARTBEATS + 1
W_GROUP_TIMEOUT = TIMES_END
"""The shortest timeout of this process's NCCL process groups in nanoseconds, or 0 if it has created none."""

SILENT_S = 0.5
"""A runtime thread that has not run for this long probably cannot get the GIL."""

STEP_MAX = (1 << 63) - 1


class OpenSection(NamedTuple):
    """A section that a rank is in."""

    name: str
    entered_ns: int
    before: int
    """How many sections with this name the process has completed."""


class BeatReading(NamedTuple):
    """A copy of a heartbeat page; see the `W_` constants. Timestamps are 0 for "not in this round"."""

    step: int
    """The last pinged step, or -1 before the first ping."""
    ping_ns: int
    auto_ns: int
    """The automatic heartbeat: when the main thread was last seen running Python code."""
    pause_until_ns: int
    """When the latest pause ended or will end, or a compilation ended. Timeouts count from then."""
    round: int
    sections: tuple[OpenSection, ...]
    """The open sections, outermost first."""
    left_ns: int
    uses_sections: bool
    """Whether the trainer has used a section other than `checkpointing`."""
    completed: int
    """How many sections the process has completed, over all rounds."""
    heartbeat_ns: int
    watched_ns: int
    dying: int
    """ALIVE, EXITING or RAISED."""
    code: int
    """The exit code, if `dying` is EXITING."""
    saves: tuple[tuple[int, int], ...]
    """See `RankBeat`. Includes the `save` calls made before the ping of `step`."""
    entered_ns: int
    in_collective_ns: int
    pause_max_ns: int
    runtime_ran_ns: int
    uses_nccl: bool
    defers_interrupt: bool
    """Whether the main thread is in `atomic()`, in a shielded update, or past the training function."""
    has_trained: bool
    active_ns: int
    in_loader: bool
    compiling_ns: int
    collective_limit_ns: int
    pass_limit_ns: int
    steps_began_ns: int


def _nanoseconds(limit_s: float) -> int:
    """Convert a timeout to nanoseconds. Return 0 (no timeout) if it overflows 64 bits, at about 300 years."""
    return 0 if limit_s * 1e9 > STEP_MAX else int(limit_s * 1e9)


def round_of(words: "memoryview[int]") -> int:
    """Return the round that the page's steps belong to, or -1."""
    return words[W_OBSERVED_ROUND] - 1 if words[W_OBSERVED_ROUND] else words[W_ROUND]


def note_early_ping(words: "memoryview[int]", now: int) -> None:
    """Record the round's first or second ping, whose step is already in the heartbeat page."""
    if not words[W_FIRST_PING]:
        words[W_FIRST_STEP] = words[W_STEP]
        words[W_WAITED_IN_START] = words[W_WAITED]
        words[W_FIRST_PING] = now
    elif words[W_STEP] != words[W_FIRST_STEP]:
        if words[W_USES_NCCL]:  # a GPU's waits become known one step late
            words[W_WAITED_IN_START] = words[W_WAITED]
        words[W_STRIDE] = min(max(words[W_STEP] - words[W_FIRST_STEP], 1), STEP_MAX)


def note_save(words: "memoryview[int]", step: int) -> None:
    """Record in the heartbeat page that the rank has called `save` for a checkpoint of `step`."""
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
    """Open a section with the name index `number` that may end later than the sections that are already open.

    A `Round` closes its sections in stack order, so this one is inserted at the bottom of the stack.
    """
    depth = words[W_DEPTH]
    for place in reversed(range(min(depth, SECTIONS_RECORDED - 1))):
        _move_section(words, place, place + 1)
    words[W_SECTIONS + 1] = now
    words[W_SECTIONS] = number
    words[W_DEPTH] = depth + 1


def close_outermost(words: "memoryview[int]", number: int) -> int:
    """Close the outermost section with the name index `number`, and return when it was entered."""
    depth = words[W_DEPTH]
    recorded = range(min(depth, SECTIONS_RECORDED))
    found = next((place for place in recorded if words[W_SECTIONS + 2 * place] == number), len(recorded) - 1)
    entered = words[W_SECTIONS + 2 * found + 1]
    for place in recorded[found + 1 :]:
        _move_section(words, place, place - 1)
    words[W_DEPTH] = depth - 1
    return entered


def _move_section(words: "memoryview[int]", place: int, to: int) -> None:
    # Store the time first, so that a reader between the two stores does not see a section as overdue.
    words[W_SECTIONS + 2 * to + 1] = words[W_SECTIONS + 2 * place + 1]
    words[W_SECTIONS + 2 * to] = words[W_SECTIONS + 2 * place]


_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_MAP_FIXED = 0x10
_MAP_FAILED = ctypes.c_void_p(-1).value


def map_page(address: int | None, flags: int, fd: int) -> int:
    """Map a heartbeat page into memory and return its address. Raises OSError."""
    # Python's mmap would keep a duplicate of the descriptor open, and cannot be remapped in place after a fork.
    found = _libc.mmap(address, PAGE_BYTES, mmap.PROT_READ | mmap.PROT_WRITE, flags, fd, 0)
    if found == _MAP_FAILED:
        code = ctypes.get_errno()
        raise OSError(code, f"cannot map the heartbeat page (fd {fd}): {os.strerror(code)}")
    return found


def unmap_page(address: int) -> None:
    _libc.munmap(address, PAGE_BYTES)


class BeatPage:
    """One mapping of a heartbeat page."""

    __slots__ = ("_address", "fd", "words")

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self._address = map_page(None, mmap.MAP_SHARED, fd)
        raw = (ctypes.c_char * PAGE_BYTES).from_address(self._address)
        self.words: memoryview[int] = memoryview(raw).cast("B").cast("q")
        """The page as signed 64-bit words."""

    @classmethod
    def create(cls, name: str = "perdure-beat") -> "BeatPage":
        """Create a heartbeat page, in the agent. Its descriptor is not inheritable."""
        fd = memfd_create(name, MFD_CLOEXEC | MFD_ALLOW_SEALING)
        try:
            os.ftruncate(fd, PAGE_BYTES)
            fcntl.fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL)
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
        """Map the heartbeat page that a rank has inherited. Raises ValueError if `fd` is not one of this version."""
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
        """Reset the heartbeat page for a new round. The round number is written last."""
        words = self.words
        now = monotonic_ns()
        words[W_DEPTH] = words[W_LEFT] = words[W_USED] = 0
        words[W_HEARTBEAT] = words[W_WATCHED] = 0
        self.write_timeouts(settings, world_size)
        pauses = W_PAUSE_UNTIL, W_RESUMED, W_PAUSE_MAX, W_SAMPLING, W_COLLECTIVE_LIMIT
        deferrals = W_ATOMIC, W_SHIELDED, W_ROUND_OVER
        activities = W_IN_COLLECTIVE, W_ACTIVE, W_HAS_TRAINED, W_IN_LOADER, W_COMPILING, W_COMPILED, W_SAVES
        passes = W_PASS, W_PASS_LIMIT
        for at in (*pauses, *deferrals, *activities, *passes, *range(W_SPENT, START_END)):
            words[at] = 0
        words[W_STEP] = -1
        words[W_PING] = words[W_FIRST_PING] = words[W_STRIDE] = words[W_STALLED] = 0
        words[W_AUTO] = words[W_ENTERED] = now
        words[W_DYING] = ALIVE
        words[W_ROUND] = index

    def note_progress(self) -> None:
        """Restart the rank's hang timeouts, as the end of a pause does. Any thread may call this."""
        with suppress(ValueError):  # the page has been unmapped
            self.words[W_RESUMED] = monotonic_ns()

    def note_before_restore(self, is_before: bool) -> None:
        """Record whether the rank has yet to read the checkpoint of its round."""
        with suppress(ValueError):  # a script may read the checkpoint after the page has been unmapped
            self.words[W_BEFORE_RESTORE] = is_before

    def note_debugged(self, is_debugged: bool) -> None:
        """Record, in the agent, whether any process of the job is in a debugger."""
        with suppress(ValueError):  # the process has ended, and its page is unmapped
            self.words[W_DEBUGGED] = is_debugged

    def write_timeouts(self, settings: Settings, world_size: int) -> None:
        """Write the section names and all timeouts to the heartbeat page.

        Counts and measured durations carry over between rounds. They are reset if the names change, or if the world
        size changes, which alters the duration of the work.
        """
        words = self.words
        sections = settings.section_timeouts
        table = b"".join(name.encode().ljust(LIMIT_NAME_BYTES, b"\0") for name in sections)
        new = memoryview(table.ljust(8 * (W_ENTRIES - W_NAMES), b"\0")).cast("q")
        if words[W_NAMES:W_ENTRIES] != new or words[W_WORLD] != world_size:
            words[W_NAMES:W_ENTRIES] = new
            words[W_WORLD] = world_size
            for at in (*range(W_ENTRIES, W_ENTRIES + MAX_SECTIONS), *range(W_TIMES, TIMES_END)):
                words[at] = 0
        for at, limit_s in enumerate(sections.values(), W_LIMITS):
            words[at] = _nanoseconds(limit_s)
        words[W_OUTSIDE_LIMIT] = _nanoseconds(settings.rank_out_of_section_timeout)
        words[W_FIRST_HEARTBEAT_LIMIT] = _nanoseconds(settings.initial_rank_heartbeat_timeout)
        words[W_HEARTBEAT_LIMIT] = _nanoseconds(settings.rank_heartbeat_timeout)
        words[W_SHORTEST_LIMIT] = _nanoseconds(shortest_timeout(settings))
        words[W_LEARNS] = int(settings.calc_ft_timeouts)
        words[W_SAFETY_FACTOR] = min(int(1000 * settings.safety_factor), STEP_MAX)

    def note_group(self, timeout_s: float) -> None:
        """Record the timeout of a new NCCL process group in the heartbeat page, which keeps the shortest one."""
        known = self.words[W_GROUP_TIMEOUT]
        new = int(timeout_s * 1e9)
        self.words[W_GROUP_TIMEOUT] = min(known or new, new)
        self.words[W_USES_NCCL] = 1

    def note_stage(self, stage: int) -> None:
        """Record the rank's zero-based pipeline stage."""
        self.words[W_STAGE] = stage + 1

    def record_ending(self, dying: int, code: int) -> None:
        """Record how the training function ended: `dying` is RAISED, or EXITING with the exit code `code`."""
        self.words[W_CODE] = code
        self.words[W_DYING] = dying

    def read(self) -> BeatReading:
        """Return a copy of the heartbeat page. The rank may write meanwhile, so fields may be one update apart."""
        words = self.words
        pause_until = words[W_PAUSE_UNTIL]  # read first: the rank sets W_RESUMED before it clears this word
        compiling_ns = words[W_COMPILING]  # likewise, with W_COMPILED
        pause_max_ns = words[W_PAUSE_MAX]
        sampling_ns = words[W_SAMPLING]
        if sampling_ns > words[W_PING] and not pause_max_ns and not words[W_DEPTH]:
            pause_max_ns = words[W_SAMPLING_MAX]
            pause_until = sampling_ns + pause_max_ns
        depth = min(max(words[W_DEPTH], 0), SECTIONS_RECORDED)
        left_ns = words[W_LEFT]
        sections = tuple(
            OpenSection(self.section_name(words[at]), words[at + 1], words[W_ENTRIES + words[at] % MAX_SECTIONS])
            for at in range(W_SECTIONS, W_SECTIONS + 2 * depth, 2)
        )
        return BeatReading(
            step=words[W_STEP],  # before the saves, which are read last
            ping_ns=words[W_PING],
            auto_ns=words[W_AUTO],
            pause_until_ns=max(pause_until, words[W_RESUMED], words[W_COMPILED]),
            round=round_of(words),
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
            pause_max_ns=pause_max_ns,
            runtime_ran_ns=words[W_RUNTIME_RAN],
            uses_nccl=bool(words[W_USES_NCCL]),
            defers_interrupt=bool(words[W_ATOMIC] or words[W_SHIELDED] or words[W_ROUND_OVER]),
            has_trained=bool(words[W_HAS_TRAINED]),  # before W_ACTIVE, which the rank writes first
            active_ns=words[W_ACTIVE],
            in_loader=bool(words[W_IN_LOADER]),
            collective_limit_ns=words[W_COLLECTIVE_LIMIT],
            compiling_ns=compiling_ns,
            pass_limit_ns=words[W_PASS_LIMIT],
            steps_began_ns=words[W_STEPS_BEGAN],
        )

    def section_name(self, number: int) -> str:
        # The modulo keeps the index in range even if a faulty rank has overwritten its page.
        at = W_NAMES + number % MAX_SECTIONS * NAME_WORDS
        return self.words[at : at + NAME_WORDS].tobytes().rstrip(b"\0").decode("ascii", "replace")

    def checkpoint_section(self) -> int:
        """Return the name index of the section `checkpointing`, which every job has."""
        return next((number for number in range(MAX_SECTIONS) if self.section_name(number) == "checkpointing"), 0)

    def note_checkpoint_wait(self, seconds: float) -> None:
        """Count the main thread's wait for a checkpoint as time in the section `checkpointing`, unless that is open."""
        at = W_IN_SECTIONS + self.checkpoint_section()
        if self.words[at] >= 0:
            self.words[at] += int(seconds * 1e9)

    def detach_after_fork(self) -> None:
        """In a forked child, replace the heartbeat page with private memory at the same address.

        A `ping` in the child then has no effect, instead of counting as the parent's progress.
        """
        map_page(self._address, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED, -1)

    def unmap(self) -> None:
        """Unmap the heartbeat page but keep its descriptor open. Accessing `words` then raises ValueError."""
        self.words.release()
        unmap_page(self._address)

    def close(self) -> None:
        self.unmap()
        os.close(self.fd)
