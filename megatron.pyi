# Shows `perdure.megatron` to type checkers in a clone; see _public/README.md.
from perdure.integrations.megatron import *
