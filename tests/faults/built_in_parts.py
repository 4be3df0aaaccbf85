"""Lightning's built-in callbacks and the methods of PEFT, in groups that can share one training."""

CALLBACKS = {
    "unfreezing": (
        *("BackboneFinetuning", "GradientAccumulationScheduler", "LambdaCallback", "ModelCheckpoint", "SpikeDetection"),
        *("Timer", "ThroughputMonitor", "LearningRateMonitor", "TQDMProgressBar", "ModelSummary"),
    ),
    "pruning": (
        *("ModelPruning", "EarlyStopping", "OnExceptionCheckpoint", "BasePredictionWriter", "DeviceStatsMonitor"),
        *("Callback", "Checkpoint", "ProgressBar"),
    ),
    "stochastic-average": ("StochasticWeightAveraging", "RichProgressBar", "RichModelSummary"),
    "moving-average": ("EMAWeightAveraging", "BaseFinetuning"),
    "average": ("WeightAveraging",),
    "growing": ("Growing",),
    "searches": ("BatchSizeFinder", "LearningRateFinder"),
}

METHODS = {
    "usual": ("LORA", "ADALORA", "PREFIX_TUNING"),
    "layers": (
        *("DORA", "BEFT", "BOFT", "C3A", "DEFT", "DELORA", "FOURIERFT", "FROD", "GLORA", "GRALORA", "HIRA", "HRA"),
        *("IA3", "LILY", "LN_TUNING", "LOHA", "LOKR", "MISS", "OFT", "OSF", "PACA", "PEANUT", "POLY", "PSOFT"),
    ),
    "others": (
        *("PVERA", "RANDLORA", "ROAD", "SHADOW", "SHIRA", "SUPERTUNING", "TINYLORA", "TRAINABLE_TOKENS", "UNILORA"),
        *("VBLORA", "VERA", "WAVEFT", "XLORA", "ADAPTION_PROMPT", "CARTRIDGE", "CPT", "MULTITASK_PROMPT_TUNING"),
        *("P_TUNING", "PROMPT_TUNING"),
    ),
}
