#!/usr/bin/env bash
# install.sh [RELEASE]: unpacks the Slurm of a Debian release into build/slurm/RELEASE, and prints that directory.
# Its programs load that release's libraries from there, so nothing else on this machine changes.
set -euo pipefail
shopt -s nullglob
release=${1:-forky}
tests=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
mkdir -p "$tests/../build/slurm"
all=$(realpath "$tests/../build/slurm")
place=$all/$release
root=$place/root

echo "$place"
exec >&2 9>"$all/lock"
flock 9
recipe="$place $(sha256sum <"${BASH_SOURCE[0]}")"
[ "$(cat "$place/installed" 2>/dev/null)" != "$recipe" ] || exit 0
rm -rf "$place"

own_release=$(. /etc/os-release && echo "$VERSION_CODENAME")
"$tests/unpack-debian.sh" "$own_release" "$all/patchelf" patchelf
patchelf=$all/patchelf/root/usr/bin/patchelf
"$tests/unpack-debian.sh" "$release" "$place" munge slurmctld slurmd slurm-client

libraries=$(dirname "$root"/usr/lib/*/slurm-wlm)
search_path=$libraries/slurm-wlm:$libraries
ln -s "$libraries/slurm-wlm" "$place/plugins"
for plugin in "$place"/plugins/*.so; do
    "$patchelf" --force-rpath --set-rpath "$search_path" "$plugin"
done

# Debian builds its newest Slurm without PMIx. Older ones open the library by its absolute path, which becomes a
# relative one of the same length.
if [ -e "$libraries/pmix2/lib/libpmix.so.2" ]; then
    absolute=${libraries#"$root"}/pmix2/lib
    relative=$(printf "%-${#absolute}s" '$ORIGIN/../pmix2/lib' | tr ' ' /)
    LC_ALL=C sed -i "s|$absolute|$relative|" "$place"/plugins/mpi_pmix_v*.so
    "$patchelf" --force-rpath --set-rpath "$search_path" "$libraries/pmix2/lib/libpmix.so.2"
else
    rm -f "$place"/plugins/mpi_pmix*
fi

mkdir "$place/bin"
for program in "$root"/usr/bin/{munge,unmunge,sacct,salloc,sattach,sbatch,scancel,scontrol,sinfo,squeue,srun} \
    "$root"/usr/sbin/{munged,slurmctld-wlm,slurmd-wlm,slurmstepd-wlm}; do
    "$patchelf" --force-rpath --set-rpath "$search_path" "$program"
    for loader in "$libraries"/ld-linux*; do # this machine's own release comes without a C library
        "$patchelf" --set-interpreter "$loader" "$program"
    done
    ln -s "$program" "$place/bin/$(basename "$program" -wlm)"
done
"$place/bin/slurmd" -V >/dev/null
echo "$recipe" >"$place/installed"
