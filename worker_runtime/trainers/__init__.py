"""The public functions and classes that only framework adapters need. The adapters are in `integrations/`."""
