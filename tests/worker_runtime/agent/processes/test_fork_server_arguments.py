"""A preloaded library that copies `sys.argv` when it is imported, as torchtitan does, sees the script's arguments."""

import sys

import trio

from perdure.worker_runtime.agent.processes.fork_server import ForkServer
from perdure.worker_runtime.agent.processes.preload import Preload, PreloadStep

from .exits import end_of


def test_a_preloaded_module_sees_the_arguments(run, env, tmp_path):
    (tmp_path / "library.py").write_text("import os, sys\nARGUMENTS, PID = sys.argv[1:], os.getpid()")
    script = tmp_path / "train.py"
    script.write_text("import library, os, sys\nsys.stderr.write(f'{library.ARGUMENTS} {library.PID != os.getpid()}')")
    preload = Preload((PreloadStep("library", base=False, ahead=(str(tmp_path),)),), (str(tmp_path),))
    argv = [str(script), "--steps=5"]

    async def main():
        server = ForkServer(env, print, preload, argv=argv)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.serve)
            await server.ready.wait()
            assert await end_of([sys.executable, *argv], env, server) == (0, "['--steps=5'] True")
            nursery.cancel_scope.cancel()

    run(main)
