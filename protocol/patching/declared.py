"""The private names of torch and the frameworks that perdure uses. Megatron's are declared beside its adapters.

- A feature in `REQUIRED` cannot work without its names. It calls `require` when a job begins to use it.
- For a feature in `WATCHED`, a rank checks each module once the script has imported it, and logs a warning. Without
  the names, such a feature either loses a protection, or raises an error in the first step that uses it.
- `perdure doctor` checks both. It reads the source of modules that are slow to import, so declare a name under the
  module that defines it.
"""

from .internals import Internals, members

_C10D = "torch.distributed.distributed_c10d"
_DTENSOR = "torch.distributed.tensor"
_DCP = "torch.distributed.checkpoint"
_USE_TESTED = "Install a version that perdure's docs list as tested"

CHECKPOINTS = Internals(
    "round.checkpointer",
    "torch",
    {
        "torch": (
            "_foreach_copy_",
            "Tensor._values",
            "Tensor._version",
            "_C._DisableTorchDispatch",
            "_C.DisableTorchFunction",
            "_C.PyTorchFileReader",
            "_C.PyTorchFileWriter.write_record_metadata",
        ),
        "torch._weights_only_unpickler": (),
        "torch.nn.modules.module": members(
            "Module",
            "_load_from_state_dict _load_state_dict_post_hooks _load_state_dict_pre_hooks _modules _state_dict_hooks "
            "_state_dict_pre_hooks",
        ),
        "torch.optim.optimizer": members(
            "Optimizer",
            "_optimizer_load_state_dict_post_hooks _optimizer_load_state_dict_pre_hooks _optimizer_step_post_hooks "
            "_optimizer_state_dict_post_hooks _optimizer_state_dict_pre_hooks _optimizer_step_pre_hooks",
        ),
        "torch.serialization": ("_get_layout",),
        "torch.storage": ("TypedStorage._pickle_storage_type",),
    },
    _USE_TESTED,
)

DDP_BUCKETS = Internals(
    "the exact resume of DistributedDataParallel",
    "torch",
    {
        "torch.nn.parallel.distributed": members(
            "DistributedDataParallel",
            "_build_debug_param_to_name_mapping _build_params_for_reducer _comm_hooks _ddp_init_helper "
            "_get_ddp_logging_data _has_rebuilt_buckets _register_builtin_comm_hook "
            "_set_ddp_runtime_logging_sample_rate _static_graph_delay_allreduce_enqueued",
        ),
        "torch.distributed": (
            *members("Reducer", "_get_zeros_like_grad_buckets _push_all_rebuilt_params _rebuild_buckets"),
            *members("Reducer", "_remove_autograd_hooks _set_static_graph"),
            "Logger._set_static_graph",
        ),
        "torch.utils._python_dispatch": ("TorchDispatchMode",),
        "torch.utils._pytree": ("tree_map_only",),
    },
    _USE_TESTED,
)

HUGGINGFACE = Internals(
    "the exact level of perdure.huggingface",
    "transformers",
    {
        "transformers.trainer": (
            *members(
                "Trainer",
                "_eval_dataloaders _evaluate _finalize_training _get_output_dir _globalstep_last_logged "
                "_init_training_state _load_rng_state _prepare_for_training _push_from_checkpoint "
                "_run_epoch _save_checkpoint _total_loss_scalar _tr_loss get_batch_samples "
                "get_total_train_batch_size set_initial_training_values",
            ),
            "rotate_checkpoints",
            "skip_first_batches",
        ),
    },
    "Jobs use the fallback level, with the trainer's own checkpoints",
)

_LIGHTNING_NAMES = {
    "callbacks.stochastic_weight_avg": ("StochasticWeightAveraging._scheduler_state",),
    "loops.evaluation_loop": members("_EvaluationLoop", "_combined_loader _evaluation_step run"),
    "loops.fetchers": members("_DataFetcher", "setup combined_loader"),
    "loops.fit_loop": members(
        "_FitLoop",
        "_can_stop_early _combined_loader _data_fetcher _data_source _last_train_dl_reload_epoch _should_accumulate",
    ),
    "loops.loop": ("_Loop._restarting",),
    "loops.prediction_loop": members("_PredictionLoop", "_predict_step run"),
    "loops.training_epoch_loop": members("_TrainingEpochLoop", "_num_ready_batches_reached _results reset"),
    "plugins.precision.precision": ("Precision._after_closure",),
    "trainer.call": ("_call_callbacks_load_state_dict",),
    "trainer.connectors.checkpoint_connector": members(
        "_CheckpointConnector", "_loaded_checkpoint _select_ckpt_path dump_checkpoint resume_start"
    ),
    "trainer.connectors.logger_connector.logger_connector": ("_LoggerConnector._callback_metrics",),
    "trainer.connectors.logger_connector.result": ("_ResultCollection.update_metrics",),
    "trainer.connectors.signal_connector": ("_SignalConnector.register_signal_handlers",),
    "trainer.trainer": members("Trainer", "_checkpoint_connector _logger_connector _run_sanity_check _run_stage"),
    "strategies.strategy": ("_optimizers_to_device",),
    "utilities.combined_loader": members("CombinedLoader", "_flattened _iterator"),
}

LIGHTNING = {
    package: Internals(
        "perdure.lightning",
        package,
        {f"{package}.{module}": names for module, names in _LIGHTNING_NAMES.items()}
        | {"torchmetrics.metric": ("Metric._defaults",)},
        _USE_TESTED,
    )
    for package in ("lightning.pytorch", "pytorch_lightning")
}

REQUIRED = (CHECKPOINTS, DDP_BUCKETS, HUGGINGFACE, *LIGHTNING.values())

_CACHES = Internals(
    "the reset of global caches",
    "torch",
    {
        f"{_DTENSOR}._api": ("DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding",),
        f"{_DTENSOR}._collective_utils": ("MeshTopoInfo.build_from_mesh.cache_clear",),
        f"{_DTENSOR}._random": ("_rng_tracker",),
        f"{_DTENSOR}._redistribute": ("_gen_transform_infos.cache_clear",),
        f"{_DTENSOR}._sharding_prop": ("ShardingPropagator._propagate_tensor_meta_cached",),
        f"{_DCP}._async_process_executor": ("_CHECKPOINT_PROCESS", "_AsyncCheckpointProcess._save_process"),
        f"{_DCP}.planner": members(
            "SavePlanner",
            "_cached_all_plans _cached_final_save_plan _cached_global_plan _cached_metadata _cached_save_plan",
        ),
        "torch": ("_C._clear_DTensor_sharding_propagator_cache",),
        "torch._dynamo.convert_frame": ("FRAME_COMPILE_COUNTER",),
        "torch._dynamo.distributed": ("_COMPILE_PG", "_GUARD_PG"),
        "torch._inductor.distributed_autotune": ("_AUTOTUNE_PG",),
        "torch.distributed._shard.api": ("_CURRENT_PROCESS_GROUP",),
        "torch.distributed._symmetric_memory": ("_group_name_to_store", "_group_name_to_workspace_tensor"),
        "torch.distributed.device_mesh": ("_mesh_resources", "DeviceMesh._thread_id"),
        "torch.distributed.rpc": ("_init_counter",),
        "torch.distributed.rpc.api": ("_ALL_WORKER_NAMES", "_all_gather_sequence_id"),
    },
    "A process whose caches cannot be reset is replaced at a restart",
)

WATCHED = (
    Internals(
        "perdure's loop with uneven data",
        "torch",
        {"torch.distributed.algorithms.join": (*members("Join", "_enable _joinables"), "Joinable._join_config")},
        _USE_TESTED,
    ),
    Internals(
        "the in-process restart",
        "torch",
        {
            _C10D: (
                *members("_world", "pg_map pg_names group_count pg_coalesce_state pg_backend_config"),
                *members("ProcessGroup", "_device_types _get_backend"),
                "torch._C._distributed_c10d.Backend.Options._timeout",
            ),
            "torch.utils.data.dataloader": (
                *members("DataLoader", "_iterator _index_sampler"),
                "_BaseDataLoaderIter._reset",
                *members("_MultiProcessingDataLoaderIter", "_next_data _get_data _next_index"),
            ),
        },
        "Process groups or data loaders cannot be cleaned up; set restart_mode=process",
    ),
    _CACHES,
    _CACHES._replace(names={f"{_DTENSOR}._redistribute": ("clear_redistribute_planner_cache",)}, since=(2, 13)),
    _CACHES._replace(names={"torch._dynamo.distributed": ("_COMPILE_SYNC_PG",)}, since=(2, 15)),
    _CACHES._replace(
        package="accelerate",
        names={"accelerate.state": ("AcceleratorState._reset_state", "GradientState._reset_state")},
    ),
    Internals(
        "the diagnosis of hangs and stragglers",
        "torch",
        {
            "torch": ("_C._current_autograd_node", "_C._current_graph_task_id", "autograd.Variable._execution_engine"),
            _C10D: ("_new_group_with_tag", "ProcessGroup._get_sequence_number_for_group"),
            "torch.distributed._functional_collectives": (),
            "torch.distributed.utils": ("_sync_params_and_buffers", "_verify_param_shape_across_processes"),
        },
        "The root cause of a hang or a slow step may be missed",
    ),
    Internals(
        "the pause during a compilation",
        "torch",
        {"torch._dynamo.callback": members("callback_handler", "register_start_callback register_end_callback clear")},
        "A long compilation may be taken for a hang",
    ),
    Internals(
        "exit_signal_handler_for_dataloader",
        "torch",
        {"torch.utils.data._utils.signal_handling": ("_set_worker_signal_handlers",)},
        "The scheduler's SIGTERM kills DataLoader workers",
    ),
    Internals(
        "the snapshot of a step",
        "torch",
        {
            "torch": ("Tensor._version",),
            "torch.amp.grad_scaler": ("GradScaler._per_optimizer_states",),
            "torch.nn.modules.module": members(
                "Module", "_buffers _modules _non_persistent_buffers_set _parameters _save_to_state_dict"
            ),
        },
        "round.update and reruns will raise errors",
    ),
    Internals(
        "perdure.checkpoint_io",
        "torch",
        {
            _C10D: ("_get_default_store", "_get_process_group_store"),
            f"{_DCP}.default_planner": ("_EmptyStateDictLoadPlanner",),
            f"{_DCP}.filesystem": ("_StorageInfo",),
            f"{_DCP}.metadata": ("_MEM_FORMAT_ENCODING",),
            f"{_DCP}.state_dict_loader": ("_load_state_dict",),
            f"{_DTENSOR}._utils": ("_compute_local_shape_and_global_offset",),
        },
        "Its functions, or checkpoints of DTensors, will raise errors",
    ),
    Internals(
        "the rerun of a step",
        "megatron.core",
        {"megatron.core.tensor_parallel.random": ("_CUDA_RNG_STATE_TRACKER",)},
        "A rerun may draw other random numbers",
    ),
    Internals("the self-test", "torch", {"torch.cuda": ("_sleep",)}, "Its cases with a busy GPU will fail"),
)

CUDA = Internals(
    "the GPU health check", "torch", {"torch": ("_C._cuda_hasPrimaryContext",)}, "It cannot find the GPUs in use"
)
"""Like those in `WATCHED`, but only for a torch that was built with CUDA."""

OPTIONAL_INTERNALS = (
    # `TorchHooks` reports each of these that it cannot patch.
    "_verify_params_across_processes",
    *("_broadcast_coalesced", "_create_c10d_store", "_engine_run_backward", "_new_process_group_helper"),
    *("_end_coalescing", "_register_process_group"),
    # Only some versions or builds have these, and the code that uses them has a fallback.
    *("_allgather_base", "_reduce_scatter_base", "_dump_fr_trace_json", "_dump_nccl_trace_json", "_functorch"),
    *("_get_allowed_globals", "_is_current_rank_part_of_mesh", "_pg_registry", "_sym_get_coordinate"),
    *("_release_process_group_references", "_set_default_timeout", "_unregister_all_process_groups"),
    *("_results_queue", "_fsdp_flattened", "_is_in_bad_fork"),
    "_cuda_getAllocatorBackend",
    # Without it, the checkpoints of `torch.save` in a restarted unmodified script are not guarded.
    "_open_zipfile_writer",
    # Names of functions that are only sought in stacks or closures, and a marker.
    *("_distributed_excepthook", "_init_optim_state", "_torchdynamo_disable"),
)
"""Private names that are not checked here. Any module may have such a tuple for its own names."""
