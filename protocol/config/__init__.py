"""How settings are parsed and validated, and what is derived from them. `protocol/settings.py` declares them."""
