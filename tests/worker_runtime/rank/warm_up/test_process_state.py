"""What a warm-up leaves behind in its process."""

import threading
from concurrent.futures import ThreadPoolExecutor

from perdure.worker_runtime.rank.warm_up.confinement import Confinement
from perdure.worker_runtime.rank.warm_up.process_state import Workers, watch_imports


def test_a_library_that_keeps_the_rank_is_found(tmp_path, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    sources = {"copies": "os.environ.copy(); dict(os.environ.items())", "keeps": "RANK = os.getenv('RANK')"}
    with Confinement(str(tmp_path)) as confinement:
        readers = watch_imports(confinement)
        for name, source in sources.items():
            exec(compile(f"import os; {source}", f"/site-packages/{name}.py", "exec"), {"__name__": name})
    assert readers == ["keeps"]


def test_a_thread_that_runs_only_a_librarys_code_is_found():
    workers = Workers()
    release = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        work = pool.submit(release.wait, 60)
        assert workers.find_users_thread() == ""
        found = workers.find_any()
        release.set()
        work.result(60)
    assert "a thread still runs" in found
    assert workers.find_any() == ""
