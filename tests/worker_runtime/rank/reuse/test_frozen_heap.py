"""A restart's garbage collections skip the libraries' objects, and still free all memory of the old round."""

import sys
import textwrap

import pytest

from tests.warm import run_warm

HEAD = """
import gc, os, tempfile, time, weakref, torch
from perdure.worker_runtime.rank.reuse import flushing, frozen_heap, gpu_memory, leaks, temporary_files
from perdure.worker_runtime.rank.reuse.global_caches import GlobalCaches

class Cycle:
    def __init__(self, held=None):
        self.itself = self
        self.held = held

def is_visited(wanted):
    return any(found is wanted for found in gc.get_objects())

gc.enable()
library = [[] for _ in range(frozen_heap.LEAST_OBJECTS)]
caches = GlobalCaches(print)
"""


@pytest.fixture
def run(tmp_path):
    def run_script(source):
        done = run_warm([sys.executable, "-c", HEAD + textwrap.dedent(source)], cwd=tmp_path)
        assert done.returncode == 0, done.stderr

    return run_script


@pytest.mark.slow
def test_the_libraries_are_skipped_until_the_function_ends_and_earlier_files_are_still_found(run):
    run("""
        garbage = weakref.ref(Cycle())
        log = open("log", "w")
        temporary = tempfile.NamedTemporaryFile(dir=".")
        caches.install()
        caches.forget()
        assert garbage() is None
        assert not is_visited(library)

        log.write("step 1")
        flushing.flush_files()
        assert os.path.getsize("log") == 6
        temporary_files.remove_temporary_files(time.monotonic() + 60, kept=())
        assert not os.path.exists(temporary.name)
        caches.unwatch()
        assert is_visited(library)
    """)


@pytest.mark.slow
@pytest.mark.parametrize("statement", ["model = torch.nn.Linear(2, 2)", "gc.disable()"])
def test_nothing_is_frozen_beside_a_model_or_a_disabled_collector(run, statement):
    run(f"""
        {statement}
        caches.install()
        assert is_visited(library)
    """)


@pytest.mark.slow
def test_models_in_a_frozen_cycle_are_freed_and_are_no_leak(run):
    run("""
        early = Cycle([])
        caches.install()
        watch = leaks.RoundLeaks()
        watch.watch(torch.nn.modules.module)
        for round in range(2):
            early.held.append(torch.nn.Linear(2048, 2048))
            watch.end_round(round)
        del early
        assert watch.find(1, gc.collect) == ""
        assert is_visited(library)
    """)


def test_gpu_memory_is_freed_even_from_a_frozen_cycle(run_on_gpus):
    source = """
        early = Cycle()
        memory = gpu_memory.GpuMemory()
        caches.install()
        nbytes = int(2 * gpu_memory.IGNORED_SHARE * torch.cuda.mem_get_info(0)[1])

        Cycle(torch.empty(nbytes, dtype=torch.uint8, device="cuda"))
        memory.release([0], is_visited.__code__, empty_cache=True, has_graphs=False)
        assert torch.cuda.memory_allocated(0) == 0
        assert not is_visited(library)

        early.held = torch.empty(nbytes, dtype=torch.uint8, device="cuda")
        del early
        memory.release([0], is_visited.__code__, empty_cache=True, has_graphs=False)
        assert torch.cuda.memory_allocated(0) == 0
    """
    run_on_gpus(HEAD + textwrap.dedent(source))
