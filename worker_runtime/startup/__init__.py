"""The directory that the agent prepends to a rank's PYTHONPATH for its `sitecustomize`. Not used as a package."""
