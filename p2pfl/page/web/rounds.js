// Breaks down the duration of a round into training, waiting and averaging, and shows which peers delay others.

import { Chart } from "./chart.js";
import { axisEnd, curvesOf } from "./curves.js";
import { html } from "./lib/preact.js";
import { StackedBars } from "./stacked_bars.js";
import { duration, fileName, names, uniquePeerNames } from "./format.js";

const PHASES = {
  train_s: { label: "training", color: "--c0" },
  wait_s: { label: "waiting", color: "--c5" },
  mix_s: { label: "averaging", color: "--c2" },
};
const MAX_BARS = 12; // with more peers, only the slowest are shown, without the neighbor they wait for
const MAX_ROUNDS = 10; // number of recent rounds over which a peer's times are averaged
const SLOW_FACTOR = 1.5; // a peer is slow if its training time exceeds the median by this factor
const MIN_WAIT_FRACTION = 0.1; // fraction of a round above which waiting time is reported

/** A summary and charts of the time that peers spend training, waiting and averaging, up to the displayed round. */
export function RoundTimes({ run, round }) {
  const curves = curvesOf(run);
  const parts = Object.keys(PHASES).filter((column) => curves.has(column));
  if (!parts.length) return null;
  const end = run.rounds.findLastIndex((candidate) => candidate <= round) + 1;
  const rounds = run.rounds.slice(Math.max(0, end - MAX_ROUNDS), end);
  const peers = meanTimes(run, rounds);
  if (!peers.length) return null;
  const charts = html`
    <div class="charts">
      <${TimesByPeer} peers=${peers} rounds=${rounds} file=${fileName(run, "times-by-peer")} />
      ${run.rounds.length > 1 && html`<${TimesByRound} run=${run} round=${round} parts=${parts} />`}
    </div>
  `;
  return html`
    <p class="meaning">${summarizeTimes(peers)}</p>
    ${run.facts.shared_machines && html`<p class="meaning soft">${run.facts.shared_machines}</p>`}
    ${run.facts.kind === "peer" ? html`<details><summary>Show the timing charts</summary>${charts}</details>` : charts}
  `;
}

/**
 * Return each peer's mean times over the rounds, as [{index, name, train_s, wait_s, mix_s, total_s, waitsFor}].
 *
 * The times are averaged because any peer can be slow in a single round.
 */
function meanTimes(run, rounds) {
  const columns = Object.keys(PHASES).filter((column) => run.cells.columns[column]);
  const zeros = { rowCount: 0, train_s: 0, wait_s: 0, mix_s: 0 };
  const peers = uniquePeerNames(run).map((name, index) => ({ index, name, ...zeros }));
  for (const round of rounds) {
    run.cells.forEachRow(round, (row) => {
      const peer = peers[run.cells.columns.peer[row]];
      if (!peer || columns.every((column) => Number.isNaN(run.cells.columns[column][row]))) return;
      peer.rowCount++;
      for (const column of columns) peer[column] += run.cells.columns[column][row] || 0;
    });
  }
  for (const peer of peers) {
    for (const column of columns) peer[column] /= peer.rowCount;
    Object.assign(peer, { total_s: peer.train_s + peer.wait_s + peer.mix_s, waitsFor: null });
  }
  if (peers.length <= MAX_BARS) findBlockingNeighbors(peers, run.edgesAt(rounds.at(-1)));
  return peers.filter((peer) => peer.rowCount);
}

/** Set each peer's `waitsFor` to the neighbor that delays it: one that trains longer, or one that is also waiting. */
function findBlockingNeighbors(peers, edges) {
  const directed = edges.flatMap(([a, b]) => [
    [peers[a], peers[b]],
    [peers[b], peers[a]],
  ]);
  const pairs = directed.filter(
    ([peer, neighbor]) => peer?.rowCount && neighbor?.rowCount && peer.wait_s > MIN_WAIT_FRACTION * peer.total_s,
  );
  for (const [peer, neighbor] of pairs) {
    if (neighbor.train_s > Math.max(SLOW_FACTOR * peer.train_s, peer.waitsFor?.train_s ?? 0)) peer.waitsFor = neighbor;
  }
  for (let blocked = pairs; blocked.length;) {
    blocked = pairs.filter(([peer, neighbor]) => !peer.waitsFor && neighbor.waitsFor && neighbor.waitsFor !== peer);
    for (const [peer, neighbor] of blocked) peer.waitsFor ??= neighbor;
  }
}

/** Return a sentence for non-experts that states how long the peers wait for each other, and why. */
function summarizeTimes(peers) {
  const sum = (column) => peers.reduce((total, peer) => total + peer[column], 0);
  const waitFraction = sum("wait_s") / (sum("total_s") || 1);
  const trainTimes = peers.map((peer) => peer.train_s).sort((a, b) => a - b);
  const median = trainTimes[Math.floor((trainTimes.length - 1) / 2)];
  const similar = trainTimes.at(-1) <= SLOW_FACTOR * trainTimes[0];
  const slow = peers
    .filter((peer) => median > 0 && peer.train_s > SLOW_FACTOR * median)
    .sort((a, b) => b.train_s - a.train_s);
  const waitPercent = `${Math.round(100 * waitFraction)}\u00a0%`;
  if (peers.length === 1) {
    return waitFraction < MIN_WAIT_FRACTION
      ? "This peer spends almost no time waiting for other peers."
      : `This peer spends ${waitPercent} of its time waiting for the models of other peers.`;
  }
  if (slow.length && slow.length < peers.length / 2) {
    const ratio = (slow[0].train_s / median).toFixed(slow[0].train_s < 3 * median ? 1 : 0);
    const slowNames = names(
      slow.map((peer) => peer.name),
      3,
    );
    const comparison =
      slow.length === 1
        ? `${slowNames} takes ${ratio} times as long to train as the other peers`
        : `${slowNames} take up to ${ratio} times as long to train as the other peers`;
    return waitFraction < MIN_WAIT_FRACTION
      ? `${comparison}, but this causes almost no waiting.`
      : `${comparison}. On average, peers spend ${waitPercent} of their time waiting.`;
  }
  if (waitFraction < MIN_WAIT_FRACTION) {
    return similar
      ? "All peers take about the same time to train and spend almost no time waiting."
      : "Some peers take longer to train than others, but this causes almost no waiting.";
  }
  const reason = similar ? "although all take about the same time to train" : "because some take longer to train";
  return `Peers spend ${waitPercent} of their time waiting for each other’s models, ${reason}.`;
}

/** A stacked bar for each peer that shows its mean training, waiting and averaging time. */
function TimesByPeer({ peers, rounds, file }) {
  const [first, last] = [rounds[0] + 1, rounds.at(-1) + 1].map((round) => round.toLocaleString("en"));
  const slowest = [...peers].sort((a, b) => b.train_s - a.train_s || a.index - b.index);
  const shown = peers.length <= MAX_BARS ? peers : slowest.slice(0, MAX_BARS);
  const rest = peers.length - shown.length;
  const row = ({ name, waitsFor, ...peer }) => ({
    label: name,
    values: Object.keys(PHASES).map((column) => peer[column]),
    note: waitsFor ? `waits for ${waitsFor.name}` : "",
  });
  return html`<${StackedBars}
    title=${`Time per peer, ${first === last ? `round ${last}` : `mean of rounds ${first} to ${last}`}`}
    description=${rest > 0 ? `Only the slowest peers are shown (${rest.toLocaleString("en")} omitted).` : ""}
    file=${file}
    rowHeader="peer"
    parts=${Object.values(PHASES)}
    unit="s"
    format=${duration}
    rows=${shown.map(row)}
    allRows=${() => peers.map(row)}
  />`;
}

/** A stacked bar chart of the training, waiting and averaging time in each round, averaged over the peers. */
function TimesByRound({ run, round, parts }) {
  const curves = curvesOf(run);
  const lines = [];
  let below = new Array(curves.length).fill(0);
  for (const column of parts) {
    const displayValues = curves.series(column);
    const values = displayValues.map((value, index) => (value === null ? null : value + below[index]));
    below = below.map((value, index) => values[index] ?? value);
    lines.push({ ...PHASES[column], values, displayValues });
  }
  const stepNote = curves.step > 1 ? ` Each bar is the mean of ${curves.step} rounds.` : "";
  return html`<${Chart}
    title=${curves.measuredBy(parts[0]).size > 1 ? "Time per round, mean over peers" : "Time per round"}
    description=${`Time spent training, waiting for models and averaging them.${stepNote}`}
    file=${fileName(run, "times-by-round")}
    x=${{ label: "round", values: curves.rounds(), end: axisEnd(run, curves) }}
    y=${{ format: duration }}
    lines=${lines}
    bars
    now=${round + 1}
    version=${run.metricsVersion}
  />`;
}
