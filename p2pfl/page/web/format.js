// Formats numbers, names and states consistently across the page.

const NONE = "–";
const threeDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 }); // slow to create, so reused
const andList = new Intl.ListFormat("en", { type: "conjunction" });

/** Display labels for the states of runs and peers (see `events.StateChanged`), without protocol terms. */
const STATE_LABELS = {
  starting: "starting",
  waiting: "waiting",
  joining: "joining",
  training: "training",
  gathering: "waiting for models",
  mixing: "averaging",
  paused: "paused",
  finished: "finished",
  stopped: "stopped",
  "broken off": "interrupted",
  running: "running",
  observer: "observing",
  left: "left",
  gone: "offline",
  dead: "offline",
  died: "terminated",
};
/** The values of states in exported CSV files. Programs read them, so they never change. */
const CSV_STATES = {
  starting: "starts",
  waiting: "waits",
  joining: "joins",
  training: "trains",
  gathering: "waits for models",
  mixing: "averages",
  paused: "is paused",
  finished: "has finished",
  stopped: "was stopped",
  "broken off": "broke off",
  running: "runs",
  observer: "looks on",
  left: "has left",
  gone: "is gone",
  dead: "is gone",
  died: "has died",
};
const FINAL_STATES = new Set(["finished", "stopped", "broken off"]);
const OFFLINE_STATES = new Set(["gone", "dead", "died"]);

export const stateLabel = (state) => STATE_LABELS[state] ?? state ?? "";
/** Return the state of a run for display, which distinguishes a pause from training. */
export const shownState = ({ state, pause }) => (state === "running" && pause ? "paused" : state);
export const stateForCsv = (state) => CSV_STATES[state] ?? state ?? "";
/** Return whether a run has finished, was stopped or was interrupted. */
export const hasEnded = ({ state }) => FINAL_STATES.has(state);
/** Return whether a peer has failed, or has left a run that is still in progress. */
export const isOffline = (run, { state }) => OFFLINE_STATES.has(state) || (state === "left" && !hasEnded(run.facts));

/** Return the display name of a peer. A simulated peer's name is only a number, so "3" becomes "peer 3". */
export const displayName = (name) => (/^\d+$/.test(name) ? `peer ${name}` : name);

export const peerName = (run, index) => displayName(run.peers[index]?.name || String(index + 1));

/** Return the display names of all peers. A duplicate name gets the peer's number appended. */
export function uniquePeerNames(run) {
  const seen = new Set();
  return run.peers.map((_, index) => {
    const name = peerName(run, index);
    const unique = seen.has(name) ? `${name} (${index + 1})` : name;
    seen.add(unique);
    return unique;
  });
}

/** Return the noun for a peer in this run: "peer", or a demo's term such as "hospital". */
export const memberNoun = (run) => run.facts.words?.member || "peer";
/** Return the noun for a sample in this run: "sample", or a demo's term such as "patient". */
export const sampleNoun = (run) => run.facts.words?.example || "sample";

/** Return the names of the offline peers and of the online peers. */
export function splitByPresence(run) {
  const [offline, online] = [[], []];
  run.peers.forEach((peer, index) => (isOffline(run, peer) ? offline : online).push(peerName(run, index)));
  return { offline, online };
}

/** Return the name, without an extension, of a file exported from a run. */
export const fileName = (run, suffix) => `${run.facts.title ?? "run"}-${suffix}`;

/** Shorten a string to at most `maxLength` characters, ending with an ellipsis if it was cut. */
export function truncate(text, maxLength) {
  const characters = [...text.slice(0, 4 * maxLength)]; // a character can take several UTF-16 code units
  return characters.length > maxLength ? `${characters.slice(0, maxLength - 1).join("")}…` : text;
}

/** Format a fraction as a percentage: 0.934 → "93 %". Values between 99 % and 100 % get one decimal place. */
export function percent(fraction) {
  if (!Number.isFinite(fraction)) return NONE;
  const digits = fraction > 0.99 && fraction < 1 ? 1 : 0;
  return `${Math.min(fraction * 100, fraction < 1 ? 99.9 : 100).toFixed(digits)}\u00a0%`;
}

/** Format a number with at most three significant digits: 1234 → "1,230", 0.01234 → "0.0123", 12345678 → "1.23e7". */
export function formatNumber(number) {
  if (!Number.isFinite(number)) return NONE;
  if (number !== 0 && (Math.abs(number) >= 1e7 || Math.abs(number) < 1e-4)) {
    return String(Number(number.toPrecision(3)).toExponential()).replace("e+", "e");
  }
  return threeDigits.format(number);
}

export function bytes(count) {
  if (!Number.isFinite(count)) return NONE;
  const units = ["B", "kB", "MB", "GB", "TB"];
  let unit = 0;
  while (count >= 1000 && unit < units.length - 1) [count, unit] = [count / 1000, unit + 1];
  return `${formatNumber(count)}\u00a0${units[unit]}`;
}

/** Format a duration in seconds: 75 → "1 min 15 s", 0.25 → "0.25 s". */
export function duration(seconds) {
  if (!Number.isFinite(seconds)) return NONE;
  if (seconds < 10) return `${formatNumber(Math.round(100 * seconds) / 100)}\u00a0s`;
  const rounded = Math.round(seconds);
  if (rounded < 60) return `${rounded}\u00a0s`;
  if (rounded < 3600) return `${Math.floor(rounded / 60)}\u00a0min` + (rounded % 60 ? ` ${rounded % 60}\u00a0s` : "");
  return `${Math.floor(rounded / 3600)}\u00a0h ${Math.floor((rounded % 3600) / 60)}\u00a0min`;
}

/** Format a Unix time in seconds as briefly as possible: "14:05", "3 May, 14:05" or "3 May 2026". */
export function formatTime(seconds) {
  if (!Number.isFinite(seconds)) return NONE;
  const [then, now] = [new Date(1000 * seconds), new Date()];
  const time = then.toLocaleTimeString("en-GB", { hour: "2-digit", minute: "2-digit" });
  if (then.toDateString() === now.toDateString()) return time;
  const day = then.toLocaleDateString("en-GB", { day: "numeric", month: "short" });
  return then.getFullYear() === now.getFullYear() ? `${day}, ${time}` : `${day} ${then.getFullYear()}`;
}

/** Format a count with its noun: "one peer", "five peers", "1,000 peers". */
export function count(number, singular, plural = `${singular}s`) {
  const words = [
    "no",
    "one",
    "two",
    "three",
    "four",
    "five",
    "six",
    "seven",
    "eight",
    "nine",
    "ten",
    "eleven",
    "twelve",
  ];
  return `${words[number] ?? number.toLocaleString("en")} ${number === 1 ? singular : plural}`;
}

/** Join names into a phrase, abbreviating long lists: "alice, bob, and 3 others". */
export function names(items, limit = 4) {
  if (items.length <= limit + 1) return andList.format(items);
  return andList.format([...items.slice(0, limit), `${(items.length - limit).toLocaleString("en")} others`]);
}

export const capitalize = (sentence) => sentence.charAt(0).toUpperCase() + sentence.slice(1);
