"""The warm-up of a hot spare: it runs the training function alone, up to its first update, and then waits.

Imports, the CUDA context, kernels and compiled code stay in the process. Nothing else may, because every value of a
warm-up comes from a pretended rank and from fake collectives. So these rules hold:

1. The warm-up reaches no other process of the job (`groups.py`), and sends the controller nothing but a log line.
2. It changes no file outside a scratch directory and the compiler's caches (`files.py`, `confinement.py`,
   `outputs.py`).
3. Variables (`variables.py`) and the settings of the process (`process_state.py`) get their earlier values back.
4. A process for which that fails is replaced by a spare that does not warm up (`agent/machine/warming.py`).

`run.py` applies them in this order.
"""
