#!/usr/bin/env bash
# Installs Apptainer into build/image/apptainer, and builds a stand-in for the NeMo image in build/image/root.
# Like that image, it has torch in the system's Python, Bridge's pins in a /opt/venv that uv has made without pip, and
# Megatron as editable installs. It has no perdure and no Slurm commands. Its GPUs are the stub drivers.
# Its packages are hard links of those in build/, so never change a file of it in place. Needs root on Debian.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."

here=tests/slurm/image
megatron=tests/integrations/megatron
mkdir -p build/image
place=$(realpath build/image)
root=$place/root
packages=lib/python3.12/site-packages
system=$root/usr/local/$packages
bridge=/opt/Megatron-Bridge
core=$bridge/3rdparty/Megatron-LM

apptainer() { "$place/apptainer/bin/apptainer" --silent "$@"; }
in_image() { apptainer exec --userns --writable --contain --cleanenv --no-home "$root" "$@"; }

add_system() {
    tests/unpack-debian.sh --whole "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$place/debian" \
        base-files bash coreutils dash grep libc-bin libgomp1 libstdc++6 make sed zlib1g
    apptainer build --sandbox "$root" "$place/debian/root"
    in_image /sbin/ldconfig
    mkdir -p "$root"/{opt,usr/local/bin}
    touch "$root"/etc/{group,localtime,passwd} # Apptainer mounts its own files over these
    cp $here/environment.sh "$root/.singularity.d/env/90-environment.sh"
}

add_python() {
    cp -al build/cuda/lib "$root/usr/local"
    cp -al build/cuda/bin/python{,3,3.12} build/packages/uv/bin/uv "$root/usr/local/bin"
    printf '#!/usr/local/bin/python\nfrom pip._internal.cli.main import main\nraise SystemExit(main())\n' \
        >"$root/usr/local/bin/pip"
    chmod +x "$root/usr/local/bin/pip"
    rm -r "$system"/*perdure* "$system"/{msgspec,outcome,pyzmq,sortedcontainers,trio,zmq}*
    rm -f "$system"/__pycache__/*perdure*
}

add_stub_drivers() {
    mkdir -p "$root/opt/stubcuda/site-packages"
    cp -P build/stubcuda/*.so* tests/stubcuda/machine.py "$root/opt/stubcuda"
    cp -r tests/stubcuda/site/* $megatron/engine_kernels/* "$root/opt/stubcuda/site-packages"
}

add_index() {
    local download=(build/cuda/bin/python -m pip download -qq --disable-pip-version-check --dest "$root/opt/index")
    "${download[@]}" --no-deps --requirement $here/pins.txt
    "${download[@]}" --constraint constraints.txt msgspec setuptools trio
    cp $here/pins.txt "$root/opt"
}

# make_checkout NAME DIRECTORY SOURCE PACKAGE...: moves packages of `megatron` from the system to DIRECTORY/SOURCE.
make_checkout() {
    local name=$1 checkout=$root$2 source=$3 package
    mkdir -p "$checkout/$source/megatron"
    for package in "${@:4}"; do
        cp -a "$system/megatron/$package" "$checkout/$source/megatron"
        rm -r "$system/megatron/$package"
    done
    cat >"$checkout/pyproject.toml" <<END
[project]
name = "megatron-$name"
version = "$(sed -n 's/^Version: //p' "$system/megatron_$name"-*/METADATA)"

[tool.setuptools.packages.find]
where = ["$source"]
include = ["megatron.*"]
END
    rm -r "$system/megatron_$name"-*
}

add_megatron() {
    make_checkout bridge $bridge src bridge
    make_checkout core $core . core training
    rmdir "$system/megatron"
    echo all: >"$root$core/megatron/core/datasets/Makefile" # Megatron runs `make`, but its helpers are compiled
    install -D $megatron/recipe_job.py "$root$bridge/scripts/training/run_recipe.py"

    in_image uv venv --quiet --system-site-packages --python /usr/local/bin/python /opt/venv
    cp -aln build/packages/cuda/{megatron,bridge-requirements}/* "$root/opt/venv/$packages"
    in_image uv pip install --quiet --no-cache --no-index --find-links /opt/index --no-deps --no-build-isolation \
        --requirement /opt/pins.txt --editable $bridge --editable $core
    # A user cannot write bytecode into the image.
    in_image env STUBCUDA_DIR=/tmp python -W ignore $bridge/scripts/training/run_recipe.py --help >/dev/null
    in_image python -m compileall -qq /usr/local/$packages/pip /opt/venv/$packages/{rich,zmq}
}

exec 9>"$place/lock"
flock 9
tests/integrations/install.sh uv cuda/megatron cuda/bridge-requirements
inputs=(
    $here/{install.sh,environment.sh,pins.txt} constraints.txt $megatron/recipe_job.py $megatron/engine_kernels/*/*.py
    tests/stubcuda/{machine.py,site/*.py} build/stubcuda/*.so* build/{cuda,packages/cuda/{megatron,bridge-requirements}}/packages.stamp
)
want="$place $(cat "${inputs[@]}" | sha256sum)"
[ "$(cat "$place/installed" 2>/dev/null)" != "$want" ] || exit 0
rm -rf "$place/installed" "$root"

[ -x "$place/apptainer/bin/apptainer" ] || micromamba create -q -y -p "$place/apptainer" -c conda-forge apptainer >/dev/null
add_system
add_python
add_stub_drivers
add_index
add_megatron
echo "$want" >"$place/installed"
