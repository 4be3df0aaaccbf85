"""Shows a job's history and model: `perdure inspect`, `perdure status` and the report of `perdure chaos`."""
