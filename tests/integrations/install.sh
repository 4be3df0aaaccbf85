#!/usr/bin/env bash
# Installs each tests/integrations/packages/NAME.txt into build/packages/NAME, or only the sets that are named.
# These sets are for the Python of .venv. The sets cuda/NAME are for build/cuda, and `install.sh cuda` installs all of them.
# `install.sh release` installs the sets release/NAME, which only the release suite needs. So does `install.sh cuda/release`.
# `install.sh newest` installs the sets with which the release suite runs the torch of .venv on the stub drivers.
# These packages stay out of both, because frameworks change their behaviour when they find one of them, and because
# some are other versions of a package there. Each file lists all that its Python lacks, so pip never pulls another torch.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

lists=tests/integrations/packages
case "$*" in
"") mapfile -t names < <(basename -s .txt $lists/*.txt) ;;
cuda | cuda/release | newest | release) mapfile -t names < <(basename -s .txt $lists/"$1"/*.txt | sed "s|^|$1/|") ;;
*) names=("$@") ;;
esac

for name in "${names[@]}"; do
    python=${PERDURE_VENV:-.venv}/bin/python
    if [[ $name = cuda/* ]]; then
        python=build/cuda/bin/python
    fi
    list=$lists/$name.txt
    target=build/packages/$name
    want="$(sha256sum <"$list") $("$python" -V)"
    [ "$(cat "$target/packages.stamp" 2>/dev/null)" != "$want" ] || continue
    rm -rf "$target"
    # DeepSpeed has no wheel, and its build imports the torch of the environment.
    DS_ACCELERATOR=cpu "$python" -m pip install -qq --disable-pip-version-check --no-deps --no-build-isolation \
        --no-compile --target "$target" -r "$list"
    # LLaMA-Factory imports torchaudio, whose optional libraries would fail to load beside a CPU build of torch.
    rm -f "$target"/torchaudio/lib/*.so
    echo "$want" >"$target/packages.stamp"
done
