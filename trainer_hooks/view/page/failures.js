// The list of failures, with the cause and the cost of each.
"use strict";

const LISTED_FAILURES = 500;
let chosenFailure = null;

// The subject and the cause of each kind of failure. A `run_started` stands for the killed launch before it.
const asTold = subject => e => [subject(e), tell[e.kind](e)[0]];
const describeFailure = {
  cell_dead: e => [who(e), why(e)],
  manager_dead: e => ["rollout manager", why(e)],
  launch_ended: e => [`run ${ENDINGS[e.outcome]}`, why(e)],
  run_started: () => ["run was killed", "The launch has logged no end."],
  cell_suspended: asTold(who), straggler: asTold(who), decision: asTold(() => "step"), refit: asTold(() => "weight update"),
  restored: asTold(() => "rollback"),
};

// Return all that has cost time, in order. A killed launch has the `seq` that the start of the next one will have.
function allFailures() {
  const costly = new Set(feed.account.costs.filter(([, parts]) => Object.keys(parts).length).map(([seq]) => seq));
  const killed = {e: {kind: "run_started", seq: feed.count}, time: feed.state?.since, rollout: run.present ?? 0};
  return [...failures, ...incidents.filter(({e}) => costly.has(e.seq)), ...isKilled() ? [killed] : []]
    .sort((a, b) => a.e.seq - b.e.seq);
}

// The cost of a failure is known once the run has trained again. One that ended its launch passes its cost to that end.
function describeCost(failure, parts) {
  if (parts) return `cost ${seconds(sum(Object.values(parts)))}` + (failure.back || !isUnderWay() || !failures.includes(failure) ? "" : " so far");
  if (!run.interruptions.includes(failure)) return account.pauses.some(({from}) => from >= failure.time) ? "cost counted with the restart" : "";
  return isUnderWay() ? "cost not known yet" : "";
}
const describeParts = parts => Object.entries(parts).map(([part, s]) => `${feed.account.parts[part]} ${seconds(s)}`).join(", ");

// No cell can come back between two launches, so that time does not count for it.
function describeRecovery({e, time, back}) {
  if (e.kind == "cell_dead") return back ? `back after ${seconds(elapsed(back) - elapsed(time))}` : "not back";
  return back ? `resumed after ${seconds(back - time)}` : "not resumed";
}

function failureRow(failure, parts, lost = [0, 0]) {
  const {e, time, rollout, back} = failure, [subject, cause] = describeFailure[e.kind](e);
  const endsLaunch = ["launch_ended", "run_started"].includes(e.kind), undone = back || !endsLaunch ? lost[1] - lost[0] : 0;
  return make("li", {"data-key": e.seq, class: e.seq == chosenFailure?.e.seq ? "chosen" : ""},
    make("div", "bar", make("b", {}, subject), make("span", {}, `rollout ${rollout}`), make("time", {}, clock(time)),
      make("b", "cost", describeCost(failure, parts)),
      endsLaunch || e.kind.endsWith("_dead") ? make("span", back ? "quiet" : "bad", describeRecovery(failure)) : null,
      undone > 0 ? make("span", "warn", `${plural(undone, "rollout")} rolled back`) : null,
      make("button", "link", "show on the timeline")),
    make("p", "cause bad", cause), make("p", "quiet", endsLaunch ? remains(lost, e.unsaved) : ""),
    make("p", "parts quiet", describeParts(parts ?? {})),
    e.stacks && make("details", "quiet", make("summary", {}, "stacks before the kill"), make("pre", {}, e.stacks)));
}

function showFailures() {
  for (const list of ["excluded", "places"]) {
    id(`about-${list}`).hidden = !feed[list].length;
    update(id(list), feed[list].map(line => make("li", {}, line)));
  }
  const {lost_s, elapsed_s} = feed.account, costs = new Map(feed.account.costs), lost = new Map(feed.account.lost_rollouts), all = allFailures();
  id("about-failures").hidden = !all.length;
  say("failures-of", number(all.length) + (lost_s > 1e-4 ? `, which cost ${seconds(lost_s)} of the ${seconds(elapsed_s)} that goodput covers` : "")
    + (all.length > LISTED_FAILURES ? `; the last ${LISTED_FAILURES} are listed` : ""));
  updateList(id("failures"), all.slice(-LISTED_FAILURES).reverse().map(one => failureRow(one, costs.get(one.e.seq), lost.get(one.e.seq))));
}

// Move the timeline and the list of events to a failure.
function chooseFailure(failure) {
  chosenFailure = failure;
  id("window").value = "failure";
  show(showFailures, showTimeline, showEvents);
  id("events").scrollTop = (id("events").querySelector(".chosen")?.offsetTop ?? 0) - 0.7 * id("events").clientHeight;
  id("about-cells").scrollIntoView();
  id("cells").querySelector(".chosen")?.scrollIntoView({block: "nearest"});
}
id("failures").onclick = ({target}) => {
  if (target.matches("button")) chooseFailure(allFailures().find(({e}) => e.seq == target.closest("li").dataset.key));
};
