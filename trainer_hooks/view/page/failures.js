// The list of failures, with the cause and the cost of each.
"use strict";

const LISTED_FAILURES = 500;
let chosenFailure = null;

// The subject and the cause of each kind of failure. A `run_started` stands for the killed launch before it.
const describeFailure = {
  cell_dead: e => [who(e), why(e)],
  manager_dead: e => ["rollout manager", why(e)],
  launch_ended: e => [`run ${ENDINGS[e.outcome]}`, e.cause],
  run_started: () => ["run was killed", "The launch has logged no end."],
};

// The cost of a failure is known once the run has trained again. One that ended its launch passes its cost to that end.
function describeCost(failure, cost) {
  if (cost != null) return `cost ${seconds(cost)}` + (failure.back || !isUnderWay() ? "" : " so far");
  if (!run.interruptions.includes(failure)) return run.pauses.some(({from}) => from >= failure.time) ? "cost counted with the restart" : "";
  return isUnderWay() ? "cost not known yet" : "";
}

function failureRow(failure, cost) {
  const {e, time, rollout, back, undone} = failure, [subject, cause] = describeFailure[e.kind](e);
  const recovery = e.kind == "cell_dead" ? "back" : "resumed";
  return make("li", {"data-key": e.seq, class: failure == chosenFailure ? "chosen" : ""},
    make("div", "bar", make("b", {}, subject), make("span", {}, `rollout ${rollout}`), make("time", {}, clock(time)),
      make("b", "cost", describeCost(failure, cost)),
      make("span", back ? "quiet" : "bad", back ? `${recovery} after ${seconds(back - time)}` : `not ${recovery}`),
      undone ? make("span", "warn", `${plural(undone, "rollout")} rolled back`) : null,
      make("button", "link", "show on the timeline")),
    make("p", "cause bad", cause), make("p", "quiet", remains(e)),
    e.stacks && make("details", "quiet", make("summary", {}, "stacks before the kill"), make("pre", {}, e.stacks)));
}

function showFailures() {
  for (const list of ["excluded", "places"]) {
    id(`about-${list}`).hidden = !feed[list].length;
    update(id(list), feed[list].map(line => make("li", {}, line)));
  }
  const costs = new Map(feed.costs), total = failures.reduce((sum, {e}) => sum + (costs.get(e.seq) ?? 0), 0);
  id("about-failures").hidden = !failures.length;
  say("failures-of", failures.length < 2 ? "" : number(failures.length) + (total ? `, which cost about ${seconds(total)} in all` : "")
    + (failures.length > LISTED_FAILURES ? `; the last ${LISTED_FAILURES} are listed` : ""));
  updateList(id("failures"), failures.slice(-LISTED_FAILURES).reverse().map(failure => failureRow(failure, costs.get(failure.e.seq))));
}

// Move the timeline and the list of events to a failure.
function chooseFailure(failure) {
  chosenFailure = failure;
  id("window").value = "failure";
  show(showFailures, showTimeline, showEvents);
  id("events").scrollTop = (id("events").querySelector(".chosen")?.offsetTop ?? 0) - 0.7 * id("events").clientHeight;
  id("about-cells").scrollIntoView();
}
id("failures").onclick = ({target}) => {
  if (target.matches("button")) chooseFailure(failures.find(({e}) => e.seq == target.closest("li").dataset.key));
};
