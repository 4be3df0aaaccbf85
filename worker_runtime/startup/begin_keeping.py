"""Makes a new interpreter run the job's kept code (`keeping.py`), without importing perdure.

Both `sitecustomize` modules, the fork server and multiprocessing's new processes execute this file.
"""

import os
import sys

PACKAGE = "_perdure_startup"
"""The name under which this directory is imported."""

if os.environ.get("PERDURE_KEPT_CODE") and PACKAGE not in sys.modules:
    sys.modules[PACKAGE] = type(sys)(PACKAGE)
    sys.modules[PACKAGE].__path__ = [os.path.dirname(os.path.abspath(__file__))]
    __import__(f"{PACKAGE}.keeping_patches", fromlist=["install"]).install()
