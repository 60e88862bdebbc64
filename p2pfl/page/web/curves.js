// Aggregates the metrics of a run into curves over the rounds. Each row is read once and a curve has a limited number
// of points, so the cost per round does not grow with the length of the run.

import { hasEnded } from "./format.js";
import { mean } from "./measure.js";

const MAX_POINTS = 1000; // in longer runs, each point is the mean of 2, 4, 8, … rounds

const cache = new WeakMap(); // `Curves` objects, keyed by the metric table of a run

/** Return the curves of a run, updated with any new rows. */
export function curvesOf(run) {
  if (!cache.has(run.cells)) cache.set(run.cells, new Curves(run.cells));
  const curves = cache.get(run.cells);
  curves.read();
  return curves;
}

/** Return the last round of the x axis. The axis grows by doubling, so a chart rarely rescales during a run. */
export function axisEnd(run, curves) {
  const { rounds } = run.facts;
  const done = curves.last + 1;
  if (!rounds || hasEnded(run.facts)) return done;
  let end = 10;
  while (end < done) end *= 2;
  return Math.min(end, Math.max(rounds, done));
}

export class Curves {
  constructor(cells) {
    this.cells = cells;
    this.rowsRead = 0; // number of rows read so far
    this.first = Infinity;
    this.last = -Infinity;
    this.step = 1; // rounds per point
    this.points = []; // indices of the points with data; the server drops some rounds of long runs
    this.tracks = new Map();
  }

  /** Read the new rows of the run, and update the range of rounds and the number of rounds per point. */
  read() {
    const { round } = this.cells.columns;
    const { first, step } = this;
    for (; this.rowsRead < this.cells.length; this.rowsRead++) {
      if (round[this.rowsRead] < this.first) this.first = round[this.rowsRead];
      if (round[this.rowsRead] > this.last) this.last = round[this.rowsRead];
    }
    while (this.last - this.first >= MAX_POINTS * this.step) this.step *= 2;
    if (this.first !== first || this.step !== step) this.tracks.clear(); // each point now covers different rounds
    const { count } = this.track("round", -1);
    this.points = [];
    for (let point = 0; point < MAX_POINTS; point++) if (count[point]) this.points.push(point);
  }

  get length() {
    return this.points.length;
  }

  /** Return the last round of each point, counted from 1 as in all p2pfl output. */
  rounds() {
    return this.points.map((point) => Math.min(this.first + (point + 1) * this.step, this.last + 1));
  }

  /**
   * Return the curve of a metric: one value per point, or null where the metric was not measured.
   *
   * @param {string} column Name of the metric. See COLUMNS in p2pfl/page/runs/run_view.py.
   * @param {"mean"|"least"|"most"} statistic Mean, minimum or maximum over the peers and rounds of each point.
   * @param {number} [peer] Index of one peer. By default, all peers are included.
   */
  series(column, statistic = "mean", peer = -1) {
    const track = this.track(column, peer);
    return this.points.map((point) => {
      if (!track.count[point]) return null;
      return statistic === "mean" ? track.sum[point] / track.count[point] : track[statistic][point];
    });
  }

  /** Return the mean, minimum and maximum of each peer's latest value, for peers that report in different rounds. */
  latest(column) {
    const tracks = [...this.measuredBy(column)].map((peer) => this.track(column, peer));
    const known = new Map();
    const rows = this.points.map((point) => {
      for (const track of tracks) if (track.count[point]) known.set(track, track.sum[point] / track.count[point]);
      const values = [...known.values()];
      return values.length ? [mean(values), Math.min(...values), Math.max(...values)] : [null, null, null];
    });
    return [0, 1, 2].map((statistic) => rows.map((row) => row[statistic]));
  }

  /** Return whether the curves of a metric include scores that other members have shared. */
  isShared(column) {
    return Boolean(this.cells.columns[`shared_${column}`]);
  }

  /** Return the set of indices of the peers that have reported a metric. */
  measuredBy(column) {
    return this.track(column, -1).peers;
  }

  /** Return whether any peer has reported a metric. */
  has(column) {
    return this.measuredBy(column).size > 0;
  }

  track(column, peer) {
    const key = `${peer}/${column}`;
    if (!this.tracks.has(key)) {
      const filled = (value) => new Float64Array(MAX_POINTS).fill(value);
      this.tracks.set(key, {
        read: 0,
        peers: new Set(),
        sum: filled(0),
        count: filled(0),
        least: filled(Infinity),
        most: filled(-Infinity),
      });
    }
    const track = this.tracks.get(key);
    const { round, peer: peers, [column]: values, [`shared_${column}`]: shared } = this.cells.columns;
    if (!values && !shared) return track;
    for (; track.read < this.rowsRead; track.read++) {
      const value = Number.isFinite(shared?.[track.read]) ? shared[track.read] : values?.[track.read];
      if (!Number.isFinite(value) || (peer >= 0 && peers[track.read] !== peer)) continue;
      const point = Math.floor((round[track.read] - this.first) / this.step);
      track.peers.add(peers[track.read]);
      track.sum[point] += value;
      track.count[point]++;
      if (value < track.least[point]) track.least[point] = value;
      if (value > track.most[point]) track.most[point] = value;
    }
    return track;
  }
}
