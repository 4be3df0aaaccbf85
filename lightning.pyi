# Shows `perdure.lightning` to type checkers in a clone; see _public/README.md.
from perdure.integrations.lightning import *
