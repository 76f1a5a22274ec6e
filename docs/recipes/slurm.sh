#!/bin/bash
# sbatch [OPTIONS] slurm.sh DIR COMMAND...
#
# Runs COMMAND, which must give the launcher --run-dir "$RUN_DIR" --stop-by "$STOP_BY". The job requeues itself after
# its deadline or a preemption. It ends with 0 if the run has finished, with 75 if someone has stopped it, and else with 1.
#SBATCH --time=4:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
set -u
(($# >= 2)) || { echo "usage: sbatch slurm.sh DIR COMMAND..." >&2 && exit 2; }
export RUN_DIR=$1 STOP_BY
shift

job=$SLURM_JOB_ID # The last task of an array shares this ID with the whole array.
[[ ! ${SLURM_ARRAY_JOB_ID-} ]] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
fail() { echo "error: $1" >&2 && exit 1; }
job_time() { SLURM_TIME_FORMAT=%s squeue --noheader --jobs "$job" --Format "$1" | tr -d ' '; }
is_preempted() { [[ $(job_time PreemptTime) =~ ^[0-9]+$ ]]; }
count_starts() { cat "$RUN_DIR"/events.jsonl{,.[0-9]*} 2>/dev/null | grep -c '"run_started"'; }
run_field() { python3 -c 'import json, sys; print(*(run[sys.argv[1]] for run in json.load(sys.stdin)))' "$1" <<<"$run"; }

# The driver may inherit another job's environment from Ray, so it gets the time itself. The last minute is this script's.
end=$(job_time EndTime)
[[ $end =~ ^[0-9]+$ ]] || fail "squeue gives '$end' as the end of job $job; submit it with a --time"
STOP_BY=@$((end - 60))

# Slurm announces a preemption only to a job's steps, by SIGTERM, and then waits for the partition's GraceTime.
{
  srun --overlap --nodes 1 --ntasks 1 sleep infinity
  is_preempted && megatron-rollout stop "$RUN_DIR"
} &

earlier_starts=$(count_starts)
"$@"
command_status=$? # The frameworks' scripts and `ray job submit` lose the launcher's status, so the run's log decides.
run=$(megatron-rollout status --json "$RUN_DIR")
run_status=$?
echo "$run"

# After a launch that was refused or has failed early, the log still describes the previous one.
(($(count_starts) > earlier_starts)) && has_begun=true || has_begun=false
if ((run_status == 0)) && { $has_begun || ((command_status == 0)); }; then
  exit 0
elif ! is_preempted; then
  $has_begun || fail "the command has ended with $command_status before its run began"
  ((run_status == 75)) || fail "the run has neither finished nor stopped"
  [[ $(run_field reason) == --stop-by ]] || exit 75
fi

mkdir -p "$RUN_DIR"
checkpoint="checkpoint $(run_field checkpoint)" record=$RUN_DIR/.requeued-$job
[[ $checkpoint != "$(cat "$record" 2>/dev/null)" ]] ||
  fail "the run has saved no newer checkpoint since job $job was last requeued; give it more time"
echo "$checkpoint" >"$record" && scontrol requeue "$job" || fail "job $job could not be requeued; submit it again"
exit 75
