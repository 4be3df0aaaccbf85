#!/usr/bin/env bash
# Installs each tests/integrations/packages/NAME.txt into build/packages/NAME, or only the sets that are named.
# These packages stay out of .venv, because frameworks change their behaviour when they find one of them, and because
# some are other versions of a package in .venv. Each file lists all that .venv lacks, so pip never pulls another torch.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

python=${PERDURE_VENV:-.venv}/bin/python
shopt -s nullglob
lists=(tests/integrations/packages/*.txt)
[ $# = 0 ] || mapfile -t lists < <(printf 'tests/integrations/packages/%s.txt\n' "$@")

for list in "${lists[@]}"; do
    target=build/packages/$(basename "$list" .txt)
    want="$(sha256sum <"$list") $("$python" -V)"
    [ "$(cat "$target/packages.stamp" 2>/dev/null)" != "$want" ] || continue
    rm -rf "$target"
    # DeepSpeed has no wheel, and its build imports the torch of the environment.
    DS_ACCELERATOR=cpu "$python" -m pip install -qq --disable-pip-version-check --no-deps --no-build-isolation \
        --no-compile --target "$target" -r "$list"
    echo "$want" >"$target/packages.stamp"
done
