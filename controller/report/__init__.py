"""`perdure report`: a job's model as one self-contained HTML page, and as a trace for Perfetto."""
