"""Drop-in replacements for `save`, `async_save` and `load` of `torch.distributed.checkpoint`.

Arguments (see `dcp_arguments`) and result types are torch's. A checkpoint is in `torch_dist` format and appears
atomically. No collective runs: background threads communicate through the process group's store. Each process group
keeps its staging buffers and its writer process between calls. An exiting process waits for pending checkpoints, and
reports those that are lost.
"""

import atexit
import os
import pickle
import sys
import threading
import warnings
from collections.abc import Mapping, MutableMapping
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from time import monotonic, time
from typing import Any, ClassVar, cast, overload

import torch.distributed as dist
from torch.distributed.checkpoint.metadata import Metadata

from ...protocol.checkpoints import CommitOrder, SaveId
from ...protocol.host.notes import described
from ...protocol.rehearsal import active_redirect
from ..drop_in_reports import await_drop_ins, awaiting, note_progress, report, track
from ..format.sidecar import Manifest
from ..saving.saver import Saver
from ..settings import CheckpointSettings
from ..state.round_context import RoundContext
from ..state.signed_store import ForgedValue, sign_from_environment
from ..storage.commits.stores import checkpoint_at
from ..storage.location import Location
from . import load as loading
from .dcp_arguments import (
    CheckpointId,
    Group,
    allows_partial_load,
    check_save_planner,
    directory_to_load,
    directory_to_save,
    group_of,
    is_distributed,
    refuse_stager,
)
from .store_commit import Committer, NotPublished

LIMIT_S = 1800.0
"""How long a checkpoint may make no progress."""
FAILING_S = 10.0
"""The timeout at the exit of a failed process. It is short because the other ranks may never write their shards."""


class _Saved(Future[bytes]):
    """A future that holds the bytes of a committed checkpoint's `.metadata`, and unpickles them on demand.

    The bytes are read at commit time, because the caller may rename or delete the directory afterwards.
    """

    def result(self, timeout: float | None = None) -> Any:
        with awaiting():
            return pickle.loads(super().result(timeout))


class _Group:
    """The saving state of one process group, or of a single process. Each group has its own buffers and writer process,
    because its ranks do not know what other groups save."""

    def __init__(self, of: Group) -> None:
        store = self.store = None if of.store is None else sign_from_environment(of.store)
        rank = self.rank = of.rank
        world_size = self.world_size = of.world_size
        self.of = of
        self.calls = 0
        self.unreported: set[SaveId] = set()
        """The pending saves whose outcome the job's controller is to receive."""
        self.directories: dict[SaveId, Location] = {}
        connect = None if store is None else store.clone
        self.committer = Committer(
            rank,
            world_size,
            connect,
            self._commit,
            LIMIT_S,
            self.directories.__getitem__,
            lambda: self.saver.pipeline.writer.moved_at,
            partial(note_progress, reports=rank == 0),
        )
        self.attempt_id = self._agree_on_attempt_id()
        settings = CheckpointSettings(node="", on_busy="wait", save_timeout=LIMIT_S, save_timeout_mode="stall")
        self.saver: Saver = Saver(settings, self.committer.on_report, _note)
        self.saver.begin(RoundContext(rank, world_size, self.attempt_id, 0, store=connect, group=of.ranks))

    def _agree_on_attempt_id(self) -> int:
        """Agree on an attempt ID (a timestamp), so that an earlier group's files and store keys differ from ours."""
        mine = int(time() * 1e6)
        if self.store is None:
            return mine
        life = self.store.add(f"perdure/lives/{self.rank}", 1)  # all ranks of a group get the same count
        attempt_id = int(self.store.compare_set(f"perdure/epoch/{life}", "", str(mine)).decode())
        # The count is not signed. With an earlier group's attempt ID, that group's signed results would pass as ours.
        if (self.of.ranks, attempt_id) in _ProcessState.attempt_ids:
            raise ForgedValue("the counter perdure/lives in the rendezvous store was changed; see docs/security.md")
        _ProcessState.attempt_ids.add((self.of.ranks, attempt_id))
        return attempt_id

    def report(self, save: SaveId, committed: "Future[Manifest]") -> None:
        if save in self.unreported:
            self.unreported.discard(save)
            error = committed.exception()
            text = "" if error is None else f"{self.directories[save]} was not saved: {error}"
            is_alone = self.store is None and os.environ.get("RANK", "").isdecimal()
            report(save, int(os.environ["RANK"]) if is_alone else min(self.of.ranks, default=0), text)

    def _commit(self, order: CommitOrder) -> Manifest:
        """Commit a checkpoint under the caller's path or URL."""
        # A checkpoint that is being written changes a file within LIMIT_S.
        return checkpoint_at(self.directories[order.save]).replace(order, abandoned_s=2 * LIMIT_S)


class _ProcessState:
    """What the drop-in `save` and `async_save` functions keep between calls in this process."""

    lock = threading.Lock()
    world: Any = None
    """The default process group under which `groups` were created."""
    groups: ClassVar[dict[Group, _Group]] = {}
    pid: int | None = None
    """The process that waits for pending checkpoints at exit. A forked child must not."""
    exiting = False
    attempt_ids: ClassVar[set[tuple[object, int]]] = set()
    """The ranks and the attempt ID of every group that has saved in this process."""


def async_save(
    state_dict: Mapping[str, Any] | None = None,
    *,
    checkpoint_id: str | os.PathLike[str] | None = None,
    storage_writer: Any = None,
    planner: Any = None,
    process_group: Any = None,
    async_checkpointer_type: Any = None,
    async_stager: Any = None,
    no_dist: bool = False,
    use_collectives: bool = True,
    state: Mapping[str, Any] | None = None,
) -> "Future[Metadata]":
    """Copy `state_dict` to a staging buffer, and write it to a directory in the background.

    Replaces `torch.distributed.checkpoint.async_save`. All ranks of the group must call it. The state may be changed as
    soon as the call returns. If two checkpoints are still being written, the call waits for one of them. An existing
    checkpoint in the directory is replaced only when the new one is complete. All other files there stay.

    Args:
        state_dict: Tensors, DTensors, Python values and objects with `state_dict` and `load_state_dict`, nested in
            dicts and lists.
        checkpoint_id: The directory to write, or a URL such as `s3://bucket/run/step_100`.
        storage_writer: A `FileSystemWriter`, of which only the path and `overwrite` are used.
        planner: None or torch's default planner.
        process_group: The ranks that save. Default: all ranks.
        async_checkpointer_type: Ignored.
        async_stager: Must be None.
        no_dist: Save from this process alone.
        use_collectives: Ignored.
        state: Another name for `state_dict`.

    Returns:
        A future for the checkpoint's `Metadata`. It completes on each rank when the checkpoint is committed, and raises
            if any rank could not write its shard.

    Raises:
        FileExistsError: The path is a file, has a `manifest.json` of its own, or a checkpoint and `overwrite` is False.
        TypeError, ValueError: An argument is not supported, or the state cannot be saved.

    Example:
        future = perdure.checkpoint_io.async_save({"model": model}, checkpoint_id="/shared/run/step_100")
        train_step()
        future.result()
    """
    if state_dict is None and state is not None:
        state_dict = state
        state = None
    if state_dict is None or state is not None:
        raise TypeError("async_save() needs exactly one of state_dict and state, which are two names for one argument")
    final, replaces = directory_to_save(checkpoint_id, storage_writer)
    redirect = active_redirect()
    if redirect is not None:
        final = Path(redirect.path_to_save(final))
        replaces = True
    check_save_planner(planner)
    refuse_stager(async_stager)
    with _ProcessState.lock:
        if _ProcessState.pid != os.getpid():
            _ProcessState.pid = os.getpid()
            atexit.register(_at_exit)
        group = _group(group_of(process_group, no_dist=no_dist))
        save = SaveId(group.calls, group.attempt_id, 0)
        into = checkpoint_at(final).destination(save)
        group.calls += 1
        group.directories[save] = final
        committed = group.committer.expect(save)
        done = _Saved()
        done.set_running_or_notify_cancel()
        track(done)
        group.unreported.add(save)
        committed.add_done_callback(partial(group.report, save))
        committed.add_done_callback(partial(_forward_result, done=done, final=final, save=save, rank=group.rank))
        committed.add_done_callback(lambda _: group.directories.pop(save, None))
        try:
            if checkpoint_at(final).has_replaceable() and not replaces:
                raise FileExistsError(f"{final} has a checkpoint, and overwrite=False: choose another checkpoint_id")
            # A skipped checkpoint needs no handling here: it is reported to the committer as failed.
            with awaiting():
                group.saver.save(save.step, state_dict, into=into, home=str(final.parent))
        except BaseException as error:
            group.unreported.discard(save)  # the caller gets this error
            group.committer.give_up(save, described(error))
            raise
    return done  # pyright: ignore[reportReturnType] - its result is what it says


def save(
    state_dict: Mapping[str, Any],
    *,
    checkpoint_id: str | os.PathLike[str] | None = None,
    storage_writer: Any = None,
    planner: Any = None,
    process_group: Any = None,
    no_dist: bool = False,
    use_collectives: bool = True,
) -> Metadata:
    """Write `state_dict` to a directory, and wait until the checkpoint is committed.

    Replaces `torch.distributed.checkpoint.save`. All ranks of the group must call it.

    Args:
        state_dict: The state to save; see `async_save`.
        checkpoint_id: The directory to write, or a URL such as `s3://bucket/run/step_100`.
        storage_writer: A `FileSystemWriter`, of which only the path and `overwrite` are used.
        planner: None or torch's default planner.
        process_group: The ranks that save. Default: all ranks.
        no_dist: Save from this process alone.
        use_collectives: Ignored.

    Returns:
        The checkpoint's `Metadata`.

    Raises:
        FileExistsError: The path is a file, has a `manifest.json` of its own, or a checkpoint and `overwrite` is False.
        TypeError, ValueError: An argument is not supported, or the state cannot be saved.
        OSError: The checkpoint was not committed, for example because a rank could not write (`NotPublished`).

    Example:
        perdure.checkpoint_io.save({"model": model}, checkpoint_id="/shared/run/step_100")
    """
    return async_save(
        state_dict,
        checkpoint_id=checkpoint_id,
        storage_writer=storage_writer,
        planner=planner,
        process_group=process_group,
        no_dist=no_dist,
    ).result()


@overload
def load(
    path: str | os.PathLike[str],
    state: MutableMapping[str, Any],
    *,
    trust: bool = False,
    step: int | None = None,
    rank: int | None = None,
) -> int | None: ...
@overload
def load(
    state_dict: MutableMapping[str, Any],
    /,
    *,
    checkpoint_id: str | os.PathLike[str] | None = None,
    storage_reader: Any = None,
    planner: Any = None,
    process_group: Any = None,
    no_dist: bool = False,
    trust: bool = False,
) -> None: ...
@overload
def load(
    *,
    state_dict: MutableMapping[str, Any],
    checkpoint_id: str | os.PathLike[str] | None = None,
    storage_reader: Any = None,
    planner: Any = None,
    process_group: Any = None,
    no_dist: bool = False,
    trust: bool = False,
) -> None: ...
def load(path: Any = None, state: Any = None, *, state_dict: Any = None, **options: Any) -> int | None:
    """Fill a state in place from a checkpoint. Each rank loads independently, in a world of any size.

    There are two forms: `load(path, state)`, and torch's `load(state_dict, checkpoint_id=path)`. Tensors keep their
    memory, other values are replaced, and objects with `load_state_dict` receive their saved state dict. Top-level
    entries that the state lacks are not loaded.

    Args:
        path: One checkpoint (`iter_0000100`), or the directory that contains the checkpoints. Either may be a URL.
        state: A dict like the one that was saved.
        step: The step to load from a directory of checkpoints. Default: the newest good one, but in a job's `save`
            without `save_interval`, the newest that the script has chosen.
        rank: Load what this rank of the saving job saved. Default: the caller's rank.
        trust: Unpickle whatever the checkpoint contains, which runs code chosen by its writer. Both forms accept it.
        state_dict: The state, in torch's form.
        checkpoint_id: The checkpoint's directory or URL, in torch's form.
        storage_reader: A `FileSystemReader`, of which only the path is used.
        planner: None or a `DefaultLoadPlanner`. `allow_partial_load=True` keeps entries that the checkpoint lacks.
        process_group: The group that determines the caller's rank. Default: all ranks.
        no_dist: Load as a single process.

    Returns:
        The step of the checkpoint, or None if it records none. Torch's form always returns None.

    Raises:
        FileNotFoundError: There is no such checkpoint.
        StateMismatch: The state does not fit the checkpoint.
        RestoreError, BadFormat: The checkpoint is damaged.
        Untrusted: Reading the checkpoint would run code, and `trust` is False.
        TypeError, ValueError: An argument is not supported.

    Example:
        step = perdure.checkpoint_io.load("/shared/run", {"model": model})
        perdure.checkpoint_io.load({"model": model}, checkpoint_id="/shared/run/step_100")
    """
    if state is None and isinstance(cast("object", path), Mapping):
        path, state_dict = None, path
    if state_dict is not None:
        return _load_as_torch(state_dict, **options)
    if path is None or state is None:
        raise TypeError("call load(path, state), or load(state_dict, checkpoint_id=PATH) as in torch")
    return loading.load(_redirected(path), state, **options)


def _load_as_torch(
    state_dict: MutableMapping[str, Any],
    *,
    checkpoint_id: CheckpointId = None,
    storage_reader: Any = None,
    planner: Any = None,
    process_group: Any = None,
    no_dist: bool = False,
    trust: bool = False,
) -> None:
    directory = _redirected(directory_to_load(checkpoint_id, storage_reader))
    partial = allows_partial_load(planner)
    group = group_of(process_group, no_dist=no_dist)
    loading.load_from(directory, state_dict, group.rank, group.world_size, trust=trust, partial=partial)


def _redirected[Place](path: Place) -> Place | Path:
    """Return where a rehearsal has saved the checkpoint `path` instead. Outside a rehearsal, that is `path` itself."""
    redirect = active_redirect()
    if redirect is None:
        return path
    saved = redirect.find_saved(path)
    if saved is None:
        return path
    return saved


def close() -> None:
    """Wait for pending checkpoints, stop the writer processes and free the buffers, as interpreter exit does.

    A later save creates new ones.
    """
    await_drop_ins(LIMIT_S)
    _close()


def _at_exit() -> None:
    if _ProcessState.pid == os.getpid():
        _ProcessState.exiting = True
        # The interpreter sets `last_exc` after an uncaught exception.
        if hasattr(sys, "last_exc"):
            _close()
        else:
            close()


def _close() -> None:
    deadline = monotonic() + FAILING_S
    for group in list(_ProcessState.groups.values()):
        group.committer.wait(max(deadline - monotonic(), 0.0))
    with _ProcessState.lock:
        _drop_groups()


def _drop_groups() -> None:
    """Close the saving state of all process groups. The futures of their unfinished checkpoints fail."""
    while _ProcessState.groups:
        _, group = _ProcessState.groups.popitem()
        group.saver.close()
        group.committer.close()


def _forward_result(committed: "Future[Manifest]", done: _Saved, final: Location, save: SaveId, rank: int) -> None:
    error = committed.exception()
    if error is None:
        try:
            done.set_result(checkpoint_at(final).read_metadata(committed.result()))
        except OSError as unreadable:
            done.set_exception(unreadable)
        return
    # If rank 0 merely did not answer, it may still be committing, so the directory must stay.
    if rank == 0 or isinstance(error, NotPublished):
        checkpoint_at(final).discard(save)
    done.set_exception(error)
    if _ProcessState.exiting:
        # The process is exiting, so no caller will check the future.
        print(f"perdure: {final} is lost: {error}", file=sys.stderr)


def _group(of: Group) -> _Group:
    """Return a process group's saving state. All such states are dropped first if the default group has changed."""
    world = dist.group.WORLD if is_distributed() else None  # a new object in each round
    if _ProcessState.world is not world:
        for group in _ProcessState.groups.values():
            group.unreported.clear()  # the end of a round is no failure of the storage
        _drop_groups()
        _ProcessState.world = world
    if of not in _ProcessState.groups:
        _ProcessState.groups[of] = _Group(of)
    return _ProcessState.groups[of]


def _note(level: str, text: str) -> None:
    if level not in ("debug", "info"):
        warnings.warn(f"perdure: {text}", RuntimeWarning, stacklevel=2)
