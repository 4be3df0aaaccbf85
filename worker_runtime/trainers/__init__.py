"""Drop-in replacements for the fault tolerance APIs of nvidia-resiliency-ext and Megatron."""
