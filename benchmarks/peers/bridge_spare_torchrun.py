"""torchrun on a spare node: `bridge_spare_torchrun.py FILE OPTIONS...` imports it, and runs it once FILE exists.

The spare cannot wait in the rendezvous. After a fault, three agents can keep displacing each other from one of two.
"""

import os
import sys
import time

from torch.distributed.run import main

if __name__ == "__main__":
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
    main(sys.argv[2:])
