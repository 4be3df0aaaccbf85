"""Observes which files of Inductor's cache this process uses, whether it has compiled them or has found them there.

The directory cannot show that, because other ranks and jobs use it too. torch records its *cache artifacts* in each
process, and this module takes those of graphs and of their tuning. It leaves out the profiles of shapes, which change
the code that Dynamo generates. It also leaves out AOTAutograd's graphs, whose keys lack what is traced after Dynamo,
such as an argument that a custom operator's backward pass reads. Inductor's keys include that trace.

The public `save_cache_artifacts` and `load_cache_artifacts` do not serve:

- They include those profiles and graphs, and a load overwrites the cache's own tuning.
- After a second save, a load yields only the newer artifacts of each type. So a save would break the script's own.
- They lack the C++ libraries, which take most of the time on CPUs: the kernels, and the probes of vector instructions.

torch also precompiles its header on each node, even if it has all libraries. That takes seconds, and the result is too
large to copy. So it is postponed until a library has to be built.
"""

import json
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from ....protocol.optional.switches import COMPILED_CODE
from ....protocol.patching.internals import Internals
from ....protocol.patching.patches import Call, Patches
from .entries import CacheFile, Kind

ARTIFACTS = "torch.compiler._cache"
CODE_CACHE = "torch._inductor.codecache"
LOWERING = "torch._inductor.lowering"
VECTOR_PROBES = "torch._inductor.cpu_vec_isa"
WORKER_POOL = "torch._inductor.compile_worker.subproc_pool"

INTERNALS = Internals(
    "copy_compiled_code",
    "torch",
    {
        ARTIFACTS: ("CacheArtifactManager.record_artifact(artifact_type, key, content)",),
        CODE_CACHE: (
            "cache_dir",
            "config.force_disable_caches",
            "sha256_hash",
            "_worker_compile_cpp(lock_path, cpp_builders)",
            "CppBuilder.get_target_file_path",
            "CppCodeCache._load_library(path)",
            "FxGraphCache._get_tmp_dir_for_key",
        ),
        VECTOR_PROBES: ("VecISA.check_build",),
    },
    "A rank on a new node compiles again, unless TORCHINDUCTOR_CACHE_DIR is a shared directory",
)

PRECOMPILED_HEADERS = (".gch", ".pch")


def cache_dir() -> Path:
    return Path(sys.modules[CODE_CACHE].cache_dir())


def are_caches_disabled() -> bool:
    return sys.modules[CODE_CACHE].config.force_disable_caches


def are_graph_keys_complete() -> bool:
    """Whether Inductor's key of a graph determines its code. The key lacks the lowerings that others have added."""
    lowerings: dict[object, object] = getattr(sys.modules.get(LOWERING), "lowerings", {})
    modules = {str(getattr(lowering, "__module__", "torch")) for lowering in list(lowerings.values())}
    packages = {module.partition(".")[0] for module in modules}
    return packages <= {"torch", "sympy", *sys.stdlib_module_names}  # torch also registers partials and operators


def tag_workers(patches: Patches) -> None:
    """Give Inductor's worker processes this process's `cache_key_tag`, which includes the rank.

    A worker computes the key under which a new kernel's tuning is stored, but after a cache hit the rank computes it.
    With different tags, the rank would miss that tuning, and repeat it.
    """

    def with_tag(original: Any, /, *args: Any, **kwargs: Any) -> dict[str, str]:
        tag = sys.modules["torch.compiler.config"].cache_key_tag
        return {**original(*args, **kwargs), "TORCH_COMPILE_CACHE_KEY_TAG": tag}

    def patch(pool: Any) -> None:
        if hasattr(pool, "python_subprocess_env"):
            patches.wrap(pool, "python_subprocess_env", with_tag)

    patches.when_imported(WORKER_POOL, patch)


class CacheObserver:
    """Passes each file that Inductor uses to `on_file`, in the thread that uses it."""

    def __init__(self, on_file: Callable[[CacheFile], None]) -> None:
        self._on_file = on_file
        self._libraries: set[str] = set()
        self._thread = threading.local()
        """Its attribute `target` is the file of the last C++ builder that a thread has used."""

    def install(self, patches: Patches) -> None:
        code_cache = sys.modules[CODE_CACHE]
        patches.intercept(sys.modules[ARTIFACTS].CacheArtifactManager, "record_artifact", self._note_artifact)
        patches.wrap(code_cache.CppBuilder, "get_target_file_path", self._around_target)
        patches.wrap(sys.modules[VECTOR_PROBES].VecISA, "check_build", self._around_probe)
        load = code_cache.CppCodeCache._load_library.__func__

        def load_library(cls: Any, path: str, *args: Any, **kwargs: Any) -> Any:
            library = load(cls, path, *args, **kwargs)
            self._note_library(path)  # only now, because a killed compiler may have left a partial file
            return library

        # Each subclass loads in its own way, so this must remain a class method.
        patches.replace(code_cache.CppCodeCache, "_load_library", classmethod(load_library))

    def repeat_libraries(self) -> None:
        """Pass on all libraries again. torch loads each only once, even if the process gets another rank."""
        for path in tuple(self._libraries):
            self._note_library(path)

    @COMPILED_CODE.local()
    def _note_artifact(self, call: Call) -> None:
        artifact_type = call.get(0, "artifact_type")
        key = call.get(1, "key")
        content = call.get(2, "content")
        if artifact_type == "autotune":
            self._note(Kind.TUNING, cache_dir() / key, json.dumps(content).encode())
        elif artifact_type == "inductor" and are_graph_keys_complete():
            code_cache = sys.modules[CODE_CACHE]
            directory = code_cache.FxGraphCache._get_tmp_dir_for_key(key)
            self._note(Kind.GRAPH, Path(directory, code_cache.sha256_hash(content)), content)

    def _around_target(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        self._thread.target = original(*args, **kwargs)
        return self._thread.target

    def _around_probe(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        self._thread.target = None
        has_loaded = original(*args, **kwargs)
        target = getattr(self._thread, "target", None)
        if has_loaded and target is not None:
            self._note_library(target)
        return has_loaded

    @COMPILED_CODE.local()
    def _note_library(self, path: str) -> None:
        self._libraries.add(path)
        with suppress(OSError):  # the cache may have been cleared
            self._note(Kind.LIBRARY, Path(path), Path(path).read_bytes())

    def _note(self, kind: Kind, path: Path, content: bytes) -> None:
        root = cache_dir()
        if path.is_relative_to(root) and not are_caches_disabled():
            self._on_file(CacheFile(kind, str(path.relative_to(root)), content))


class PostponedHeaders:
    """Precompiles torch's headers only before the build of a library. A build gives the same result without them."""

    def __init__(self) -> None:
        self._builds: dict[str, Callable[[], object]] = {}

    def install(self, patches: Patches) -> None:
        patches.wrap(sys.modules[CODE_CACHE], "_worker_compile_cpp", self._around_build)

    def _around_build(self, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        build = partial(original, *args, **kwargs)
        target = _missing_target(Call(original, list(args), kwargs))
        if target is None:
            return build()
        if target.endswith(PRECOMPILED_HEADERS):
            self._builds[target] = build
            return None
        # Several threads may get here. torch's lock lets one of them build a header, while the others wait.
        for header, build_header in self._builds.copy().items():
            build_header()
            self._builds.pop(header, None)
        return build()


@COMPILED_CODE.local()
def _missing_target(call: Call) -> str | None:
    """Return the file that a call of `_worker_compile_cpp` builds, or None if it exists."""
    target = call.get(1, "cpp_builders")[-1].get_target_file_path()
    return None if os.path.exists(target) else target
