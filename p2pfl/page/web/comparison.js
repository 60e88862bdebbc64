// Shows each peer's class distribution and compares its model trained alone with its model trained together.

import { html } from "./lib/preact.js";
import { DotPlot } from "./dot_plot.js";
import { ClassHistogram, PositiveFraction, runClasses } from "./class_distribution.js";
import { measureOf, peerScores } from "./measure.js";
import { capitalize, memberNoun, peerName, sampleNoun } from "./format.js";

const MAX_ROWS = 12; // maximum number of peers in the table; more are shown as a dot plot
const MAX_PLOTTED = 100;
const DOT_LEGEND = html`<span class="dot-legend"><i class="dot alone" /> alone → <i class="dot" /> together</span>`;

/**
 * A table or dot plot that compares each peer's test metric when trained alone and together.
 *
 * `run` is a `Run` (store.js), and `round` is the displayed round. `heading` labels the class distribution column.
 */
export function Comparison({ run, round, replayed, heading }) {
  const measure = measureOf(run);
  const together = peerScores(run, measure, round, replayed);
  const alone = run.facts.results?.alone_by_peer ?? {};
  if (run.peers.length > MAX_ROWS) {
    const hasOwnPlot = run.facts.kind === "peer" || run.facts.members?.length; // see shared_scores.js and gains.js
    if (run.peers.length > MAX_PLOTTED || !measure.higherIsBetter || hasOwnPlot) return null;
    const columns = run.peers.map((_, index) => ({
      key: index,
      name: peerName(run, index),
      alone: alone[index],
      together: together[index],
    }));
    return html`<${DotPlot} columns=${columns} subject=${memberNoun(run)} format=${measure.format} />`;
  }
  const classes = runClasses(run);
  const hasMetric = together.some((value) => !Number.isNaN(value));
  const hasBaseline = Object.keys(alone).length > 0;
  const rows = run.peers
    .map((peer, index) => [peer, index])
    .filter(([peer, index]) => peer.classes || !Number.isNaN(together[index])); // other live peers send no metrics
  const words = run.facts.words?.classes;
  const renderClasses = (counts) => {
    if (!counts) return counts;
    if (words) return html`<${PositiveFraction} classes=${counts} words=${words} />`;
    return html`<${ClassHistogram} classes=${counts} all=${classes} />`;
  };
  if (!classes.length && !hasBaseline) return null;
  // Metrics on each member's local test samples are shown separately, further down the page.
  const testSet = run.facts.words?.example ? ` on ${sampleNoun(run)}s of all ${memberNoun(run)}s` : "";
  return html`
    <table class="comparison">
      <thead>
        <tr>
          <th scope="col">${capitalize(memberNoun(run))}</th>
          ${classes.length > 0 && html`<th scope="col">${heading}</th>`}
          ${hasMetric &&
          html`<th scope="col" class="number" colspan="2">
            ${capitalize(measure.name)}${testSet}${hasBaseline && DOT_LEGEND}
          </th>`}
        </tr>
      </thead>
      <tbody>
        ${rows.map(
          ([peer, index]) => html`
            <tr key=${index}>
              <th scope="row"><bdi class="name" title=${peerName(run, index)}>${peerName(run, index)}</bdi></th>
              ${classes.length > 0 && html`<td>${renderClasses(peer.classes)}</td>`}
              ${hasMetric &&
              html`<${GainCells} measure=${measure} alone=${alone[index]} together=${together[index]} />`}
            </tr>
          `,
        )}
      </tbody>
    </table>
  `;
}

/** Two table cells that show the change in a metric from training alone to training together, as a bar and as text. */
export function GainCells({ measure, alone, together }) {
  const position = (fraction) => ({ left: `${100 * Math.min(1, Math.max(0, fraction))}%` });
  const hasBaseline = Number.isFinite(alone);
  const line = hasBaseline && {
    left: position(Math.min(alone, together)).left,
    width: `${100 * Math.abs(together - alone)}%`,
  };
  return html`
    <td class="way-cell" aria-hidden="true">
      ${
        measure.higherIsBetter &&
        !Number.isNaN(together) &&
        html`
          <div class="way">
            ${hasBaseline &&
            html`<span class="line" style=${line} /><span class="dot alone" style=${position(alone)} />`}
            <span class="dot" style=${position(together)} />
          </div>
        `
      }
    </td>
    <td class="number change">
      ${hasBaseline && html`<span class="soft">${measure.format(alone)} → </span>`}
      <strong>${measure.format(together)}</strong>
    </td>
  `;
}
