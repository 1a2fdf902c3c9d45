#!/bin/bash
# hpctrain as a Slurm job:  sbatch [OPTION ...] THIS_FILE [JOB.toml] [section.key=value ...]
# After a failure a supervisor starts the ranks again, inside this job. Before a time limit or a preemption the job
# saves a checkpoint and is requeued. Then it continues in the same run directory from the newest checkpoint.
#SBATCH --job-name=digits_cnn
#SBATCH --partition=gpu
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=32
#SBATCH --hint=multithread
#SBATCH --gres=gpu:a100:4
#SBATCH --time=2:00:00
#SBATCH --no-kill
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append

# Stop requests: USR1, before a time limit or from a user; TERM, when Slurm ends the job. Both may arrive before the
# supervisor exists.
asked='' ended_by_slurm='' asking='' pid=''
trap 'asked=1; ask_to_stop' USR1
trap 'asked=1; ended_by_slurm=1; ask_to_stop' TERM
# The signal is repeated: the supervisor ignores it while it starts.
ask_to_stop() {
    [ -z "$pid" ] || [ -n "$asking" ] && return
    while sleep 0.2 && kill -USR1 "$pid"; do sleep 1; done &>/dev/null &
    asking=$!
}

# Ranks get this environment, also after sbatch --export=NONE. Slurm's commands mean this cluster.
export SLURM_EXPORT_ENV=ALL
unset SLURM_CLUSTERS

unset HPCTRAIN_JOB_TEXT # of another job, from which this one may have been submitted
set -- jobs/digits_cnn.toml run.device=cuda "$@"

# The directory of this job, the same after each restart. The elements of an array have their own below it, and %a in a
# setting is the number of the element.
job_dir=runs/$SLURM_JOB_NAME/slurm-${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}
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

launcher=(srun --mpi=pmix --wait=30 ${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK})
ranks=${SLURM_NTASKS:-$((SLURM_JOB_NUM_NODES * ${SLURM_NTASKS_PER_NODE:-1}))}
apostrophe="'\"'\"'"
quote() { for word; do printf "'%s' " "${word//\'/$apostrophe}"; done; }
supervisor=(python -m hpctrain.supervise --ranks "$ranks" --launcher "$(quote "${launcher[@]}")" --python python)

(trap '' USR1 && exec "${supervisor[@]}" "$@" run.dir="$run_dir") &
pid=$!
[ -n "$asked" ] && ask_to_stop
wait $pid
while kill -0 $pid 2>/dev/null; do wait $pid; done # a signal interrupts `wait`, but not the process
wait $pid
code=$?
[ -n "$asking" ] && kill "$asking" 2>/dev/null

# A job that Slurm ends must not requeue itself: a cancelled one is over, and Slurm itself requeues a preempted one.
if [ $code -eq 75 ] && [ -z "$ended_by_slurm" ]; then
    scontrol requeue "$job" || echo "train.sbatch: to continue in another job, use run.dir=$run_dir" >&2
fi
exit $code
