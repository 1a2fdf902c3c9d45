#!/bin/bash -p
# hpctrain as a Slurm job:  sbatch [OPTION ...] THIS_FILE [JOB.toml] [section.key=value ...]
# After a failure a supervisor starts the ranks again, inside this job. Before a time limit or a preemption the job
# saves a checkpoint and is requeued. Then it continues in the same run directory from the newest checkpoint.
#SBATCH --job-name=digits_cnn
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=8
#SBATCH --gpus-per-node=4
#SBATCH --time=2:00:00
#SBATCH --no-kill
#SBATCH --signal=B:USR1@120
#SBATCH --no-requeue
#SBATCH --open-mode=append

# With -p above, options, functions and BASH_ENV of the submitting shell do not reach this one.
set +eup
unset TMOUT

unset HPCTRAIN_JOB_TEXT # of another job, from which this one may have been submitted
set -- jobs/digits_cnn.toml "$@"

# Job 1 of a chain of 3, each of which continues the one before it.
first_job=$SLURM_JOB_ID position=0 length=3
chain=runs/digits_cnn/.chain-$first_job is_continued=''

# The directory of this job, the same after each restart. The elements of an array have their own below it, and %a in a
# setting is the number of the element.
own_dir=runs/$SLURM_JOB_NAME/slurm-$first_job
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
requeues=$run_dir/.requeues-$first_job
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
chain=$(realpath -ms -- "$chain") # setup may change the directory
export SLURM_RESTART_COUNT=$position # as if it had been requeued so often
start_again() {
    if [ $((position + 1)) -eq "$length" ] || [ ! -e "$chain" ]; then
        echo "train.sbatch: the last job of the chain has ended $1, and the run is not complete" >&2
        return 1
    fi
    echo "train.sbatch: this job has ended $1, and the next job of the chain continues the run" >&2
    is_continued=1
}
# The run is complete, has failed or is cancelled, unless this job was stopped or preempted.
end_chain() {
    [ -z "$is_continued" ] && [ -e "$chain" ] || return 0
    case $(scontrol show job --oneliner "$SLURM_JOB_ID") in
    *' PreemptTime='[0-9]*) [ "$code" != 0 ] && start_again 'by preemption' && return ;;
    esac
    local later=("${chain_jobs[@]:position+1}") last=${chain_jobs[length - 1]}
    if [ "$code" = 0 ] && [ ${#later[@]} -gt 0 ]; then
        echo complete >>"$chain" # for those that start nevertheless
        # The last job stands for the run. So it must start and succeed if another job waits for that.
        if squeue --noheader --user="$UID" --states=PENDING --format=%E | grep -qE "afterok:([0-9]+:)*$last\b"; then
            unset "later[${#later[@]} - 1]"
            [ ${#later[@]} -eq 0 ] || scancel "${later[@]}"
        else
            scancel "${later[@]}" && rm -f -- "$chain"
        fi
    else
        rm -f -- "$chain"
        [ ${#later[@]} -eq 0 ] || scancel "${later[@]}"
    fi
}
# Whether Slurm has given nodes to this job: then it is not one that its user has cancelled while it waited.
was_launched() {
    scontrol show job --oneliner "$1" 2>/dev/null | grep -q ' NodeList=[^ (]' ||
        sacct --jobs="$1" --allocations --noheader --parsable2 --format=NodeList | grep -qv '^None'
}
# The file has the numbers of all jobs in its first line, and then a line for each job whose turn has come.
join_chain() {
    ls -f -- "${chain%/*}" >/dev/null 2>&1 # else NFS may answer from a minute ago
    if [ ! -e "$chain" ]; then
        [ "$position" -eq 0 ] && return
        echo "train.sbatch: an earlier job has ended the chain, and the run is not complete" >&2
        exit 1
    fi
    read -ra chain_jobs <"$chain"
    if grep -qx complete -- "$chain"; then
        echo "train.sbatch: an earlier job of the chain has completed the run" >&2
        [ $((position + 1)) -lt "$length" ] || rm -f -- "$chain"
        exit 0
    fi
    trap end_chain EXIT
    local turn
    for ((turn = $(grep -c '' -- "$chain") - 1; turn < position; turn++)); do
        if ! was_launched "${chain_jobs[turn]}"; then
            echo "train.sbatch: the chain ends here, because job ${chain_jobs[turn]} has never started" >&2
            exit 1
        fi
        echo "train.sbatch: Slurm has failed to launch job ${chain_jobs[turn]}, so this one takes its place" >&2
        echo >>"$chain"
    done
    echo >>"$chain"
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
trap 'asked=1; ended_by_slurm=1; ask_to_stop; on_term; end_chain; [ -n "$pid" ] || exit 143' TERM

join_chain

# Login files, modules and setup run in a shell of their own, whose options and traps cannot reach this one. It reports
# each command on descriptor 240, and goes on if the answer on 241 is an empty line. It lives as long as the job,
# because its EXIT trap may remove what the ranks need.
mapfile -t user_script <<'END_OF_SETUP'
set +aeu; trap : USR1; builtin cd -- "$HPCTRAIN_FOLDER" || exit; unset HPCTRAIN_FOLDER # whatever login files did
if [ "${HPCTRAIN_CONDA:-$CONDA_PREFIX}" != "$CONDA_PREFIX" ]; then conda activate "$HPCTRAIN_CONDA" 2>/dev/null; fi
hpctrain_python_at_login=$(command -v python); unset HPCTRAIN_CONDA
hpctrain_report() { # EVENT STATUSES "$_", which thus keeps its value
    [ "$BASHPID" = $$ ] || return 0
    [[ $1 != failed || ${FUNCNAME[*]: 1} =~ ^(source.?)*(main)?$ ]] || set -- failed_in_function "$2" "$3"
    printf '%s\0' "$1" "$2" "$PWD" "${BASH_SOURCE[1]#"${BASH_SOURCE[0]}"}" "${BASH_LINENO[0]}" "$BASH_COMMAND" "$3" >&240
    if [[ $BASH_COMMAND = 'conda activate'* ]] && ! declare -F conda >/dev/null; then # a module may only set PATH
        eval "$(conda shell.bash hook)"
    fi
    read -ru 241 hpctrain_answer && [ -z "$hpctrain_answer" ] && return 0
    trap '' DEBUG ERR
    return 1
}
trap '{ hpctrain_report failed $? "$_"; } 2>/dev/null || exit 1' ERR
trap '{ hpctrain_report command "$? ${PIPESTATUS[*]}" "$_"; } 2>/dev/null || exit 1' DEBUG

set -u # a variable that is not set would drop a word
hpctrain_enter=(singularity run "$SIF")
hpctrain_python=(env/bin/python)

{ trap - DEBUG ERR; set +aeuvx; trap '' TERM USR1; hpctrain_report ready 0 '' || exit 1; } 2>/dev/null
(
    IFS=$'\n'
    for hpctrain_word in $(compgen -e -X 'hpctrain_*'); do
        printf 'export %s=%q\n' "$hpctrain_word" "${!hpctrain_word}"
    done
    for hpctrain_word in c d f l m n s t u v; do echo "ulimit -S$hpctrain_word $(ulimit -S$hpctrain_word)"; done
    umask -p
    printf '\0%s\0%s\0' "$(declare -p "${!hpctrain_@}")" "$(declare -fx)"
) >&240
until read -ru 241 hpctrain_answer || [ $? -le 128 ]; do :; done # TMOUT may limit each wait
exit "${hpctrain_answer:-1}"
END_OF_SETUP
# Returns 1 if the job must end, with its exit code in $code.
run_setup() {
    local event status folder file number command word reports answers
    local first='' current='' line='the login files' last_command='' command_before='' remedy=''
    exec 242>&1
    coproc user_shell {
        trap : TERM USR1
        export HPCTRAIN_FOLDER=$PWD HPCTRAIN_CONDA=$CONDA_PREFIX
        # As one line, which bash reads before it runs any of it: a set-up that prints its script empties the pipe.
        printf -v line '%s\n' "${user_script[@]}"
        "$BASH" <(printf 'BASH_ARGV0=%q; eval %q\n' "$0" "$line") "$@" 240>&1 241<&0 >&242 </dev/null
        printf '%s\0' ended $? '' '' '' '' ''
        read -r # bash closes the pipes of a process that has ended
    }
    user_pid=$! reports=${user_shell[0]} answers=${user_shell[1]}
    exec 240<&"$reports" 241>&"$answers" {reports}<&- {answers}>&- 242>&-
    while read_fields event status folder file number command word; do
        case $event in
        command) follow_command || break ;;
        failed) may_go_on || break ;;
        failed_in_function) [ -n "$file" ] || name_failure "$status" "${user_script[number - 1]}" ;;
        ended) break ;;
        esac
        echo >&241
        if [ "$event" = ready ]; then
            user_folder=$folder
            read_fields user_environment user_variables user_functions && return
            status=1
            break
        fi
    done
    [[ -n $event && ($status != 0 || -n $first) ]] && code=$status || code=1
    echo "train.sbatch: the set-up has ended the job, with exit code $code, in: $(without_secrets "$line")" >&2
    [ -z "$remedy" ] || echo "train.sbatch: $remedy. If that may fail, end the line of the set-up with || true" >&2
    return 1
}
read_fields() {
    local name
    for name; do IFS= read -rd '' -u 240 "${name?}" || return; done
}
follow_command() {
    local of_pipe=${status#* }
    status=${status%% *}
    [[ -z $file && $number -ge ${first:=$number} ]] || return 0 # else it is part of a trap
    # The ERR trap does not see the first part of `source conda.sh && conda activate`.
    if [[ $status != 0 && $number != "$current" && $line = *'&&'* && ! $line =~ \|\||\$\?|(if|while|until)\  ]]; then
        remedy="this has failed: $(without_secrets "$last_command")"
        loads_environment "$last_command" || misses_path "$last_command" && return 1
        [[ $last_command = @(''|[[\(]*|@(test|grep|command|which|type|source|.)' '*) ]] || name_failure "$status" "$line"
    elif [[ $status = 0 && $line = *'|'* && $number != "$current" && ${of_pipe//141} =~ [1-9][0-9]* ]]; then
        name_failure "${BASH_REMATCH[0]}" "$line" # before a |; 141 only means that the reader had enough
    fi
    current=$number line=${user_script[number - 1]} command_before=$last_command last_command=$command remedy=''
}
# A job must not go on in another environment or folder than it has asked for. Other commands may fail in a right
# script, as mkdir does at the second start.
may_go_on() {
    local failed=$command_before next_line=${user_script[number]} # the last command was that of the ERR trap
    if [ -n "$file" ]; then
        { read -r failed && read -r next_line; } < <(cd -- "$folder" && sed -n "$number,+1p" <"$file") 2>/dev/null
    fi
    last_command='' remedy="this has failed${file:+ in line $number of $file}: $(without_secrets "$failed")"
    [[ $line$failed$next_line = *'$?'* ]] && return 0
    [[ $failed = @('(('|'let '|'[ '|'[[ '|'test ')* && -z $file ]] && return 0 # their status is a result
    if loads_environment "$failed" || { [ -z "$file" ] && misses_path "$failed"; }; then
        return 1
    elif [ -n "$file" ]; then
        return 0
    fi
    name_failure "$status" "$line"
}
name_failure() {
    echo "train.sbatch: the set-up goes on after a failure, with exit code $1, in: $(without_secrets "$2")" >&2
}
misses_path() {
    [[ $1 = @(cd|pushd)' '* ]] && return
    # A file that exists may just end with a test. Its name is the last word, unless it has arguments.
    [[ $1 = @(source|.)' '* && ($word = [!-]*[./]* || $word = [./]* || $1 = "${1%% *} $word") ]] &&
        ! (cd -- "$folder" && [ -e "$word" ])
}
loads_environment() {
    local start='(^|[;&{] *|then +|do +)' queries='ml +(-|is-|av|help|key|list|purge|show|spider|unload|whatis)'
    local loads='(module( +-[^ ]+)* +(load|add|swap|switch|restore)|ml|spack +load|(conda|(micro)?mamba|source) +activate)'
    [[ $1 =~ $start$loads\  && ! $1 =~ $start$queries ]]
}
without_secrets() {
    local secret='(token|secret|passw[a-z]*|key|auth[a-z]*)["'\'']?[=: ]|login [^f]|://.*@'
    if [[ ${1,,} =~ $secret ]]; then echo "${1%%[ =]*} ..."; else echo "$1"; fi
}
# Only for the process that starts the ranks, so that the user's variables replace none of this shell.
import_environment() {
    local +x IFS=$'\n'
    set -- "$user_environment"
    unset -v $(compgen -e)
    eval "$1"
} 2>/dev/null
# end_setup EXIT_CODE
end_setup() {
    trap '' PIPE TERM # the user's EXIT trap may signal the whole process group
    printf '%s\n' "$1" "$1" >&241
    wait "$user_pid"
} 2>/dev/null
trap 'ended=$?; end_chain; end_setup $ended' EXIT
run_setup "$@" || { requeue_if_due; exit "$code"; }
PATH+=:$(import_environment; echo "$PATH") # a module may provide Slurm's commands
# A relative run directory lies in the folder that setup has chosen. By the link, the next start knows it earlier.
if [[ $job_dir = "$own_dir" && $job_dir != /* && ! -e $job_dir ]] &&
    [ "$(realpath -m -- "${job_dir%/*}")" != "$(realpath -m -- "$user_folder/${job_dir%/*}")" ]; then
    ln -sfT -- "$user_folder/$job_dir" "$job_dir" 2>/dev/null
fi
cd -- "$user_folder" || exit

apostrophe="'\"'\"'"
quote() { for word; do printf "'%s' " "${word//\'/$apostrophe}"; done; }
# start_supervisor JOB_DIR SETTING...
start_supervisor() {
    import_environment
    eval "$user_variables"
    local +x job_dir=$1 enter python launcher ranks supervisor
    shift
    export HPCTRAIN_JOB_HAS_GPUS=1 # the ranks end if they find none
    export HPCTRAIN_POLL_SECONDS=60
    # Ranks get this environment, also after sbatch --export=NONE. Slurm's commands mean this cluster.
    export SLURM_EXPORT_ENV=ALL
    unset SLURM_CLUSTERS
    enter=("${hpctrain_enter[@]}")
    python=("${hpctrain_python[@]}")
    launcher=(srun --wait=30 ${SLURM_CPUS_PER_TASK:+--cpus-per-task=$SLURM_CPUS_PER_TASK})
    ranks=${SLURM_NTASKS:-$((SLURM_JOB_NUM_NODES * ${SLURM_NTASKS_PER_NODE:-1}))}
    supervisor=(/home/ada/.venv/bin/python -m hpctrain.supervise --ranks "$ranks" --launcher "$(quote "${launcher[@]}")" --enter "$(quote "${enter[@]}")" --python "$(quote "${python[@]}")")
    [ ! -e "$submitted_files" ] || "${supervisor[0]}" -m hpctrain.slurm.later_edits "$submitted_files"
    export HPCTRAIN_SUBMITTED_FILES=$submitted_files # for the restarts
    eval "$user_functions" 2>/dev/null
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
