"""The Bridge script of `gpu.py` for the peers. It keeps the start of NVRx's checkpoint worker out of the measurement.

That worker is spawned at the first save, and imports this file again. So this file imports Bridge only in the rank,
which waits until its first checkpoint is complete.
"""


def main():
    import train_bridge
    from megatron.bridge.training.checkpointing import maybe_finalize_async_save

    class AwaitFirstCheckpoint(train_bridge.Callback):
        def on_train_step_start(self, context):
            options = context.state.cfg.checkpoint
            if context.state.train_state.step == (options.non_persistent_save_interval or options.save_interval):
                maybe_finalize_async_save(context.state, options, blocking=True)

    train_bridge.main(AwaitFirstCheckpoint())


if __name__ == "__main__":
    main()
