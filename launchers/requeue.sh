# The shell functions behind `perdure requeue`. A batch script contains them if perdure exists only in its container.

job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID} # the job ID alone may mean the whole array

# Run a Slurm command, and repeat it for up to ten minutes while slurmctld is away. Any other error is a refusal.
insist() {
    local away='Unable to contact|timed out|Zero Bytes|standby mode|try again|retry|temporarily unavailable'
    away+='|[Cc]onnection (failure|refused|reset)|Message (send|receive) failure|not connected|authentication error'
    local deadline=${deadline:-$((SECONDS + 600))} error status
    for _ in {1..120}; do
        { error=$("$@" 2>&1 >&3); status=$?; } 3>&1
        [ -z "$error" ] || echo "$error" >&2
        if [ "$status" = 0 ] || ! [[ $error =~ $away ]] || [ "$SECONDS" -ge "$deadline" ]; then break; fi
        echo "perdure: slurmctld does not answer; trying again" >&2
        sleep 5
    done
    return "$status"
}
query() (unset SLURM_TIME_FORMAT "${!SQUEUE_@}"; insist squeue --noheader --jobs="$job" "$@") # these may hide the job or reformat times
job_field() { query --format="%$1" | head -n 1 | sed 's/^(null)$//'; }

# Print those of the given nodes that the job can do without. A substitute must be in service, in the job's partition
# and reservation, and have the CPUs and GPUs of one of the job's nodes, and also its features if the job asks for any.
nodes_to_exclude() {
    local kind='%c/%G' among=() reservation
    [ -z "$(job_field f)" ] || kind+='/%f'
    reservation=$(job_field v)
    [ -z "$reservation" ] || among=(--nodes="$(insist scontrol show reservation "$reservation" | sed -n 's/^ *Nodes=\([^ ]*\).*/\1/p')")
    hosts() { [ -z "$2" ] || scontrol show hostnames "$2" | sed "s/^/$1 /"; }
    {
        hosts own "$SLURM_JOB_NODELIST"
        hosts excluded "$(job_field x)"
        hosts required "$(job_field n)"
        insist sinfo --noheader --Node --partition="$(job_field P)" ${among[@]+"${among[@]}"} --format="node %N %t $kind"
    } | awk -v bad="$*" -v reserved="$reservation" '
        { is[$1, $2] = 1 }
        $1 == "own" { spare-- }
        $1 == "node" && is["own", $2] { wanted[$4] = 1 }
        $1 == "node" && !is["excluded", $2] && $3 !~ /[*$]/ {
            if ($3 ~ /^(idle|alloc|mix|comp|plnd)/ || (reserved != "" && $3 ~ /^resv/)) usable[$2] = $4
        }
        END {
            for (node in usable) if (usable[node] in wanted) spare++
            for (i = 1; i <= split(bad, names); i++) {
                node = names[i]
                if (!is["node", node] || is["required", node] || seen[node]++ || spare < (node in usable)) continue
                spare -= (node in usable)
                print node
            }
        }' | paste -sd,
}

# Whether Slurm has ended the job for a preemption, as with PreemptMode=CANCEL. It then sets PreemptTime to the job's end.
# A job that is cancelled during its grace time keeps the earlier time at which that began.
ends_by_preemption() {
    local preempted ended
    read -r preempted ended <<<"$(query --states=all --Format=PreemptTime,EndTime 2>/dev/null)"
    [[ $preempted == 2* && $ended == 2* && ! $preempted < $ended ]] # a time starts with the year
}

# Slurm would requeue even a cancelled job, until its processes have exited. A job at its time limit looks the same,
# except for its reason, and so does a preempted one. A request that has timed out may have arrived.
request_requeue() {
    local state restarts reason
    IFS='| ' read -r state restarts reason _ <<<"$(query --states=all '--Format=State:|,RestartCnt:|,Reason:|' 2>/dev/null)"
    if [[ $restarts =~ ^[0-9]+$ ]] && [ "$restarts" -gt "${SLURM_RESTART_COUNT:-0}" ]; then return 0; fi
    if [[ $state =~ ^(COMPLETING|CANCELLED)$ ]] && [ "$reason" != TimeLimit ] && ! ends_by_preemption; then
        echo "perdure: not requeueing the job, because it was cancelled" >&2
        return 1
    fi
    scontrol requeue "$job"
}

# Requeue the job, avoiding the nodes that the given files list. Slurm changes the excluded nodes only of a pending job.
requeue() (
    trap '' TERM # the requeue signals all processes of the job
    bad=$(cat "$@" 2>/dev/null | paste -sd' ') avoid='' before='' deadline=$((SECONDS + 600))
    if [ -n "$bad" ]; then
        avoid=$(nodes_to_exclude "$bad") before=$(job_field x)
        echo "perdure: bad nodes: $bad; excluding those that Slurm can replace: ${avoid:-none}" >&2
    fi
    insist request_requeue || exit
    [ -z "$avoid" ] || insist scontrol update JobId="$job" ExcNodeList="${before:+$before,}$avoid" || true
)

# Whether Slurm is sure to requeue the job when its script exits. Since 24.05, it does so in the grace time of a
# preemption with PreemptMode=REQUEUE. Newer releases than those below do too, but `scontrol requeue` does no harm there.
slurm_requeues_at_exit() {
    local deadline=$((SECONDS + 600)) config components may_requeue launches partition qos mode
    is_in_grace && config=$(insist scontrol show config) || return 1
    setting() { sed -n "s/^$1 *= //p" <<<"$config"; }
    [[ $(setting SLURM_VERSION) =~ ^(24\.|25\.|26\.05\.[0-4]$) ]] || return 1

    components=$(query '--Format=Requeue:|,BatchFlag:|,Partition:|,QOS:|' | sort -u)
    [[ $components != *$'\n'* ]] || return 1 # those of a heterogeneous job may differ in their grace time
    IFS='|' read -r may_requeue launches partition qos _ <<<"$components"
    # Slurm counts its own requeue as a failed launch, and holds the job after MaxBatchRequeue of them.
    [ "$may_requeue" = 1 ] && [ "$launches" -lt "$(setting MaxBatchRequeue)" ] || return 1

    mode_of() { insist scontrol --all show "$@" | sed -n 's/.* PreemptMode=\([^ ]*\).*/\1/p'; }
    if [ "$(setting PreemptType)" = preempt/qos ]; then
        mode=$(mode_of assoc_mgr flags=qos qos="$qos") # unlike sacctmgr, this needs no route to slurmdbd
        [ "$mode" != OFF ] || mode=$(setting PreemptMode) # the QOS has no mode of its own
        mode=${mode/WITHIN,/}
    else
        mode=$(mode_of partition "$partition")
    fi
    [[ $mode =~ ^((GANG|PRIORITY),)*REQUEUE$ ]]
}
is_in_grace() { [[ $(query --states=RUNNING --Format=PreemptTime) == 2* ]]; } # a cancelled job is no longer RUNNING

# Like `requeue`, for a script that is about to exit. Slurm marks a job whose grace time begins, and before 26.05.5 only
# its requeue at the script's exit removes that mark. After any other, it would requeue the job at its next end too,
# even after a stop or a completion. But that requeue comes too late for the script to exclude nodes.
requeue_at_exit() {
    if slurm_requeues_at_exit && [ -z "$(nodes_to_exclude "$(cat "$@" 2>/dev/null | paste -sd' ')")" ]; then
        echo "perdure: the job was preempted, so Slurm requeues it when the batch script exits" >&2
        requeue_unless_script_exits "$@" &>/dev/null &
    else
        requeue "$@"
    fi
}

# A requeue also ends the script. Its next stage must not use the rest of the grace time on an unfinished training.
requeue_unless_script_exits() {
    is_running() { kill -0 "${SLURM_TASK_PID:-}"; } # Slurm sets this to the script's process ID
    is_running && sleep 3 && is_running && requeue "$@"
}

# Given srun's exit code and the run directory of a job without a verdict, requeue the job if srun has killed its
# training. srun does that if a node returns without its task, or if PMIx loses a client. The next controller finds the
# file `killed`, and counts a retry. The list of bad nodes may be from an earlier attempt, so it is left out.
requeue_killed() {
    [ "$1" = 1 ] || [ "$1" = 137 ] || return 0
    [ "$(cat "$2/step/begun" 2>/dev/null)" = "$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}" ] || return 0
    [ -n "$(query --states=RUNNING)" ] && touch "$2/step/killed" || return 0
    echo "perdure: requeueing the job, because its step was killed (srun's exit code is $1)" >&2
    requeue_at_exit /dev/null
}

# Given a job's exit code and the files for `requeue`, requeue the job if it should continue. Return that code.
# With a GraceTime, Slurm preempts a job by signaling its tasks, which then exit with 143.
is_preempted() { is_in_grace || ends_by_preemption; }
requeue_after() {
    if [ "$1" = 75 ] || { [ "$1" = 143 ] && is_preempted; }; then
        echo "perdure: requeueing the job after exit code $1" >&2
        requeue_at_exit "${@:2}"
    fi
    return "$1"
}
