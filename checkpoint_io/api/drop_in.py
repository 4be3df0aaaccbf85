"""`save`, `async_save` and `load` in the manner of `torch.distributed.checkpoint`, for trainers that call these.

    future = perdure.checkpoint_io.async_save(state, checkpoint_id="/shared/run/step_100")
    ...
    future.result()            # published, on all ranks; or why not

Names, order and meaning of the arguments are torch's (`dcp_arguments`), and so are the types of the results. The folder
is in `torch_dist` format and appears whole or not at all; a checkpoint that was there is replaced only then. No
collective runs: ranks speak through the store of their process group, from threads. Buffers and the writer process,
which each process group that saves has for itself, stay for the next call. A process that exits waits for what is being
written and says what is lost.
"""

import atexit
import os
import pickle
import re
import sys
import threading
import warnings
from collections.abc import Mapping, MutableMapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic, time
from typing import Any, ClassVar, cast, overload

import torch.distributed as dist
from torch.distributed.checkpoint.metadata import Metadata

from ...protocol.checkpoints import Publish, SaveId
from ...protocol.host.files import delete_tree, rename_durably
from ..folder.publish import publish
from ..format.names import DCP_METADATA, MANIFEST, published_name
from ..format.sidecar import Manifest
from ..saving.saver import Saver
from ..settings import CheckpointSettings
from ..state.round_context import RoundContext
from . import load as published
from .dcp_arguments import (
    Group,
    allows_partial_load,
    check_save_planner,
    folder_to_load,
    folder_to_save,
    group_of,
    refuse_stager,
)
from .store_commit import Committer, NotPublished

LIMIT_S = 1800.0
"""For all ranks to have written a save."""
_ASIDE = re.compile(r"\.\d+\.saving$")
FAILING_S = 10.0
"""The same, at the exit of a process that has failed: the others may never write theirs, and must hear of it."""


class _Saved(Future[bytes]):
    """The index of a folder that is published; who asks for the result, as torch's callers may, gets it as `Metadata`.
    It is not looked for in the folder then: the caller may have renamed that, or deleted it."""

    def result(self, timeout: float | None = None) -> Any:
        return pickle.loads(super().result(timeout))


class _Group:
    """One life of a process group that saves, or of the process where there is none. Each has buffers and a writer
    process of its own, since its ranks know nothing of what the ranks of another one save in between."""

    def __init__(self, of: Group) -> None:
        store = self.store = of.store
        rank = self.rank = of.rank
        world_size = self.world_size = of.world_size
        self.of = of
        self.calls = 0
        self.folders: dict[SaveId, Path] = {}
        connect = None if store is None else store.clone
        self.committer = Committer(rank, world_size, connect, self._publish, LIMIT_S, self.folders.__getitem__)
        self.epoch = self._agree_on_epoch()
        self.saver = Saver(
            CheckpointSettings(node="", on_busy="wait", save_timeout=LIMIT_S), self.committer.tell, _note
        )
        self.saver.begin(RoundContext(rank, world_size, self.epoch, 0, store=connect, group=of.ranks))

    def _agree_on_epoch(self) -> int:
        """So that nothing that an earlier life has left, in the folder or in the store, is taken for this one's."""
        mine = int(time() * 1e6)
        if self.store is None:
            return mine
        life = self.store.add(f"perdure/lives/{self.rank}", 1)  # all ranks of a group have had the same number
        return int(self.store.compare_set(f"perdure/epoch/{life}", "", str(mine)).decode())

    def _publish(self, order: Publish) -> Manifest:
        """Publish aside, under our own name, then rename to the caller's."""
        final = self.folders[order.save]
        aside = aside_of(final, order.save)
        manifest = publish(aside, order, created=time())
        _put_in_place(aside / published_name(order.save.step), final)
        delete_tree(aside)
        with suppress(OSError):
            _sweep(final)
        return manifest


def _world() -> Any:
    """Of torch.distributed, at present: the object, which another round has anew."""
    return dist.group.WORLD if dist.is_available() and dist.is_initialized() else None


def _put_in_place(new: Path, final: Path) -> None:
    """Whatever happens, a whole checkpoint is there under a name: the old one has another one for a moment."""
    old = final.with_name(f"{final.name}.replaced")
    if final.exists():
        delete_tree(old)
        os.rename(final, old)
    rename_durably(new, final)
    delete_tree(old)


class _OfProcess:
    """What stays from call to call."""

    lock = threading.Lock()
    world: Any = None
    """Whose groups these are."""
    groups: ClassVar[dict[Group, _Group]] = {}
    pid: int | None = None
    """Whose exit is waited at: not that of a forked child."""
    exiting = False


def aside_of(final: Path, save: SaveId) -> Path:
    """Where a save is written. Each has a folder of its own: two of one name may be under way."""
    return final.with_name(f"{final.name}.{save.step}.saving")


def _sweep(final: Path) -> None:
    """Delete what other saves have left beside `final`, which is new, since their rank 0 was killed. Nobody writes to a
    save for longer than LIMIT_S; both times are the file system's."""
    old_ns = final.stat().st_ctime_ns - 2 * int(LIMIT_S * 1e9)
    for aside in final.parent.iterdir():
        inside = list(aside.glob("iter_*.saving-*")) if _ASIDE.search(aside.name) else []
        if inside and max(path.stat().st_mtime_ns for path in (aside, *inside)) < old_ns:
            delete_tree(aside)


def async_save(
    state_dict: Mapping[str, Any],
    *,
    checkpoint_id: str | os.PathLike[str] | None = None,
    storage_writer: Any = None,
    planner: Any = None,
    process_group: Any = None,
    async_checkpointer_type: Any = None,
    async_stager: Any = None,
    no_dist: bool = False,
    use_collectives: bool = True,
) -> "Future[Metadata]":
    """Begin to save a state in a folder; returns when it is copied. To be called by all ranks of the group.

    The arguments are those of `torch.distributed.checkpoint.async_save`.

    checkpoint_id: the folder, or that of a `FileSystemWriter` given as storage_writer.
    process_group: only its ranks save.
    no_dist: this process alone does.
    async_checkpointer_type, use_collectives: make no difference.
    async_stager, planner: one that is not torch's default is refused.

    Objects that have `state_dict` and `load_state_dict` are asked for it.

    The future is done on each rank when the folder is there, for good; its exception says why it is not. A save that
    is called while two are being written waits for one of them. A checkpoint that is in the folder is replaced when
    the new one is whole, unless the `FileSystemWriter` says overwrite=False.

    Raises FileExistsError if something else is in the folder; TypeError or ValueError for arguments that mean nothing
    here and for a state that cannot be saved.
    """
    final, replaces = folder_to_save(checkpoint_id, storage_writer)
    check_save_planner(planner)
    refuse_stager(async_stager)
    with _OfProcess.lock:
        if _OfProcess.pid != os.getpid():
            _OfProcess.pid = os.getpid()
            atexit.register(_at_exit)
        group = _group(group_of(process_group, no_dist=no_dist))
        save = SaveId(group.calls, group.epoch, 0)
        group.calls += 1
        group.folders[save] = final
        published = group.committer.expect(save)
        done = _Saved()
        done.set_running_or_notify_cancel()
        published.add_done_callback(
            partial(_pass_on, done=done, final=final, aside=aside_of(final, save), rank=group.rank)
        )
        published.add_done_callback(lambda _: group.folders.pop(save, None))
        try:
            _refuse_folder(final, replaces)
            # None, if it is skipped, needs no care: the committer is told so as well.
            group.saver.save(save.step, state_dict, into=str(aside_of(final, save)), home=str(final.parent))
        except BaseException as error:
            group.committer.give_up(save, f"{type(error).__name__}: {error}")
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
    """`async_save`, and wait until the folder is there: `torch.distributed.checkpoint.save`."""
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
    """Fill a state in place from a checkpoint, each rank by itself: the world need not be that which saved.

    Either `load(path, state, step=..., rank=..., trust=...)`, see `load.py`: path is one checkpoint or the folder that
    they are in, and its step is returned. Or torch's `load(state_dict, checkpoint_id=path)`, with its arguments: of
    planner, `DefaultLoadPlanner(allow_partial_load=True)` leaves what the checkpoint has not; returns None.

    Tensors keep their memory; other values are replaced; objects that have `state_dict` and `load_state_dict` are asked
    for the one and given it by the other. trust: unpickle whatever is in it.

    Raises FileNotFoundError, BadFormat, StateMismatch, RestoreError, NotTrusted; TypeError or ValueError for arguments
    that mean nothing here.
    """
    if state is None and isinstance(cast("object", path), Mapping):
        path, state_dict = None, path
    if state_dict is not None:
        return _load_as_torch(state_dict, **options)
    if path is None or state is None:
        raise TypeError("load takes a path and a state, or, as torch's, a state and checkpoint_id=PATH")
    return published.load(path, state, **options)


def _load_as_torch(
    state_dict: MutableMapping[str, Any],
    *,
    checkpoint_id: str | os.PathLike[str] | None = None,
    storage_reader: Any = None,
    planner: Any = None,
    process_group: Any = None,
    no_dist: bool = False,
    trust: bool = False,
) -> None:
    folder = folder_to_load(checkpoint_id, storage_reader)
    partial = allows_partial_load(planner)
    group = group_of(process_group, no_dist=no_dist)
    published.load_from(folder, state_dict, group.rank, group.world_size, trust=trust, partial=partial)


def _refuse_folder(final: Path, replaces: bool) -> None:
    """A file, or a folder with something else in it than a checkpoint, is not to be lost."""
    try:
        inside = os.listdir(final)
    except FileNotFoundError:
        return
    except NotADirectoryError:
        if final.exists():
            raise FileExistsError(f"{final} is a file: choose another checkpoint_id") from None
        return  # which the future tells
    if not inside:
        return
    if not {MANIFEST, DCP_METADATA}.intersection(inside):
        raise FileExistsError(f"{final} has no checkpoint in it, and is not empty: choose another checkpoint_id")
    if not replaces:
        raise FileExistsError(f"{final} has a checkpoint, and overwrite=False: choose another checkpoint_id")


def close() -> None:
    """Wait for what is being written, then end the writer process and give the buffers back. The next save makes new
    ones. The exit of the interpreter does the same."""
    _close(LIMIT_S)


def _at_exit() -> None:
    if _OfProcess.pid == os.getpid():
        _OfProcess.exiting = True
        # Set by the interpreter when it has shown an exception that nobody caught.
        _close(FAILING_S if hasattr(sys, "last_type") else LIMIT_S)


def _close(limit_s: float) -> None:
    deadline = monotonic() + limit_s
    for group in list(_OfProcess.groups.values()):
        group.committer.wait(max(deadline - monotonic(), 0.0))
    with _OfProcess.lock:
        _drop_groups()


def _drop_groups() -> None:
    """What they have not finished is dropped: its futures say so."""
    while _OfProcess.groups:
        _, group = _OfProcess.groups.popitem()
        group.saver.close()
        group.committer.close()


def _pass_on(published: "Future[Manifest | None]", done: _Saved, final: Path, aside: Path, rank: int) -> None:
    error = published.exception()
    if error is None:
        try:
            done.set_result((final / DCP_METADATA).read_bytes())
        except OSError as unreadable:
            done.set_exception(unreadable)
        return
    # Not where rank 0 has only not been heard: it may be publishing it.
    if rank == 0 or isinstance(error, NotPublished):
        delete_tree(aside)
    done.set_exception(error)
    if _OfProcess.exiting:
        # Nobody is left to ask the future.
        print(f"perdure: {final} is lost: {error}", file=sys.stderr)


def _group(of: Group) -> _Group:
    """In another world than at the last call all begins anew, as by a new round."""
    if _OfProcess.world is not (world := _world()):
        _drop_groups()
        _OfProcess.world = world
    if of not in _OfProcess.groups:
        _OfProcess.groups[of] = _Group(of)
    return _OfProcess.groups[of]


def _note(level: str, text: str) -> None:
    if level != "info":
        warnings.warn(f"perdure: {text}", RuntimeWarning, stacklevel=2)
