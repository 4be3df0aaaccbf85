"""All code that reads bytecode, writes frames or reaches into CPython."""
