// The list of events, and the words for each kind.
"use strict";

const who = e => nameOf(e.side == "rollout" ? e.side : trains(e), e.cell);
// The errors that the logs of earlier releases quote call a server a rollout cell.
const plainly = text => text.replaceAll("rollout cell", "server");
const why = e => plainly((/^[a-z_]+$/.test(e.cause) ? e.cause.replaceAll("_", " ") : e.cause ?? "") + (e.detail ? ` (${e.detail})` : ""));
const step = e => e.rollout_id < 0 ? `warm-up step ${e.step_index}` : `${e.role} step ${e.rollout_id}.${e.step_index}`;
const megabytes = e => e.bytes ? `: ${(e.bytes / 1e6).toFixed(1)} MB in ${seconds(e.seconds)}` : "";
const objection = e => e.votes.filter(([, why]) => why).map(([cell, why]) => `cell ${cell}: ${why}`)[0];
// Return what the end of a launch has left of its training, given the first lost rollout, the one after the last, and the reason.
function remains([first, stop], reason) {
  const saved = first ? `Its training up to rollout ${first - 1} is saved.` : "";
  if (stop <= first) return saved;
  const lost = stop - first > 1 ? `rollouts ${first} to ${stop - 1}` : `rollout ${first}`;
  return `${saved || "Nothing is saved."} Its training of ${lost} is lost${reason ? `, because ${reason}` : ""}.`;
}
const ENDINGS = {stopped: "was stopped", failed: "failed", restarting: "restarts"};

// The text and the severity of each kind of event. A kind without a text appears only on the timeline.
const tell = {
  run_started: e => [`run ${e.run} ${e.resumed ? "resumed" : "started"}`, e.followsFailure && "good"],
  launch_ended: e => [`run ${ENDINGS[e.outcome]}: ${why(e)}`, e.outcome == "failed" ? "bad" : "warn"],
  memory_tuning: e => [`--tune-memory ${e.outcome == "tuned" ? `adds ${e.flags.join(" ")}` : "drops its flags"}: ${e.cause}`],
  run_finished: e => [`run finished after ${plural(e.rollouts, "rollout")}`],
  loaded: e => [`${e.role} loaded ${e.rollout_id == null ? "its initial weights" : `the checkpoint of rollout ${e.rollout_id}`}`],
  accepted: e => [`rollout ${e.rollout_id} generated: ${plural(e.samples, "sample")}`],
  quorum: e => [`quorum ${e.quorum_id} of ${e.role}: cells ${e.members.map(([index]) => index).join(", ") || NONE}`],
  committed: e => [`${step(e)} committed`
    + (e.rollout_id < 0 ? "" : ` with ${plural(e.samples, "sample")}`) + (e.skipped ? `, and ${e.skipped} omitted` : "")],
  decision: e => [`${step(e)} is retried: ${e.cause ?? objection(e)}`, "warn"],
  refit: e => e.ok
    ? [(e.isReturn ? `server ${e.rollout_cell} is back: weights ${e.version} reached it` : `weights ${e.version} reached server ${e.rollout_cell}`)
      + (e.seconds ? ` in ${seconds(e.seconds)}` : ""), e.isReturn && "good"]
    : [`weights ${e.version} did not reach server ${e.rollout_cell}: ${why(e)}`, "warn"],
  cell_dead: e => [`${who(e)} died: ${why(e)}`, "bad"],
  manager_dead: e => [`rollout manager was killed: ${why(e)}`, "bad"],
  cell_restarted: e => e.isReturn ? [`${who(e)} is back`, "good"] : [`${who(e)}: a replacement starts`],
  cell_given_up: e => [`${who(e)} is given up` + (e.cause ? `: ${why(e)}` : ""), "bad"],
  cell_suspended: e => [`${who(e)} was suspended by an operator`, "warn"],
  cell_resumed: e => [`${who(e)} is tried again`, "good"],
  heal: e => e.source == null ? [`${who(e)} started from the initial weights or a checkpoint`]
    : [`${who(e)} healed from cell ${e.source}${megabytes(e)}`, "good"],
  heal_failed: e => [`${who(e)} failed to heal from cell ${e.source}: ${why(e)}`, "warn"],
  checkpoint_began: e => [`${e.role} saves rollout ${e.rollout_id}`],
  checkpoint: e => [`checkpoint ${e.checkpoint} is complete`],
  checkpoint_deleted: e => [`checkpoint ${e.path} is deleted, because ${e.replaced_by ? `${e.replaced_by} is complete` : "the disk is full"}`,
    e.replaced_by ? "" : "warn"],
  checkpoint_failed: e => [`checkpoint ${e.checkpoint} failed: ${e.cause}`, "warn"],
  restored: e => [`run returned to ${e.checkpoint ?? "its initial weights"}`
    + (e.lost_rollouts.length ? `; rollouts ${e.lost_rollouts.join(", ")} are generated again` : ""), "warn"],
  data_changed: e => [`the data has changed, and ${e.starts_anew ? "starts anew" : "keeps its position"}: ${e.changes.join(", ")}`, "warn"],
  straggler: e => [`${who(e)} is a straggler at ${Math.round(100 * e.speed)}% of the median throughput: ${e.gpus}`, "warn"],
  gpus_excluded: e => [`GPUs of ${who(e)} were excluded: ${e.gpus} (${e.cause})`, "bad"],
  fault_injected: e => [`a fault was injected: ${e.fault}`, "warn"],
  generated: null, generation_began: null, generation_ended: null, phase: null, attempt: null, trained: null,
};

// Consecutive events of one group share a line. Return the group's name and its text for a count, or nothing.
function groupOf(e) {
  if (e.kind == "refit" && e.ok && !e.isReturn) return [`weights ${e.version}`, count => `weights ${e.version} reached ${count} servers`];
  if (e.kind == "committed" && e.rollout_id < 0) return ["warm-up", count => `warm-up: ${count} steps committed`];
  if (e.kind == "heal" && e.source == null)
    return [trains(e), count => `${count} ${trains(e)} cells started from the initial weights or a checkpoint`];
  return [];
}

const lines = [], PAGE_OF_LINES = 200;
let wantedLines = PAGE_OF_LINES;

// No event reports a killed driver. Its line stands before the start of the next launch.
const killedLine = (seq, time) => ({e: {seq: seq - 0.5, time}, count: 1, words: ["run was killed, and has logged no end", "bad"]});
const isChosen = ({seq}) => seq == chosenFailure?.e.seq - (chosenFailure?.e.kind == "run_started" ? 0.5 : 0);

function addLine(e) {
  if (e.followsKill) lines.push(killedLine(e.seq, failures.at(-1).time));
  if (tell[e.kind] === null) return;
  const [group] = groupOf(e), before = lines.at(-1);
  if (group && before?.group == group) before.count++; else lines.push({e, group, count: 1});
}
// Return a line's text and severity. Few lines of a long run are ever shown, so they are worded only then.
const wording = line => line.count > 1 ? [groupOf(line.e)[1](line.count)]
  : line.words ??= tell[line.e.kind]?.(line.e) ?? [line.e.kind.replaceAll("_", " ")];

function showEvents() {
  const list = id("events"), known = isKilled() ? [...lines, killedLine(feed.count, feed.state.since)] : lines;
  const all = id("trouble").checked ? known.filter(line => wording(line)[1]) : known, chosen = all.findIndex(line => isChosen(line.e));
  const end = chosen < 0 ? all.length : chosen + PAGE_OF_LINES / 2;
  let begin = Math.max(0, Math.min(end, all.length) - wantedLines);
  if (list.scrollTop > 0 && chosen < 0)  // New lines must not push out those that are being read.
    begin = Math.min(begin, Math.max(0, all.findIndex(line => line.e.seq >= list.oldest)));
  list.oldest = all[begin]?.e.seq;
  id("about-events").hidden = !lines.length;
  const rows = all.slice(begin, end).reverse().map(line => [line.e, wording(line)]).map(([{seq, time}, [text, mood]]) =>
    make("li", {"data-key": seq, class: isChosen({seq}) ? "chosen" : ""}, make("time", {}, clock(time)), make("span", mood, text)));
  if (end < all.length) rows.unshift(make("li", "quiet", "Later events are hidden while a failure is chosen."));
  if (begin) rows.push(make("li", {"data-key": "earlier"}, make("button", "link", `show earlier events (${number(begin)})`)));
  updateList(list, all.length ? rows : [make("li", "quiet", "none")]);
}
id("trouble").onchange = () => { id("events").scrollTop = 0; showEvents(); };
id("events").onclick = ({target}) => {
  if (!target.matches("button")) return;
  wantedLines = id("events").children.length + PAGE_OF_LINES;
  showEvents();
};
