// Keep the rows of metrics.jsonl, and join them with what the events say about each rollout.
"use strict";

// The rows of the rollouts and of the built-in trainer's evaluations, in the order of their rollouts.
const metrics = [], evaluations = [];
// A rollout that omits samples renames its means. They continue the usual curve, with a note.
const OF_TRAINED = "_of_trained", renamed = new Set();
const LIVE_CELLS = "perf/live_trainer_cells";

function takeRows(rows) {
  for (const row of rows) {
    for (const name of Object.keys(row).filter(name => name.endsWith(OF_TRAINED))) {
      const usual = name.slice(0, -OF_TRAINED.length);
      row[usual] ??= row[name];
      delete row[name];
      renamed.add(usual);
    }
    if (row.tokens_per_s === 0) delete row.tokens_per_s;  // The built-in trainer has replayed this rollout.
    const list = "eval/reward" in row ? evaluations : metrics;
    while (list.at(-1)?.rollout_id >= row.rollout_id) list.pop();  // The run has rolled back.
    list.push(row);
  }
}

// Return the first rollout whose stored data a rollback has discarded. Its files keep that data until it is trained again.
const firstUndone = () => run.hasRolledBack && !feed.problem ? feed.state.rollouts : Infinity;

// Return one row for each rollout that counts, in order.
function rolloutRows() {
  const rows = new Map(logged);
  for (const row of metrics) rows.set(row.rollout_id, {...rows.get(row.rollout_id), ...row});
  // The file has these values as the driver knew them then, and nothing about the time after the last rollout.
  const known = feed.problem ? [] : account.goodputs;
  for (const [rollout_id, goodput] of known) {
    const live = (rollout_id == known.at(-1)[0] ? feed.health : logged.get(rollout_id))?.[LIVE_CELLS];
    rows.set(rollout_id, {...rows.get(rollout_id), rollout_id, "perf/goodput": goodput, [LIVE_CELLS]: live});
  }
  return [...rows.values()].filter(row => row.rollout_id < firstUndone()).sort((a, b) => a.rollout_id - b.rollout_id);
}
// Return the evaluations that count. Each precedes its rollout.
const evaluationRows = () => evaluations.filter(row => row.rollout_id <= firstUndone());
