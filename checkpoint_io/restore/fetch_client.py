"""Brings shards of other nodes here for one restore of a rank: the rank's side of its fetching process.

Rules:
- One process does it for the whole restore, since each costs the start of an interpreter: started at the first shard,
  given one after the other, ended with the restore. Ranks do not load ZeroMQ.
- A process that dies, says what it must not, or has not answered GRACE_S after its deadline fails the shard it was
  at, and no other: it is ended, and the next shard gets a new one. So does the next shard after an exception (the
  interrupt of the round) that left one in the middle.
- The rank's end of a socket is all that keeps the process alive, so it never outlives the rank. It is a plain child:
  whoever kills the rank's tree kills it too.
- The interrupt may come anywhere in the main thread, but not between the start of a process and our knowledge of it.
  `close` may be torn, and is to be called again then.
"""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardPlace, Tier
from ...protocol.host.children import collect, has_ended, kill, start
from ..fetch.task import PACKET_LIMIT, BadFetchPacket, FetchAnswer, FetchTask, decode_answer, encode
from ..settings import CheckpointSettings
from ..state.round_context import RoundContext

FETCH_S = 600.0
"""For one shard of another node. A depot that is silent is given up much sooner, by the process itself."""
GRACE_S = 5.0
"""How much later than its deadline the process may answer."""
END_S = 2.0
"""For the process to end by itself, and remove what is unfinished. One that was killed is given as much to be gone."""
COMMAND = (sys.executable, "-P", "-m", "perdure.checkpoint_io.fetch.process")


class Fetching:
    """The `fetch` of one restore. `close` it whatever happens."""

    def __init__(
        self,
        settings: CheckpointSettings,
        context: RoundContext,
        tell: Callable[[SaveReport], None],
        limit_s: float = FETCH_S,
    ) -> None:
        self._settings = settings
        self._context = context
        self._tell = tell
        self._limit_s = limit_s
        self._one = threading.Lock()
        """One task at a time. A restore looks for shards in several threads."""
        self._process: _FetchProcess | None = None
        self._closed = False

    def fetch(self, save: SaveId, place: ShardPlace) -> None:
        """Bring the shard from `place` into this node's folder of the local tier. Raises OSError if it cannot."""
        settings, context = self._settings, self._context
        task = FetchTask(place.address, save, place.rank, str(settings.local), self._limit_s, settings.keys)
        limit_s = self._limit_s + GRACE_S
        try:
            # A large shard takes its time, which is no hang.
            with self._one, context.pause(limit_s):
                answer = self._present().ask(encode(task), limit_s)
        except (BadFetchPacket, _Broken) as error:
            raise OSError(f"reading from {place.address} into {settings.local}: {error}") from None
        if answer.error:
            raise OSError(answer.error)
        world_size = context.resume.world_size if context.resume is not None else 0
        # It is one more copy, which must be known to be deleted one day.
        self._tell(
            SaveReport(save, SaveEvent.WRITTEN, Tier.LOCAL, place.rank, settings.node, world_size, nbytes=answer.nbytes)
        )

    def close(self) -> None:
        """End the process; a fetch that is under way in another thread fails at once."""
        self._closed = True
        process = self._process
        if process is not None:
            process.hang_up()
            with self._one:
                # One that has nothing to do has nothing to remove either, and need not be waited for.
                process.end(END_S if process.busy else 0)

    def _present(self) -> "_FetchProcess":
        """The process, if it can be given a task; else a new one."""
        self._refuse_if_closed()
        if self._process is not None:
            if self._process.is_ready():
                return self._process
            self._process.end(END_S)
        is_main = threading.current_thread() is threading.main_thread()
        with self._context.atomic() if is_main else nullcontext():
            self._process = process = _FetchProcess()
        try:
            # Once more: `close` found no process if it came before there was this one.
            self._refuse_if_closed()
        except OSError:
            process.end(END_S)
            raise
        return process

    def _refuse_if_closed(self) -> None:
        if self._closed:
            raise OSError("the restore has already ended")


class _Broken(Exception):
    """A process was of no use any more, and is gone. The text says why."""


class _FetchProcess:
    """One process, which does one task after the other."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            with theirs:
                self._pidfd = os.pidfd_open(start(COMMAND, stdin=theirs.fileno(), stdout=subprocess.DEVNULL))
        except BaseException:
            ours.close()
            raise
        self._socket = ours
        self.busy = False
        self._how = ""

    def is_ready(self) -> bool:
        return not self.busy and self._pidfd >= 0 and not has_ended(self._pidfd)

    def ask(self, task: bytes, limit_s: float) -> FetchAnswer:
        """Raises _Broken."""
        self.busy = True
        try:
            self._socket.settimeout(limit_s)
            self._socket.send(task)
            if packet := self._socket.recv(PACKET_LIMIT):
                answer = decode_answer(packet)
                self.busy = False
                return answer
        except TimeoutError:
            self.end(0)
            raise _Broken(f"no answer in {limit_s:g} s; the fetch process was killed") from None
        except BadFetchPacket as error:
            self.end(0)
            raise _Broken(f"the fetch process sent an invalid reply: {error}") from None
        except OSError:
            pass  # it is gone
        raise _Broken(f"the fetch process {self.end(END_S)}")

    def hang_up(self) -> None:
        """It reads its end, and so does whoever waits for its answer."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def end(self, within_s: float) -> str:
        """Have it gone, killed if it does not end within so long; how it ended. May be called again."""
        self.hang_up()
        self._socket.close()
        if self._pidfd >= 0:
            if not has_ended(self._pidfd, within_s):
                kill(self._pidfd)
                has_ended(self._pidfd, END_S)
            self._how = collect(self._pidfd) or "was sent SIGKILL but is stuck in the kernel"
            pidfd, self._pidfd = self._pidfd, -1
            os.close(pidfd)
        return self._how
