#!/bin/bash -p
# hpctrain as a Slurm job:  sbatch [OPTION ...] THIS_FILE [JOB.toml] [section.key=value ...]
# After a failure a supervisor starts the ranks again, inside this job. Before a time limit or a preemption the job
# saves a checkpoint and is requeued. Then it continues in the same run directory from the newest checkpoint.
#SBATCH --job-name=hpctrain
#SBATCH --no-kill
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append

# With -p above, options, functions and BASH_ENV of the submitting shell do not reach this one.
set +eup
unset TMOUT

unset HPCTRAIN_JOB_TEXT # of another job, from which this one may have been submitted

# The directory of this job, the same after each restart. The elements of an array have their own below it, and %a in a
# setting is the number of the element.
own_dir=runs/$SLURM_JOB_NAME/slurm-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}
job_dir=$own_dir
for argument; do
    case $argument in
    run.dir='~'/*) job_dir=$HOME/${argument#run.dir=?/} ;;
    run.dir=?*) job_dir=${argument#run.dir=} ;;
    esac
done
if [ -n "$SLURM_ARRAY_TASK_ID" ]; then
    run_dir=$job_dir/$SLURM_ARRAY_TASK_ID
    job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID # a number alone can mean the whole array
    set -- "${@//%a/$SLURM_ARRAY_TASK_ID}"
else
    run_dir=$job_dir
    job=$SLURM_JOB_ID
fi
# Here submit has recorded the job's code and settings, so that each start can name later edits.
submitted_files=$(realpath -m -- "${own_dir%/*}/.submitted-${own_dir##*-}" 2>/dev/null)

# A cancelled job is over, and Slurm itself requeues a preempted one. At the time limit the job cannot wait for its
# ranks to save: Slurm may kill this shell together with them.
requeue_if_due() {
    case $(scontrol show job --oneliner "$job") in
    *' Reason=TimeLimit '*) requeue 2 'at its time limit' ;;
    *' JobState=RUNNING '* | '') [ "$code" = 75 ] && [ -z "$ended_by_slurm" ] && requeue 10 'after a stop' ;;
    esac
}
# requeue TIMES WHEN: at most so many times with the same checkpoints, or a faulty job would be charged forever.
requeues=$run_dir/.requeues-$job
requeue() {
    [ -z "$decided" ] && decided=1 || return
    local entry most=$1 count=$((SLURM_RESTART_COUNT + 1))
    entry="$2 $( (cd -- "$run_dir" && find -L . -maxdepth 6 -name 'step-*' -prune) 2>/dev/null | sort | cksum)"
    # A script that saves by itself shows only at its next start whether it has got further.
    [ -e "$run_dir/.resumed-from" ] && most=2 entry+=" $(cat -- "$run_dir"/{,run-*/}.resumed-from 2>/dev/null | cksum)"
    (umask 077 && echo "$entry" >>"$requeues") 2>/dev/null && count=$(grep -cxF -- "$entry" "$requeues")
    if [ "$count" -gt "$most" ]; then
        echo "train.sbatch: giving up: the job was requeued $most times $2, and has saved no new checkpoint" >&2
    else
        start_again "$2" && return
    fi
    echo "train.sbatch: to continue, submit the same job with run.dir=$job_dir" >&2
}
start_again() {
    echo "train.sbatch: requeuing the job $1" >&2
    scontrol requeue "$job" && return
    echo "train.sbatch: Slurm refuses to requeue the job; where a site forbids that, submit with --chain N" >&2
    false
}

# Stop requests: USR1, before a time limit or from a user; TERM, when Slurm ends the job. Both may arrive before the
# supervisor exists.
on_term() {
    [ -n "$pid" ] || echo "train.sbatch: Slurm ends this job before its training has started." \
        "If that was the time limit, modules and setup need a longer one" >&2
    requeue_if_due
}
# The signal is repeated: the supervisor ignores it while it starts.
ask_to_stop() {
    [ -z "$pid" ] || [ -n "$asking" ] && return
    while sleep 0.2 && kill -USR1 "$pid"; do sleep 1; done &>/dev/null &
    asking=$!
}
asked='' ended_by_slurm='' asking='' pid='' code='' decided=''
trap 'asked=1; ask_to_stop' USR1
trap 'asked=1; ended_by_slurm=1; ask_to_stop; on_term; [ -n "$pid" ] || exit 143' TERM

apostrophe="'\"'\"'"
quote() { for word; do printf "'%s' " "${word//\'/$apostrophe}"; done; }
# start_supervisor JOB_DIR SETTING...
start_supervisor() {
    local +x job_dir=$1 enter python launcher ranks supervisor
    shift
    # A variable of the submitting shell, for tests with more ranks than cores, would keep all ranks on one node.
    [ "$PRTE_MCA_rmaps_default_mapping_policy" != :oversubscribe ] || unset PRTE_MCA_rmaps_default_mapping_policy
    unset HPCTRAIN_JOB_HAS_GPUS # of another job, from which this one may have been submitted
    # Ranks get this environment, also after sbatch --export=NONE. Slurm's commands mean this cluster.
    export SLURM_EXPORT_ENV=ALL
    unset SLURM_CLUSTERS
    launcher=(mpirun)
    command -v mpirun >/dev/null || launcher=(srun --wait=30 ${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK}) # without MPI, torch connects the ranks
    ranks=${SLURM_NTASKS:-$((SLURM_JOB_NUM_NODES * ${SLURM_NTASKS_PER_NODE:-1}))}
    supervisor=(python -m hpctrain.supervise --ranks "$ranks" --launcher "$(quote "${launcher[@]}")" --python python)
    [ ! -e "$submitted_files" ] || "${supervisor[0]}" -m hpctrain.slurm.later_edits "$submitted_files"
    export HPCTRAIN_SUBMITTED_FILES=$submitted_files # for the restarts
    exec "${supervisor[@]}" "$@"
}

(trap '' USR1 && start_supervisor "$job_dir" "$@" run.dir="$run_dir") &
pid=$!
[ -n "$asked" ] && ask_to_stop
wait $pid
while kill -0 $pid 2>/dev/null; do wait $pid; done # a signal interrupts `wait`, but not the process
wait $pid
code=$?
[ -n "$asking" ] && kill "$asking" 2>/dev/null

[ $code -eq 75 ] && requeue_if_due
[ $code -eq 0 ] && [ -z "$decided" ] && rm -f -- "$requeues"
[ $code -eq 0 ] && [ -z "$decided$SLURM_ARRAY_TASK_ID" ] && rm -f -- "$submitted_files"{,.started}
exit $code
