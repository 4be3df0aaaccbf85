"""`perdure doctor`: checks machines and the run directory before a job starts."""
