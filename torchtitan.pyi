# Shows `perdure.torchtitan` to type checkers in a clone; see _public/README.md.
from perdure.integrations.torchtitan import *
