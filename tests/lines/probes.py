"""Compiles the package with a probe before each statement of a function. Runs at the start of every interpreter.

A probe sets the byte of its line in a memory-mapped file, which all processes of one pytest worker share. So a killed
process loses nothing, a fork needs no set-up, and `sys.settrace` stays free for perdure.

Some tests check what a process imports, so this module imports the larger modules only when it needs them.
"""

import marshal
import os
import sys
from importlib.machinery import SourceFileLoader
from types import CodeType

DIRECTORY = "TESTS_LINES"
"""The environment variable that names the recording's directory."""
PLACEHOLDER = "<reached lines>"
"""The constant that stands for the file's bytes in cached code."""


def read_index(directory):
    """Return for each source file where its bytes start in a worker's file, and their number."""
    with open(f"{directory}/index", "rb") as file:
        return marshal.loads(file.read())


def worker_file(directory):
    return f"{directory}/{os.environ.get('PYTEST_XDIST_WORKER')}.map"


def probed_statements(node, function=None):
    """Yield the function, the block and the statement for each statement below `node` that gets a probe."""
    import ast

    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        if any(isinstance(child, ast.If) and "is_compiling" in ast.unparse(child.test) for child in node.body):
            return  # torch.compile traces this function, and a probe would break its graph
        function = node
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        block = getattr(node, field, [])
        for child in list(block):
            is_docstring_or_ellipsis = isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant)
            if function and isinstance(child, ast.stmt) and not is_docstring_or_ellipsis:
                yield function, block, child
            yield from probed_statements(child, function)


def compile_with_probes(source, path):
    import ast

    tree = ast.parse(source)
    for _, block, statement in probed_statements(tree):
        target = ast.Subscript(ast.Constant(PLACEHOLDER), ast.Constant(statement.lineno), ast.Store())
        probe = ast.Assign([target], ast.Constant(1))
        for node in ast.walk(probe):
            ast.copy_location(node, statement)
        block.insert(block.index(statement), probe)
    return compile(tree, path, "exec", dont_inherit=True)


def bind(code, reached):
    """Return `code` with `reached` as its probes' target. Unlike a global, a constant outlives module teardown."""
    constants = []
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            constant = bind(constant, reached)
        elif isinstance(constant, str) and constant == PLACEHOLDER:
            constant = reached
        constants.append(constant)
    return code.replace(co_consts=tuple(constants))


class Probes:
    def __init__(self, directory):
        self._directory = directory
        self._index = read_index(directory)
        self._address = None

    def code_of(self, path):
        """Return the code of a file of the package, or None for any other file."""
        if path not in self._index:
            return None
        if self._address is None:
            self._map()
        start, _ = self._index[path]
        return bind(self._cached_code(path, start), self._bytes_type.from_address(self._address + start))

    def _map(self):
        """Map the worker's file. Python's `mmap` would keep a descriptor open, which tests would take for a leak."""
        import ctypes
        import mmap

        size = sum(count for _, count in self._index.values())
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_void_p
        with open(worker_file(self._directory), "a+b") as file:
            if file.tell() < size:
                file.truncate(size)
            self._address = libc.mmap(None, size, mmap.PROT_WRITE, mmap.MAP_SHARED, file.fileno(), ctypes.c_long(0))

        class Bytes(ctypes.c_ubyte * size):
            __hash__ = object.__hash__  # the hash of a code object includes its constants

        self._bytes_type = Bytes

    def _cached_code(self, path, start):
        cached = f"{self._directory}/code/{start}.{sys.implementation.cache_tag}"
        if not os.path.exists(cached):
            partial = f"{cached}.{os.urandom(8).hex()}"
            with open(path, "rb") as source, open(partial, "wb") as file:
                marshal.dump(compile_with_probes(source.read(), path), file)
            os.replace(partial, cached)
        with open(cached, "rb") as file:
            return marshal.loads(file.read())


def install(directory):
    probes = Probes(directory)
    plain_code = SourceFileLoader.get_code

    def get_code(loader, name):
        try:
            code = probes.code_of(loader.path)
        except OSError:  # the test has taken away this process's permissions or descriptors
            code = None
        return code or plain_code(loader, name)

    SourceFileLoader.get_code = get_code
