"""Guards the saves that Megatron writes itself. Read `guarded_saves.py` first."""
