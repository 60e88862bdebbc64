// Selects the metric that evaluates the models of a run: accuracy, or test loss if there is none, as in regression.

import { formatNumber, hasEnded, percent } from "./format.js";

export const ACCURACY = { column: "accuracy", name: "accuracy", format: percent, higherIsBetter: true };
const LOSS = { column: "test_loss", name: "test loss", format: formatNumber, higherIsBetter: false };

/** Return the main evaluation metric of a run, as {column, name, format, higherIsBetter}. */
export function measureOf(run) {
  if (run.facts.measure) return run.facts.measure === "accuracy" ? ACCURACY : LOSS;
  const { columns, length } = run.cells;
  const isKnown = (column) => columns[column]?.subarray(0, length).some((value) => !Number.isNaN(value));
  // Default to accuracy while neither is available, because peers may evaluate only every few rounds.
  return isKnown("accuracy") || !isKnown("test_loss") ? ACCURACY : LOSS;
}

/** Return each peer's score in a round. Unless the user `replayed` that round, an ended run has its saved models'. */
export function peerScores(run, measure, round, replayed = false) {
  const saved = run.facts.results?.by_peer;
  if (replayed || !saved || !hasEnded(run.facts)) return run.valuesAt(measure.column, round);
  return run.peers.map((_, index) => (measure === ACCURACY ? (saved[index] ?? NaN) : NaN));
}

/** Return the [worst, best] values of a metric over all peers and rounds, or null if there are no values yet. */
export function metricRange(run, measure) {
  let [low, high] = [Infinity, -Infinity];
  const cells = run.cells.columns[measure.column]?.subarray(0, run.cells.length) ?? [];
  for (const value of cells) {
    if (value < low) low = value;
    if (value > high && value < Infinity) high = value;
  }
  if (low > high) return null;
  return measure.higherIsBetter ? [low, high] : [high, low];
}

export function mean(values) {
  const finite = values.filter((value) => Number.isFinite(value));
  return finite.length ? finite.reduce((sum, value) => sum + value, 0) / finite.length : NaN;
}
