#!/bin/bash
# hpctrain as a Slurm job:  sbatch [OPTION ...] THIS_FILE [JOB.toml] [section.key=value ...]
# Before a time limit or a preemption the job saves a checkpoint and is requeued. Then, as after a lost node, it
# continues in the same run directory from the newest checkpoint.
#SBATCH --job-name=digits_cnn
#SBATCH --partition=gpu
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=8
#SBATCH --hint=multithread
#SBATCH --gres=gpu:a100:4
#SBATCH --time=2:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append

# Stop requests: USR1, before a time limit or from a user; TERM, when Slurm ends the job. Both may arrive before the
# training process exists.
asked='' ended_by_slurm='' asking='' pid=''
trap 'asked=1; ask_to_stop' USR1
trap 'asked=1; ended_by_slurm=1; ask_to_stop' TERM
# The signal is repeated: the launcher needs a moment to ignore it, and ranks that are still starting do not react.
ask_to_stop() {
    [ -z "$pid" ] || [ -n "$asking" ] && return
    while sleep 0.2 && kill -USR1 "$pid"; do sleep 5; done &>/dev/null &
    asking=$!
}

# Ranks get this environment, also after sbatch --export=NONE. Slurm's commands mean this cluster.
export SLURM_EXPORT_ENV=ALL
unset SLURM_CLUSTERS

set -- jobs/digits_cnn.toml "$@"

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
checkpoints=("$run_dir/checkpoints"/step-*)
if [ -e "${checkpoints[0]}" ]; then
    set -- "$@" run.resume=auto
fi

launcher=(srun --mpi=pmix --wait=30 ${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK} apptainer exec "$([ -e /dev/kfd ] && [ ! -e /dev/nvidiactl ] && echo --rocm || echo --nv)" --bind "$PWD" '/images/torch 2.sif')
training=(python -m hpctrain.train "$@" run.dir="$run_dir")

# summary.json records how the training ended; a launcher may return 0 after the loss of a node. A summary of an earlier
# start is recognised by its inode and time.
version() { stat -c '%i %y' -- "$@" 2>/dev/null; }
before=$(version "$run_dir/summary.json")
files_before=$(version "$run_dir/summary.json" "$run_dir/logs/rank-0000.log")

train() {
    # The signal would kill the launcher, and ranks that have not installed a handler yet.
    (trap '' USR1 && exec "${launcher[@]}" sh -c 'trap "" USR1 && exec "$@"' rank "${training[@]}") &
    pid=$!
    [ -n "$asked" ] && ask_to_stop
    wait $pid
    while kill -0 $pid 2>/dev/null; do wait $pid; done # a signal interrupts `wait`, but not the process
    wait $pid
    code=$?
    [ -n "$asking" ] && kill "$asking" 2>/dev/null
}
train

# A job that Slurm ends must not requeue itself: a cancelled one is over, and Slurm itself requeues a preempted one.
go_on_later() {
    if [ -z "$ended_by_slurm" ]; then
        scontrol requeue "$job" || echo "train.sbatch: to continue in another job, use run.dir=$run_dir" >&2
    fi
    exit 75
}
# At a preemption Slurm sends TERM to daemons and ranks some time before this shell.
is_preempted() { scontrol show job "$job" | grep -q ' PreemptTime=[0-9]'; }
a_node_is_lost() {
    [ "$SLURM_JOB_NUM_NODES" -gt 1 ] && ! timeout 60 srun --overlap --mpi=none --nodes="$SLURM_JOB_NUM_NODES" \
        --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 true
}

# Files of MPI or Slurm from an earlier start of the job, with the same step number, may keep the ranks from connecting.
# The next step of this job has another number. And on busy nodes Open MPI 5 may crash in MPI_Init, by chance.
for attempt in 2 3; do
    if [ $code -ne 2 ] && [ -z "$asked" ] && [ "$(version "$run_dir/summary.json" "$run_dir/logs/rank-0000.log")" = "$files_before" ] &&
        ! is_preempted; then
        echo "train.sbatch: the ranks ended with $code before they were connected: trying once more ($attempt of 3)" >&2
        train
    fi
done

status=
if [ "$(version "$run_dir/summary.json")" != "$before" ]; then
    status=$(sed -n 's/^  "status": "\([a-z]*\)".*/\1/p' -- "$run_dir/summary.json")
fi
case $status in
completed) exit 0 ;;
preempted) go_on_later ;;
esac
if [ $code -ne 2 ]; then
    # No summary after a stop request: the signal killed the ranks, and their checkpoints are complete.
    if [ -z "$status" ] && [ -n "$asked" ] || is_preempted; then
        go_on_later
    fi
    if [ -z "$ended_by_slurm" ] && a_node_is_lost; then
        # When Slurm detects it, it ends this shell and requeues the job on other nodes.
        patience=$(scontrol show config | sed -n 's/^SlurmdTimeout *= \([0-9]*\).*/\1/p')
        echo "train.sbatch: a node does not answer; waiting up to $((patience + 60)) s for Slurm to replace it" >&2
        sleep $((patience + 60))
        [ -n "$ended_by_slurm" ] && exit 75
    fi
fi
if [ $code -eq 0 ]; then
    echo "train.sbatch: the launcher returned 0, but the status in $run_dir/summary.json is ${status:-missing}: failed" >&2
    code=1
fi
exit $code
