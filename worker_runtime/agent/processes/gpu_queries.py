"""Answers a library's queries about the GPUs while the fork server imports it, without initializing CUDA there.

Megatron, torchao and others call `torch.cuda.is_available()` or `get_device_capability()` at import, after which no
fork could use CUDA. So a short-lived fork reads the properties of all GPUs once, and the server answers from those.

- An answer must hold for every rank, so a property that differs between the GPUs is refused. So is any other use of
  CUDA, and every query if the driver fails or hangs. The library is then left out, even if it catches the error.
- Only the private functions below torch's public ones are patched, and only during an import. A name that a library
  binds with `from torch.cuda import ...` is therefore torch's own. If torch lacks these functions, nothing is patched,
  and the server's other checks reject the library.
- Triton's query for a GPU's properties is answered in the same way, and so are those that the CUTLASS DSL makes through
  `cuda.bindings`. Any other call of the driver that bypasses torch is refused (`driver_calls.py`).
- In a fresh process, these queries initialize the driver or torch. That fixes the visible GPUs and the allocator's
  settings, and Megatron Bridge acts on it. So each fork makes up for the `Initialization`s that the server has skipped.
"""

import json
import os
import select
import signal
import sys
import warnings
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn

from ....protocol.patching.patches import Patches
from . import driver_calls

OPTIONAL_INTERNALS = (
    "_CudaDeviceProperties",
    "_cuda_getDevice",
    "_cuda_getDeviceCount",
    "_device_count_nvml",
    "_get_device_properties",
)

DRIVER_S = 60.0
"""How long the driver may take to describe the GPUs."""
INITIALISES_CUDA = "initialises CUDA when it is imported"
_QUERIES = ("get_device_properties", "current_device")
"""The functions of `torch.cuda` that initialize CUDA only to answer a query."""

Gpu = dict[str, int | float | str]
"""The properties of one GPU that have plain values."""


class Initialization(NamedTuple):
    """A call that initializes the driver or torch's CUDA, and the environment in which a library has made it."""

    call: Callable[[], object]
    environ: dict[str, str]


class GpuQueries:
    """The answers of one fork server."""

    def __init__(self) -> None:
        self.is_answering = False
        self.has_answered = False
        """Whether the latest import has received an answer."""
        self.refusal: str | None = None
        """Why the latest import must not be preloaded."""
        self.skipped: dict[str, Initialization] = {}
        """The first call of each kind that the latest import has made."""
        self._has_skipped_any = False
        """Whether the driver would be initialized by now in a fresh process."""
        self._is_allowed = True
        self._gpus: list[Gpu] | None = None
        self._answers: dict[str, list[Gpu]] = {}
        """The answer of each GPU to each question that has bypassed torch."""
        self._is_importing = False
        self._patches = Patches()

    @contextmanager
    def answering(self, *, is_allowed: bool = True) -> Generator[None]:
        """Answer the queries of the imports in the block, or refuse them all unless `is_allowed`."""
        self.has_answered = False
        self.refusal = None
        self.skipped = {}
        self._is_allowed = is_allowed
        self._patches = Patches()
        self._is_importing = True
        try:
            driver_calls.intercept(self._patches, self._call_driver)
            self._patches.when_imported("torch", self._install)  # the library may be the first to import it
            yield
        finally:
            self._remove()

    def _install(self, torch: object) -> None:
        cuda = sys.modules.get("torch.cuda")
        native = sys.modules.get("torch._C")
        answers: list[tuple[object, str, Callable[[Any], object]]] = [
            (native, "_cuda_getDeviceCount", self._count),
            (native, "_cuda_getDevice", self._current_device),
            (cuda, "_device_count_nvml", self._count_without_cuda),
            (cuda, "_lazy_init", self._initialize),
        ]
        if cuda is None or not all(hasattr(owner, name) for owner, name, _ in answers):
            return
        self.is_answering = True
        for owner, name, answer in answers:
            self._patches.replace(owner, name, partial(self._call, answer, getattr(owner, name)))
        # torch defines this function when it initializes CUDA.
        vars(cuda)["_get_device_properties"] = partial(_Properties, self)
        self._patches.callback(delattr, cuda, "_get_device_properties")

    def _remove(self) -> None:
        self.is_answering = False
        self._is_importing = False
        self._patches.close()

    def _call(self, answer: Callable[[Any], object], original: Any, *args: Any, **kwargs: Any) -> object:
        if self.is_answering:
            return answer(original)
        return original(*args, **kwargs)  # a library has kept the private function

    def _call_driver(self, name: str, original: Any, /, *args: Any, **kwargs: Any) -> object:
        if not self._is_importing:
            return original(*args, **kwargs)  # a library has kept the function
        module, _, function = name.rpartition(".")
        answer = None
        if name == driver_calls.TRITON_PROPERTIES and len(args) == 1:
            answer = self._common_answer("Triton's properties", original, args[0])
        elif module == driver_calls.BINDINGS and not kwargs:
            answer = self._answer_bindings(function, original, args)
        if answer is None:
            self.refuse(f"calls the CUDA driver ({function}) when it is imported")
        return answer

    def _answer_bindings(self, function: str, original: Any, args: tuple[Any, ...]) -> tuple[object, ...] | None:
        """Return the status and the result of a function of `cuda.bindings`, or None if it is no known query."""
        driver = sys.modules[driver_calls.BINDINGS]
        success = driver.CUresult.CUDA_SUCCESS
        if function == "cuInit" and args == (0,):
            self._skip(function, partial(original, 0))
            return (success,)
        if not self._has_skipped_any:
            return None
        match function, args:
            case "cuDeviceGetCount", ():
                return success, len(self._described())
            case "cuDeviceGet", (index,) if index in range(len(self._described())):
                return success, driver.CUdevice(index)
            case "cuDeviceGetAttribute", (attribute, device):
                read = partial(_read_attribute, original, attribute)
                answer = self._common_answer(f"attribute {int(attribute)}", read, int(device))
                return success, answer["value"]
            case _:
                return None

    def _common_answer(self, question: str, ask: Callable[[int], Gpu], index: object) -> Gpu:
        """Return what `ask` gives for the GPU `index`, if all GPUs give the same."""
        self._described()
        if question not in self._answers:
            self._answers[question] = self._describe_in_fork(partial(_describe_with, ask))
        gpus = self._answers[question]
        if index not in range(len(gpus)):
            self.refuse(f"asks for {question} of GPU {index} when it is imported, which the driver has not described")
        if any(gpu != gpus[0] for gpu in gpus):
            self.refuse(f"asks for {question} of a GPU when it is imported, which the GPUs do not share")
        return dict(gpus[0])

    def _skip(self, kind: str, initialize: Callable[[], object]) -> None:
        self._described()
        self._has_skipped_any = True
        if kind not in self.skipped:
            self.skipped[kind] = Initialization(initialize, dict(os.environ))

    def _count(self, original: Any) -> int:
        self._skip("driver", original)
        return len(self._described())

    def _count_without_cuda(self, original: Any) -> int:
        """Avoid NVML if possible, because it keeps the driver's files open."""
        if self._is_allowed and self._probe():
            return len(self._described())
        return original()

    def _current_device(self, original: Any) -> int:
        self._described()
        return 0

    def _initialize(self, original: Any) -> None:
        caller = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
        if caller.f_globals.get("__name__") != "torch.cuda" or caller.f_code.co_name not in _QUERIES:
            self.refuse(INITIALISES_CUDA)
        self._skip("torch", original)

    def common_property(self, name: str) -> object:
        """Return the value that all GPUs have for a property."""
        values = {gpu.get(name) for gpu in self._described()}
        if values == {None} and not hasattr(_properties_class(), name):
            raise AttributeError(name)
        if len(values) > 1 or None in values:
            self.refuse(f"reads a GPU's {name} when it is imported, which the GPUs do not share")
        return values.pop()

    def refuse(self, why: str) -> NoReturn:
        self.refusal = self.refusal or why
        raise RuntimeError(f"the fork server cannot preload a library that {why}")

    def _described(self) -> list[Gpu]:
        if not self._is_allowed:
            self.refuse("queries the GPUs when it is imported, and the ranks select their own")
        gpus = self._probe()
        if not gpus:
            self.refuse("queries the GPUs when it is imported, and the driver has described none")
        self.has_answered = True
        return gpus

    def _probe(self) -> list[Gpu]:
        if self._gpus is None:
            self._gpus = self._describe_in_fork(_describe_gpus)
        return self._gpus

    def _describe_in_fork(self, describe: Callable[[], list[Gpu]]) -> list[Gpu]:
        try:
            return json.loads(self._read_from_fork(describe))
        except (OSError, ValueError):  # the fork has failed or died
            return []

    def _read_from_fork(self, describe: Callable[[], list[Gpu]]) -> bytes:
        read, write = os.pipe()
        with warnings.catch_warnings(action="ignore"):  # Python warns about threads
            pid = os.fork()
        if pid == 0:
            try:
                self._remove()
                os.write(write, json.dumps(describe()).encode() + b"\n")
            finally:
                os._exit(0)
        os.close(write)
        with open(read, "rb") as pipe:
            readable, _, _ = select.select([pipe], [], [], DRIVER_S)
            if not readable:
                os.kill(pid, signal.SIGKILL)  # without a wait, because a process may never leave a hung driver
                return b""
            description = pipe.readline()
        with suppress(ChildProcessError):  # a library may ignore SIGCHLD
            os.waitpid(pid, 0)
        return description


class _Properties:
    """The result of `get_device_properties` in the server. If a library keeps it, a rank reads its own GPU's values."""

    def __init__(self, queries: GpuQueries, index: int) -> None:
        self._queries = queries
        self._index = index

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        return _properties_class()  # for `isinstance`

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        if self._queries.is_answering:
            return self._queries.common_property(name)
        return getattr(self._real(), name)

    def __repr__(self) -> str:
        if self._queries.is_answering:
            self._queries.refuse("reads all properties of a GPU when it is imported")
        return repr(self._real())

    def _real(self) -> object:
        return sys.modules["torch.cuda"].get_device_properties(self._index)


def _properties_class() -> type:
    return sys.modules["torch.cuda"]._CudaDeviceProperties


def _describe_gpus() -> list[Gpu]:
    cuda = sys.modules["torch.cuda"]
    return _describe_with(lambda index: _plain_values(cuda.get_device_properties(index)))


def _describe_with(properties_of: Callable[[int], Gpu]) -> list[Gpu]:
    cuda = sys.modules["torch.cuda"]
    cuda.init()
    return [properties_of(index) for index in range(cuda.device_count())]


def _read_attribute(get_attribute: Any, attribute: object, index: int) -> Gpu:
    status, value = get_attribute(attribute, index)
    if status:
        raise RuntimeError(status)
    return {"value": value}


def _plain_values(properties: object) -> Gpu:
    values: Gpu = {}
    for name in dir(properties):
        with suppress(RuntimeError):  # some properties call the driver, which may not support them
            value = getattr(properties, name)
            if isinstance(value, int | float | str) and not name.startswith("_"):
                values[name] = value
    return values
