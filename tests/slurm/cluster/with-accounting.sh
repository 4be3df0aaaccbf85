#!/usr/bin/env bash
# Like with-slurm.sh, for Slurm 24.11 with slurmdbd, MariaDB and preemption by QOS. It has no QOS but `normal` yet.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
place=$(realpath -m "$here/../../../build/slurm/accounting")

if [ "${1:-}" != --inside ]; then
    own_release=$(. /etc/os-release && echo "$VERSION_CODENAME")
    "$here/../../unpack-debian.sh" "$own_release" "$place/database" mariadb-server mariadb-server-core mariadb-client-core
    "$here/../../unpack-debian.sh" trixie "$place/slurm" slurmdbd slurm-client
    SLURMLAB_RELEASE=trixie exec "$here/with-slurm.sh" "$0" --inside "$@"
fi
shift
cluster=$SLURMLAB_DIR

eventually() {
    local deadline=$((SECONDS + 120))
    while [ $SECONDS -lt $deadline ]; do
        if "$@" &>/dev/null; then return; fi
        sleep 0.2
    done
    tail "$cluster"/log/{mariadb,slurmdbd,slurmctld}.log >&2
    "$@"
}

# The daemons end with the namespaces of with-slurm.sh.
(
    usr=$place/database/root/usr
    LD_LIBRARY_PATH=$(printf '%s:' "$usr"/lib/*-linux-gnu)$usr/lib
    export LD_LIBRARY_PATH
    options=(--no-defaults --basedir="$usr" --datadir="$cluster/database" --user=root --innodb-flush-log-at-trx-commit=0)
    "$usr/bin/mariadb-install-db" "${options[@]}"
    exec "$usr/sbin/mariadbd" "${options[@]}" --skip-grant-tables --bind-address=127.0.0.1 --socket="$cluster/mariadb.socket"
) &>"$cluster/log/mariadb.log" &
eventually test -S "$cluster/mariadb.socket"

usr=$place/slurm/root/usr
libraries=$(dirname "$usr"/lib/*/slurm-wlm)
for program in "$usr/sbin/slurmdbd" "$usr/bin/sacctmgr"; do
    command=("$libraries"/ld-linux* --library-path "$libraries:$libraries/slurm-wlm" "$program")
    [ -e "${command[0]}" ] || command=(env LD_LIBRARY_PATH="$libraries:$libraries/slurm-wlm" "$program")
    printf '#!/bin/bash\nexec %s "$@"\n' "${command[*]@Q}" | install -D /dev/stdin "$cluster/bin/${program##*/}"
done
PATH=$cluster/bin:$PATH

install -m 600 /dev/stdin "$cluster/etc/slurmdbd.conf" <<END
AuthInfo=socket=$cluster/munge/munge.socket
DbdHost=localhost
PluginDir=$libraries/slurm-wlm
PidFile=$cluster/pids/slurmdbd.pid
StorageType=accounting_storage/mysql
StorageHost=127.0.0.1
StorageUser=root
END
slurmdbd -D &>"$cluster/log/slurmdbd.log" &

scontrol shutdown slurmctld
eventually test ! -e "$cluster/pids/slurmctld.pid"
sed -i 's|^PreemptType=.*|PreemptType=preempt/qos|' "$SLURM_CONF"
cat >>"$SLURM_CONF" <<END
AccountingStorageType=accounting_storage/slurmdbd
AccountingStorageHost=127.0.0.1
AccountingStoragePass=$cluster/munge/munge.socket
END
eventually sacctmgr show qos
rm -r "$cluster"/state/* # its cluster ID is not that of the database
slurmctld -c
eventually srun --nodes=4 --immediate=5 true
"$@"
