// Shows the metrics and state of one peer, as a panel next to the network graph or as text.

import { html } from "./lib/preact.js";
import { ClassHistogram, runClasses } from "./class_distribution.js";
import { measureOf, peerScores } from "./measure.js";
import { bytes, capitalize, duration, peerName, stateLabel } from "./format.js";

/** A panel with the metrics, class distribution and neighbors of the selected peer. */
export function PeerDetails({ run, round, peer, replayed, choosePeer, close }) {
  const facts = run.peers[peer];
  const measure = measureOf(run);
  const score = peerScores(run, measure, round, replayed)[peer];
  const meanValue = (column) => run.meansAt(column, round)[peer];
  const alone = run.facts.results?.alone_by_peer?.[peer];
  const neighbors = neighborsOf(run, peer, round);
  const rows = [
    [capitalize(measure.name), Number.isNaN(score) ? null : measure.format(score)],
    ["Link", (!replayed && facts.link) || null],
    ["Trained alone", alone == null ? null : measure.format(alone)],
    ["Training time per round", formatOrNull(meanValue("train_s"), duration)],
    ["Waiting time per round", formatOrNull(meanValue("wait_s"), duration)],
    ["Data sent per round", formatOrNull(meanValue("bytes_sent"), bytes)],
  ].filter(([, text]) => text !== null);
  return html`
    <h3><bdi>${peerName(run, peer)}</bdi> ${facts.me && html`<small>(serves this page)</small>`}</h3>
    <p>${describeState(run, peer, replayed, round)}</p>
    ${facts.trouble && !replayed && html`<p class="trouble">${describeProblem(run, peer)}</p>`}
    <dl class="facts">${rows.map(([name, text]) => html`<div><dt>${name}</dt><dd>${text}</dd></div>`)}</dl>
    ${facts.classes &&
    html`
      <p class="soft">Training samples by class</p>
      <${ClassHistogram} classes=${facts.classes} all=${runClasses(run)} />
    `}
    ${run.facts.kind === "peer" &&
    !facts.me &&
    html`<p class="soft">This peer’s test metrics are only available on its own page.</p>`}
    <p class="soft">${neighbors.length ? "Exchanges models with" : "No neighbors in this round"}</p>
    <p class="neighbors">
      ${neighbors
        .slice(0, 12)
        .map((other) => html`<button onClick=${() => choosePeer(other)}><bdi>${peerName(run, other)}</bdi></button>`)}
      ${neighbors.length > 12 && html`<span>and ${neighbors.length - 12} others</span>`}
    </p>
    <button class="plain" onClick=${close}>Close</button>
  `;
}

/** Return a sentence that names a peer and explains why it is slow, offline or isolated. */
export function describeProblem(run, index) {
  const { trouble } = run.peers[index];
  const name = peerName(run, index);
  return `${trouble.startsWith(name) ? "" : `${name}: `}${trouble}${/[.!?]$/.test(trouble) ? "" : "."}`;
}

const formatOrNull = (value, format) => (Number.isNaN(value) ? null : format(value));

function neighborsOf(run, peer, round) {
  const edges = run.edgesAt(round).filter((edge) => edge.includes(peer));
  return edges.map(([a, b]) => (a === peer ? b : a)).sort((a, b) => a - b);
}

function describeState(run, index, replayed, round) {
  if (replayed) return `After round ${round + 1}.`;
  const { state, round: peerRound } = run.peers[index];
  if (!state) return "";
  const roundSuffix =
    Number.isFinite(peerRound) && ["training", "gathering", "mixing"].includes(state)
      ? ` in round ${peerRound + 1}`
      : "";
  return `${capitalize(stateLabel(state))}${roundSuffix}.`;
}

/** Return a short description of a peer's state and test metric, for tooltips and screen readers. */
export function describePeer(run, index, round, replayed) {
  const measure = measureOf(run);
  const value = run.valuesAt(measure.column, round)[index];
  const { trouble } = run.peers[index];
  const parts = [
    `${peerName(run, index)}.`,
    describeState(run, index, replayed, round),
    Number.isNaN(value) ? "" : `${capitalize(measure.name)} ${measure.format(value)}.`,
    trouble && !replayed ? describeProblem(run, index) : "",
  ];
  return parts.filter(Boolean).join(" ");
}
