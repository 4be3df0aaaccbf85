"""torchrun, with the training's modules already imported, so that the trainers that it forks import nothing."""

import goodput_training  # noqa: F401
from torch.distributed.run import main

if __name__ == "__main__":
    main()
