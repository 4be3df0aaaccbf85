"""One adapter for each framework or launcher. What they share is in `worker_runtime/training/`."""
