"""The assumptions. Add one whenever the adapter relies on more of a function than its name and its parameters."""

from typing import NamedTuple

BRIDGE = "megatron.bridge.training"
LM = "megatron.training"
CORE = "megatron.core"
CHECKPOINTS = f"{CORE}.dist_checkpointing"


class Assumption(NamedTuple):
    """A behaviour of `functions`, on which `files` in integrations/megatron rely. A class counts as a whole."""

    text: str
    files: tuple[str, ...]
    functions: tuple[str, ...]


SAVES = (f"{BRIDGE}.checkpointing:save_checkpoint", f"{LM}.checkpointing:save_checkpoint")
LOOPS = (f"{BRIDGE}.train:train", f"{LM}.training:train")
ASSUMPTIONS = (
    # ---- saving ---------------------------------------------------------------------------------------------------
    Assumption(
        "Once a save has asked for the name of a tracker file, its only collectives are barriers of all ranks.",
        ("checkpoints/megatron_writer/write_errors.py", "checkpoints/megatron_writer/save_hooks.py"),
        SAVES,
    ),
    Assumption(
        "Small files are written through torch.save or SMALL_WRITES, and an error of a shard is raised on all ranks.",
        ("checkpoints/megatron_writer/write_errors.py",),
        (
            f"{CHECKPOINTS}.serialization:save",
            f"{BRIDGE}.checkpointing:maybe_save_dataloader_state",
            f"{LM}.checkpointing:maybe_save_dataloader_state",
        ),
    ),
    Assumption(
        "A save gets its tracker files' names from the wrapped functions, and deletes only by the known rules.",
        (
            "checkpoints/megatron_writer/save_hooks.py",
            "checkpoints/megatron_writer/save_record.py",
            "checkpoints/megatron_writer/save_files.py",
        ),
        (
            *SAVES,
            f"{BRIDGE}.checkpointing:cleanup_old_non_persistent_checkpoint",
            f"{LM}.checkpointing:cleanup_old_non_persistent_checkpoint",
        ),
    ),
    Assumption(
        "Asynchronous saves are finalized in their order, and a request's first function completes the shards.",
        ("checkpoints/megatron_writer/guarded_saves.py", "checkpoints/megatron_writer/worker_watch.py"),
        (
            f"{CHECKPOINTS}.strategies.async_utils:AsyncCallsQueue",
            "nvidia_resiliency_ext.checkpointing.async_ckpt.core:AsyncCallsQueue",
            f"{BRIDGE}.checkpointing:schedule_async_save",
            f"{BRIDGE}.checkpointing:maybe_finalize_async_save",
            f"{LM}.async_utils:schedule_async_save",
            f"{LM}.async_utils:maybe_finalize_async_save",
        ),
    ),
    Assumption(
        "A local save has built the whole state, and has written nothing, when it calls from_state_dict.",
        ("checkpoints/standbys/local_save.py", "checkpoints/standbys/packing.py"),
        (*SAVES, f"{CHECKPOINTS}.tensor_aware_state_dict:MCoreTensorAwareStateDict"),
    ),
    Assumption(
        "A checkpoint holds this state dict and the known small files, and building them needs no further collective.",
        ("checkpoints/perdure_writer/saved_state.py", "bridge/state.py", "lm/state.py"),
        (
            *SAVES,
            f"{BRIDGE}.checkpointing:generate_state_dict",
            f"{BRIDGE}.checkpointing:get_rng_state",
            f"{BRIDGE}.checkpointing:_build_sharded_state_dict_metadata",
            f"{LM}.checkpointing:generate_state_dict",
            f"{LM}.checkpointing:get_rng_state",
            f"{LM}.checkpointing:_build_sharded_state_dict_metadata",
        ),
    ),
    Assumption(
        "Each data-parallel rank updates one of a bucket's equal ranges.",
        ("checkpoints/perdure_writer/own_weights.py",),
        (f"{CORE}.optimizer.distrib_optimizer:DistributedOptimizer._build_model_gbuf_range",),
    ),
    # ---- loading --------------------------------------------------------------------------------------------------
    Assumption(
        "The options in STEERED and FULL_LOAD alone decide which checkpoint is loaded, and how much of it.",
        ("checkpoints/resume/loading.py", "bridge/checkpointing.py", "lm/checkpointing.py"),
        (
            f"{BRIDGE}.setup:setup",
            f"{BRIDGE}.setup:_should_load_checkpoint",
            f"{BRIDGE}.checkpointing:load_checkpoint",
            f"{BRIDGE}.checkpointing:_load_checkpoint_from_path",
            f"{BRIDGE}.checkpointing:_load_base_checkpoint",
            f"{LM}.training:setup_model_and_optimizer",
            f"{LM}.checkpointing:load_checkpoint",
            f"{LM}.checkpointing:_load_base_checkpoint",
        ),
    ),
    Assumption(
        "A load prefers latest_train_state.pt to the text file, except in Megatron-LM before 0.21.",
        ("checkpoints/directory.py",),
        (
            f"{BRIDGE}.checkpointing:_resolve_checkpoint_iteration",
            f"{LM}.checkpointing:_resolve_load_iteration",
        ),
    ),
    Assumption(
        "If read_train_state returns None, the load takes the counts from the checkpoint's arguments.",
        ("lm/state.py",),
        (f"{LM}.checkpointing:load_checkpoint",),
    ),
    Assumption(
        "The count of consumed samples is a loader's whole position, and only `cyclic` depends on the world size.",
        ("data_order.py",),
        (
            "megatron.bridge.data.samplers:MegatronPretrainingSampler",
            "megatron.bridge.data.samplers:MegatronPretrainingBatchSampler",
            "megatron.bridge.data.samplers:MegatronPretrainingRandomSampler",
            f"{LM}.datasets.data_samplers:MegatronPretrainingSampler",
            f"{LM}.datasets.data_samplers:MegatronPretrainingRandomSampler",
        ),
    ),
    Assumption(
        "All ranks call this after a load. It calls restore_state only if the step's state in `save` is complete.",
        ("checkpoints/resume/loading.py", "bridge/checkpointing.py"),
        (f"{BRIDGE}.setup:setup", f"{BRIDGE}.checkpointing:maybe_load_dataloader_state"),
    ),
    # ---- the loop -------------------------------------------------------------------------------------------------
    Assumption(
        "The hooks of fault tolerance surround each step, and checkpoint_and_decide_exit follows its evaluation.",
        ("progress.py", "after_step.py"),
        LOOPS,
    ),
    Assumption(
        "After a step, Megatron saves at its intervals and before each exit, from its live options.",
        ("after_step.py",),
        (
            f"{BRIDGE}.train:checkpoint_and_decide_exit",
            f"{BRIDGE}.train:save_checkpoint_and_time",
            f"{LM}.training:checkpoint_and_decide_exit",
            f"{LM}.training:save_checkpoint_and_time",
        ),
    ),
    Assumption(
        "iterations_to_skip counts from 1, and a skipped step consumes its batch without a step boundary. "
        "Bridge advances a loader wherever is_pp_first_stage is true.",
        ("skips.py",),
        (
            f"{BRIDGE}.train:_should_skip_and_handle_iteration",
            f"{BRIDGE}.train:_dummy_train_step",
            f"{BRIDGE}.train:_num_batches_read_on_skip",
            f"{LM}.training:train",
            f"{LM}.training:dummy_train_step",
        ),
    ),
    Assumption(
        "The highest of Megatron-LM's counters is the step, and train_samples gives the last step by a division.",
        ("lm/steps.py",),
        (
            f"{LM}.training:pretrain",
            f"{LM}.training:train",
            f"{LM}.training:setup_model_and_optimizer",
            f"{LM}.training:update_train_iters",
            f"{LM}.config.container:update_train_iters",
        ),
    ),
    Assumption(
        "Bridge's pretrain() updates the configuration and calls _pretrain, which a round can call again.",
        ("bridge/pretrain.py",),
        (f"{BRIDGE}.pretrain:pretrain", f"{BRIDGE}.pretrain:_pretrain"),
    ),
    Assumption(
        "Megatron-LM's pretrain() uses the global arguments, which the script has set before.",
        ("lm/pretrain.py",),
        (f"{LM}.training:pretrain", f"{LM}.global_vars:set_global_variables"),
    ),
    Assumption(
        "A step repeats its passes while the state machine asks for that, and then asks whether to save and exit.",
        ("rerun_state_machine.py",),
        (f"{BRIDGE}.train:train_step", f"{LM}.training:train_step"),
    ),
    Assumption(
        "A pass gets its model and tensors at fixed positions, and returns what it sends on. The backward pass gets "
        "the tensor that the forward pass has returned.",
        ("rerun_passes.py",),
        (f"{CORE}.pipeline_parallel.schedules:forward_step", f"{CORE}.pipeline_parallel.schedules:backward_step"),
    ),
    Assumption(
        "forward_step and backward_step run a microbatch without another stage. The first step gathers no parameters, "
        "and has cleared its gradients and sums of FLOPs before its schedule.",
        ("bridge/warm_up.py",),
        (
            f"{CORE}.pipeline_parallel.schedules:forward_step",
            f"{CORE}.pipeline_parallel.schedules:backward_step",
            f"{BRIDGE}.train:train",
            f"{BRIDGE}.train:train_step",
        ),
    ),
    Assumption(
        "Each iteration first passes the count of consumed samples to update_num_microbatches. That count grows by "
        "the samples of all replicas' microbatches, also in a skipped step.",
        ("checkpoints/resume/external_loader.py",),
        LOOPS,
    ),
    Assumption(
        "The builder returns an external training loader first and the validation loader second, each in a "
        "RerunDataIterator or a list of them. Bridge restores only a single training loader with restore_state, from a "
        "directory that is named after the step.",
        ("checkpoints/resume/external_loader.py", "energon.py"),
        (
            "megatron.bridge.data.loaders:build_train_valid_test_data_iterators",
            f"{LM}.training:build_train_valid_test_data_iterators",
            f"{BRIDGE}.checkpointing:maybe_load_dataloader_state",
        ),
    ),
    Assumption(
        "Only this sampler refuses a data set that is used up, and it keeps its position to itself.",
        ("end_of_data.py",),
        (
            "megatron.bridge.data.samplers:MegatronPretrainingSampler",
            f"{LM}.datasets.data_samplers:MegatronPretrainingSampler",
        ),
    ),
    Assumption(
        "These functions release what a round has left in Megatron's global variables.",
        ("resets.py",),
        (f"{BRIDGE}.initialize:destroy_global_state", f"{LM}.global_vars:destroy_global_vars"),
    ),
)
FUNCTIONS = sorted({function for assumption in ASSUMPTIONS for function in assumption.functions})
