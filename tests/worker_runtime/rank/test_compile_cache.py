"""The set of compiled code in the run directory, and its transfers, without torch."""

import os
import pickle
import random
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io.format.directory_key import SIGNING_KEY, path_of
from perdure.protocol.patching.patches import Patches
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.compile_cache import copier, inductor, store, transfer
from perdure.worker_runtime.rank.compile_cache.copier import FLUSH_LIMIT_S
from perdure.worker_runtime.rank.compile_cache.entries import CacheFile, Kind, divide, join
from perdure.worker_runtime.rank.compile_cache.store import Owner, Store, Unusable
from perdure.worker_runtime.rank.compile_cache.transfer import Transfer
from perdure.worker_runtime.rank.interrupts.interrupt import UNWIND_GRACE_S
from perdure.worker_runtime.rank.reuse.compiled_code import CodeCopying

DEADLINE_S = 60
OWNER = Owner(rank=1, world_size=2, software="torch 2", machine="x86")
SAMPLE_SECRET = "the key of the stored sample"
BINARY = random.Random(0).randbytes(2000)


def graph(key):
    return CacheFile(Kind.GRAPH, f"fxgraph/{key}/entry", pickle.dumps([key, BINARY, "source", BINARY[::-1]], 4))


LIBRARY = CacheFile(Kind.LIBRARY, "ab/kernel.so", b"machine code")
TUNING = CacheFile(Kind.TUNING, "ab/kernel.best_config", b'{"num_warps": 4}')
FILES = (graph("forward"), TUNING, LIBRARY)


def contents(*files):
    return {file.path: file.content for file in files}


class Cluster:
    def __init__(self, folder):
        self.folder = folder
        self.run_dir = folder / "run"
        self.run_dir.mkdir()
        self.warnings = []

    def store(self, **owner):
        return Store(self.run_dir, replace(OWNER, **owner))

    def process(self, node, **owner):
        (self.folder / node).mkdir(exist_ok=True)
        return Transfer(self.store(**owner), self.folder / node, self.warnings.append)

    def compile(self, *files, **owner):
        process = self.process("first", **owner)
        for file in files:
            process.add(file)
        process.flush(DEADLINE_S)
        return process

    def load(self, node="spare", **owner):
        self.process(node, **owner).load()
        return self.cache(node)

    def cache(self, node):
        root = self.folder / node
        return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}

    def shared_parts(self):
        return list(self.run_dir.glob("compiled/*/shared/*"))

    def assert_warned(self, term):
        assert [term in text for text in self.warnings] == [True], self.warnings
        self.warnings.clear()


@pytest.fixture
def cluster(tmp_path):
    made = Cluster(tmp_path)
    yield made
    assert not made.warnings


@pytest.mark.parametrize("content", [b"", b"no pickle", pickle.dumps([BINARY * 99, b"a", BINARY]), pickle.dumps(1)])
@pytest.mark.parametrize("kind", Kind)
def test_the_parts_give_the_original(kind, content):
    assert join(*divide(CacheFile(kind, "file", content))) == content


def test_the_stored_sample_loads(cluster, monkeypatch):
    monkeypatch.setenv(SIGNING_KEY, SAMPLE_SECRET)
    shutil.copytree(Path(__file__).parents[2] / "stored" / "compiled-1", cluster.run_dir, dirs_exist_ok=True)
    assert cluster.load() == contents(*FILES)


def test_the_graphs_of_aot_autograd_that_an_earlier_release_has_stored_are_not_loaded(cluster):
    cluster.compile(*FILES, CacheFile(Kind.GRAPH, "aotautograd/key/entry", b"traced with an earlier argument"))
    assert cluster.load() == contents(*FILES)


def test_a_load_tells_whether_it_has_copied_anything(cluster):
    assert not cluster.process("spare").load()
    cluster.compile(*FILES)
    assert [cluster.process("spare").load() for _ in range(2)] == [True, False]


def test_a_process_with_its_own_lowering_loads_no_graph(cluster, monkeypatch):
    cluster.compile(*FILES)
    monkeypatch.setitem(sys.modules, inductor.LOWERING, SimpleNamespace(lowerings={"operator": lambda x: x}))
    cluster.process("spare").load(with_graphs=inductor.are_graph_keys_complete())
    assert cluster.cache("spare") == contents(TUNING, LIBRARY)


def test_the_ranks_of_a_node_store_and_load_at_once_and_share_their_binaries(cluster):
    graphs = [graph(f"rank {rank}") for rank in range(8)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda rank: cluster.compile(graphs[rank], LIBRARY, rank=rank, world_size=8), range(8)))
        list(pool.map(lambda rank: cluster.process("spare", rank=rank, world_size=8).load(), range(8)))
    assert cluster.cache("spare") == contents(*graphs, LIBRARY)
    assert cluster.load("other", rank=3, world_size=8) == contents(graphs[3], LIBRARY)
    assert len(cluster.shared_parts()) == 2
    assert cluster.store(world_size=8).path.stat().st_size < len(BINARY)


@pytest.mark.parametrize("other", [{"world_size": 4}, {"software": "torch 3"}])
def test_another_world_or_torch_replaces_the_set(cluster, other):
    cluster.compile(*FILES)
    assert cluster.load(**other) == {}
    cluster.compile(TUNING, **other)
    assert cluster.shared_parts() == []
    assert cluster.load(**other) == contents(TUNING)


def test_a_new_set_deletes_only_sets_and_their_remains(cluster):
    root = cluster.run_dir / "compiled"
    users = {"dataset-v1", "set-a", "subset-1-0123456789abcdef"}
    for name in (*users, "set-1-0123456789abcdef", ".trash-0a1b2c3d-set-1-0123456789abcdef"):
        (root / name).mkdir(parents=True)
    cluster.compile(*FILES)
    own_set = cluster.store().path.parents[1]
    assert {path.name for path in root.iterdir() if path.is_dir()} == {*users, own_set.name}


def test_another_cpu_loads_nothing(cluster):
    cluster.compile(*FILES)
    assert cluster.load(machine="arm") == {}
    cluster.assert_warned("another CPU")


def test_the_keys_of_a_cache_keep_their_values(cluster):
    cluster.compile(*FILES)
    own = {TUNING.path: b"own tuning", "fxgraph/forward/own": b"own graph"}
    for name, content in own.items():
        path = cluster.folder / "spare" / name
        path.parent.mkdir(parents=True)
        path.write_bytes(content)
    assert cluster.load() == own | contents(LIBRARY)


def test_a_warm_restart_neither_reads_before_it_compiles_nor_shrinks_the_set(cluster):
    cluster.compile(*FILES)
    written = cluster.store().path.stat().st_ino
    assert LIBRARY.path not in cluster.load("first")
    cluster.compile(LIBRARY)
    assert cluster.store().path.stat().st_ino == written
    cluster.compile(graph("evaluation"))
    assert cluster.load() == contents(*FILES, graph("evaluation"))


def test_code_with_another_key_is_not_loaded_and_is_replaced(cluster, monkeypatch):
    monkeypatch.setenv(SIGNING_KEY, "the key of another user")
    cluster.compile(*FILES)
    monkeypatch.setenv(SIGNING_KEY, "the key of this user")
    assert cluster.load() == {}
    cluster.assert_warned("not signed")
    cluster.compile(TUNING)
    assert cluster.load() == contents(TUNING)


def test_a_key_that_others_can_read_is_not_trusted(cluster):
    cluster.compile(*FILES)
    path_of(cluster.store().root).chmod(0o644)
    assert cluster.load() == {}
    cluster.assert_warned("mode 644")


def test_the_file_of_another_rank_is_not_loaded(cluster):
    cluster.compile(*FILES)
    cluster.store().path.rename(cluster.store(rank=0).path)
    assert cluster.load(rank=0) == {}
    cluster.assert_warned("another rank")


def test_a_damaged_part_is_left_out_and_written_again(cluster):
    cluster.compile(*FILES)
    for path in cluster.shared_parts():
        path.write_bytes(path.read_bytes()[:9])
    assert cluster.load() == contents(TUNING)
    cluster.compile(*FILES)
    assert cluster.load() == contents(*FILES)


def test_oversized_files_are_not_loaded_and_are_written_again(cluster):
    cluster.compile(*FILES)
    for path in cluster.shared_parts():
        os.truncate(path, 600_000_000)
    assert cluster.load() == contents(TUNING)
    os.truncate(cluster.store().path, 600_000_000)
    cluster.load()
    assert "600,000,000 bytes" in cluster.warnings.pop()
    cluster.compile(*FILES)
    cluster.warnings.clear()
    assert cluster.load() == contents(*FILES)


def test_what_a_killed_write_has_left_does_no_harm(cluster):
    cluster.compile(TUNING)
    leftover = cluster.store().path.with_name(".1.tmp")
    leftover.write_bytes(b"partial")
    assert cluster.load() == contents(TUNING)
    cluster.compile(LIBRARY)
    assert not leftover.exists()


@pytest.mark.parametrize(("limit", "value"), [("SHARED_BYTES", 99), ("SHARED_FILES", 1), ("ALL_RANKS_BYTES", 600)])
def test_what_exceeds_a_limit_is_left_out(cluster, monkeypatch, limit, value):
    monkeypatch.setattr(store, limit, value)
    cluster.compile(LIBRARY, graph("forward"))
    cluster.assert_warned("size limit")
    assert cluster.load() == contents(LIBRARY)
    assert len(cluster.shared_parts()) == 1


def test_new_code_displaces_that_of_earlier_processes(cluster, monkeypatch):
    monkeypatch.setattr(store, "ONE_RANK_BYTES", 400)
    cluster.compile(graph("old"))
    cluster.compile(graph("new"))
    assert cluster.load() == contents(graph("new"))


def test_a_nearly_full_disk_is_left_alone_until_the_next_write(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(store, "free_space", lambda path: 1 << 20)
        process = cluster.compile(LIBRARY)
    cluster.assert_warned("remain free")
    process.add(TUNING)
    process.flush(DEADLINE_S)
    assert cluster.load() == contents(LIBRARY, TUNING)


def test_a_missing_run_directory_is_not_created(cluster):
    cluster.run_dir.rmdir()
    assert cluster.load() == {}
    cluster.compile(LIBRARY)
    cluster.assert_warned("cannot be stored")


def join_transfers():
    for thread in threading.enumerate():
        if thread.name.startswith("perdure-code-"):
            thread.join(DEADLINE_S)


def test_a_frozen_run_directory_blocks_neither_a_load_nor_a_compilation(cluster, monkeypatch):
    cluster.compile(LIBRARY)
    thawed = threading.Event()
    entries = Store.entries
    monkeypatch.setattr(Store, "entries", lambda self: thawed.wait(DEADLINE_S) and entries(self))
    monkeypatch.setattr(transfer, "LOAD_LIMIT_S", 0.01)
    process = cluster.process("spare")
    process.load()
    cluster.assert_warned("takes more than")
    process.add(TUNING)
    process.flush(0.01)
    thawed.set()
    join_transfers()
    assert LIBRARY.path not in cluster.cache("spare")
    assert len(cluster.store().entries()) == 2


def test_a_rank_of_a_large_job_awaits_its_turn_and_writes_nothing_after_it_has_moved(cluster):
    process = cluster.compile(LIBRARY, world_size=100_000)
    process.close()
    join_transfers()
    assert not list(cluster.run_dir.iterdir())


def test_an_interrupt_outwaits_the_flush():
    assert FLUSH_LIMIT_S < UNWIND_GRACE_S


def test_the_header_is_precompiled_only_before_a_library_is_built(tmp_path, monkeypatch):
    built = []

    def compile_cpp(lock_path, cpp_builders):
        target = Path(cpp_builders[0].get_target_file_path())
        if not target.exists():
            built.append(target.name)

    def build(name):
        code_cache._worker_compile_cpp("lock", [SimpleNamespace(get_target_file_path=lambda: str(tmp_path / name))])

    code_cache = SimpleNamespace(_worker_compile_cpp=compile_cpp)
    monkeypatch.setitem(sys.modules, inductor.CODE_CACHE, code_cache)
    (tmp_path / "loaded.so").touch()
    with Patches() as patches:
        inductor.PostponedHeaders().install(patches)
        build("prefix.h.gch")
        build("loaded.so")
        assert built == []
        build("new.so")
        build("next.so")
    assert built == ["prefix.h.gch", "new.so", "next.so"]


def test_a_process_stores_its_code_for_the_rank_that_it_has_in_each_round(cluster, monkeypatch):
    fake = Mock(cache_dir=lambda: cluster.folder, are_caches_disabled=lambda: False, INTERNALS=Mock(missing=list))
    monkeypatch.setattr(copier, "inductor", fake)
    monkeypatch.setattr(copier, "_software", lambda: OWNER.software)
    monkeypatch.setattr(copier, "_machine", lambda: OWNER.machine)
    monkeypatch.setenv("PERDURE_RUN_DIR", str(cluster.run_dir))
    copying = CodeCopying()
    for rank, key in ((0, "first"), (0, "second"), (1, "moved")):
        with copying.during(SimpleNamespace(rank=rank, world_size=2, settings=Settings()), cluster.warnings.append):
            copying.begin_compilation()
            (on_file,) = fake.CacheObserver.call_args.args
            on_file(graph(key))
            copying.end_compilation()
            join_transfers()
    assert cluster.load("spare", rank=0) == contents(graph("first"), graph("second"))
    assert cluster.load("other", rank=1) == contents(graph("moved"))


def test_a_graph_from_before_an_edit_is_neither_loaded_nor_stored_again(tmp_path):
    def store(**versions):
        return Store(tmp_path, OWNER, lambda: versions)

    old = CacheFile(Kind.GRAPH, "key/old", b"old")
    new = CacheFile(Kind.GRAPH, "key/new", b"new")
    store(model=1, only_at_start=1).add([old])
    assert len(store(model=1, only_at_resume=1).entries()) == 1
    edited = store(model=2)
    with pytest.raises(Unusable, match="has changed"):
        edited.entries()
    for _ in range(2):
        edited.add([old, new])
        assert [entry.path for entry in edited.entries()] == [new.path]
