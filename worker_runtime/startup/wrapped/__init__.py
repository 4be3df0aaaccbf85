"""The directory that the agent prepends to the PYTHONPATH of a command that is not a Python script. Not a package."""
