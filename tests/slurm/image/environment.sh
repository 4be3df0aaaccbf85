# The image's variables, which Apptainer reads at each start.
export PATH=/opt/venv/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export VIRTUAL_ENV=/opt/venv UV_PROJECT_ENVIRONMENT=/opt/venv

# The GPUs are stubs. All nodes of a job need the same STUBCUDA_DIR from the host.
export LD_PRELOAD=/opt/stubcuda/libstubcuda.so LD_LIBRARY_PATH=/opt/stubcuda STUBCUDA_BUILD=/opt/stubcuda
export PYTHONPATH=/opt/stubcuda/site-packages
export TORCH_DISABLE_NATIVE_JIT=1 USE_PYTORCH_KERNEL_CACHE=0 TORCHDYNAMO_DISABLE=1
export CUDA_DEVICE_MAX_CONNECTIONS=1

# Nothing in the image contacts a server. A directory of wheels stands in for PyPI.
export PIP_NO_INDEX=1 PIP_FIND_LINKS=/opt/index PIP_DISABLE_PIP_VERSION_CHECK=1 UV_OFFLINE=1
export COMET_ERROR_TRACKING_ENABLE=false DO_NOT_TRACK=1 HF_HUB_OFFLINE=1 MLFLOW_DISABLE_TELEMETRY=true WANDB_MODE=disabled
