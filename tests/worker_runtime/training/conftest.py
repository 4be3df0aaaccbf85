"""The loaders of these tests fork their workers, because a worker of a fork server could not import their data sets."""

import multiprocessing
import sys

if sys.version_info >= (3, 14):
    multiprocessing.set_start_method("fork", force=True)
