"""Refuses the outputs of a warm-up that raise no audit event: those of native code, and requests to a server."""

import os
import socket
from collections.abc import Callable
from functools import partial, reduce
from types import ModuleType
from typing import Any

from ....protocol.patching.patches import Around
from ..setup_changes.values import is_a
from .confinement import Confinement, refuse

REFUSED_CALLS = {
    "mlflow": ("start_run", "log_metric", "log_metrics", "log_param", "log_params"),
    "multiprocessing.spawn": ("get_preparation_data",),  # only a forked child inherits the confinement
    "wandb": ("init", "log"),
    "wandb.sdk.wandb_run": ("Run.finish", "Run.log", "Run.log_artifact", "Run.save", "Run.watch"),
}
"""Functions that act through another process, or whose run would stay open. By module."""
NATIVE_WRITERS = {
    "cv2": ("imwrite",),
    "duckdb": ("connect",),
    "h5py": ("File.__init__",),
    "lmdb": ("open",),
    "polars": ("DataFrame.write_csv", "DataFrame.write_ipc", "DataFrame.write_parquet"),
    "pyarrow": ("create_memory_map", "output_stream"),
    "pyarrow.csv": ("write_csv",),
    "pyarrow.dataset": ("write_dataset",),
    "pyarrow.feather": ("write_feather",),
    "pyarrow.ipc": ("RecordBatchFileWriter.__init__", "RecordBatchStreamWriter.__init__"),
    "pyarrow.parquet": ("ParquetWriter.__init__",),
    "safetensors": ("serialize_file",),
    "torch.jit": ("save", "RecursiveScriptModule.save"),
    "torch.profiler": ("profile.export_chrome_trace",),
    "transformers.tokenization_utils_base": ("PreTrainedTokenizerBase.save_pretrained",),
}
"""Functions whose native code writes to the first path among their arguments. By module."""
WRITING_REQUESTS = (b"POST ", b"PUT ", b"PATCH ", b"DELETE ", b"PRI * HTTP/2")
"""How such requests begin. With HTTP/2, the method cannot be seen."""


def refuse_outputs(confinement: Confinement) -> None:
    """Refuse these outputs until `confinement` is closed."""
    for module, names in REFUSED_CALLS.items():
        for name in names:
            _guard(confinement, module, name, partial(_refuse_call, f"{module}.{name}"))
    for module, names in NATIVE_WRITERS.items():
        for name in names:
            _guard(confinement, module, name, partial(_write, confinement, name))
    for name in ("send", "sendall"):
        confinement.wrap(socket.socket, name, _send)
    for name in ("SSLSocket.send", "SSLObject.write"):
        _guard(confinement, "ssl", name, _send)


def _guard(confinement: Confinement, module: str, path: str, around: Around) -> None:
    """Route the calls of a function or a method through `around`, if the module's version has it."""

    def patch(imported: ModuleType) -> None:
        *classes, name = path.split(".")
        owner = reduce(lambda outer, inner: getattr(outer, inner, None), classes, imported)
        if not hasattr(owner, name):
            return
        if classes:
            confinement.wrap(owner, name, around)
        else:
            confinement.redirect_copies(owner, name, around)

    confinement.when_imported(module, patch)


def _refuse_call(name: str, /, *_: object, **__: object) -> None:
    refuse(f"call {name}")


def _write(confinement: Confinement, name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    paths: list[Any] = [each for each in (*args, *kwargs.values()) if isinstance(each, str | os.PathLike)]
    only_reads = kwargs.get("readonly") or kwargs.get("read_only")
    if name == "File.__init__":
        only_reads = (args[2] if len(args) > 2 else kwargs.get("mode", "r")) == "r"
    if paths and not only_reads:
        confinement.check_change(paths[0])
    return original(*args, **kwargs)


def _send(original: Callable[..., Any], connection: object, data: Any, /, *args: Any) -> Any:
    if is_a(data, (bytes, bytearray, memoryview)) and bytes(data[:16]).startswith(WRITING_REQUESTS):
        refuse("send an HTTP request that writes")
    return original(connection, data, *args)
