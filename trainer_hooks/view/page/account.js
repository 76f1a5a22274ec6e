// Keep the account of the wall clock, which `events/account.py` describes. The server sends only its changed spans.
"use strict";

const account = {
  spans: [],  // {from, to, intervals, slowdown}. An interval is {from, to, phases, loss}, and a slowdown [cause, seconds].
  pauses: [],  // {from, to}: the times between two launches
  goodputs: [],  // [rollout, the goodput up to it]
  end: 0,
};

function takeAccount() {
  account.spans.length = feed.account.spans_from;
  for (const [from, parts, slowdown] of feed.account.spans) {
    const intervals = parts.map(([to, phase, loss], i) => ({from: parts[i - 1]?.[0] ?? from, to, phases: phase.split(" "), loss}));
    account.spans.push({from, to: intervals.at(-1)?.to ?? from, intervals, slowdown});
  }
  account.goodputs = feed.account.goodput_by_rollout ?? account.goodputs;
  account.end = account.spans.at(-1)?.to ?? 0;
  account.pauses = account.spans.filter(({intervals}) => intervals[0]?.phases[0] == "pause");
}

const spansWithin = (begin, end) => account.spans.filter(({from, to}) => to > begin && from < end);
// Return the intervals that overlap a time. A call that may take its samples from a queue is not named a generation.
const intervalsWithin = (begin, end) => spansWithin(begin, end).flatMap(({intervals}) => intervals).filter(({from, to}) => to > begin && from < end)
  .map(interval => ({...interval, phases: interval.phases.map(phase => phase == "generate" ? rolloutPhase() : phase)}));
const isUncounted = ({phases}) => feed.account.uncounted.includes(phases[0]);

// Return when the first launch had started and warmed up, or the run's beginning until then.
function firstWork() {
  const intervals = account.spans.find(span => !span.intervals.every(isUncounted))?.intervals ?? [];
  return intervals.findLast(isUncounted)?.to ?? intervals[0]?.from ?? run.since;
}

// Return {kind, from, to} for each stretch of consecutive intervals that `kindsOf` gives the same kind.
function stretches(begin, end, kindsOf, later = []) {
  const all = [], last = new Map();
  for (const interval of [...intervalsWithin(begin, end), ...later]) for (const kind of kindsOf(interval)) {
    if (last.get(kind)?.to != interval.from) all.push(last.set(kind, {kind, from: interval.from}).get(kind));
    last.get(kind).to = interval.to;
  }
  return all;
}
