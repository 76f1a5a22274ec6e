// Numbers and times as text.
"use strict";

const NONE = "–";
const sum = numbers => numbers.reduce((a, b) => a + b, 0);
const plural = (count, what) => `${count.toLocaleString("en")} ${what}${count == 1 ? "" : "s"}`;
const percent = share => `${(100 * share).toFixed(1)}%`;
const seconds = s => s && Math.abs(s) < 0.01 ? "< 0.01 s" : s < 119.5 ? `${s < 10 ? +s.toPrecision(2) : Math.round(s)} s`
  : s < 7200 ? `${Math.round(s / 60)} min` : s < 72 * 3600 ? `${(s / 3600).toFixed(1)} h` : `${(s / 86400).toFixed(1)} days`;

const timeOfDay = new Intl.DateTimeFormat("en-GB", {timeStyle: "medium"});
const dayOfYear = new Intl.DateTimeFormat("en-GB", {day: "numeric", month: "short"});
// Return a time in the reader's zone, with its day unless that is today.
function clock(time) {
  const date = new Date(time * 1000), isToday = date.toDateString() == new Date().toDateString();
  return (isToday ? "" : `${dayOfYear.format(date)} `) + timeOfDay.format(date);
}

function number(x, digits = 3) {
  if (typeof x != "number") return x == null ? NONE : String(x);
  if (Math.abs(x) >= 1e5) return x.toLocaleString("en", {notation: "compact", maximumSignificantDigits: digits});
  if (x && Math.abs(x) < 1e-3) return x.toExponential(digits - 2).replace(/\.?0+e/, "e");
  return x.toLocaleString("en", {maximumSignificantDigits: Math.max(digits, String(Math.round(Math.abs(x))).length)});
}
