"""All code that reads bytecode, writes frames or reaches into CPython.

These internals change between versions of Python. On an untested version, `self_test.py` tries each of them first, and
perdure does without those that fail.
"""
