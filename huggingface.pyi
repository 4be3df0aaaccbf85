# Shows `perdure.huggingface` to type checkers in a clone; see _public/README.md.
from perdure.integrations.huggingface import *
