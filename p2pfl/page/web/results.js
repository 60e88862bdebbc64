// Shows the results of a run: a baseline comparison, and charts of accuracy, test loss, model distance and data sent.

import { Chart } from "./chart.js";
import { seriesStyle } from "./colors.js";
import { axisEnd, curvesOf } from "./curves.js";
import { html } from "./lib/preact.js";
import { measureOf } from "./measure.js";
import { SaveButtons } from "./save.js";
import { bytes, count, fileName, formatNumber, hasEnded, memberNoun, names, percent, uniquePeerNames } from "./format.js";

const MAX_NAMED = 12; // maximum number of peers with a line each; for more, the mean and the worst are shown
const LOG_SCALE_RATIO = 1000; // ratio of largest to smallest value above which the y axis is logarithmic
const SAME_LINE_TOLERANCE = 1e-6; // peers whose values differ by less than this relative amount share one line

/** The results table and the metric charts of a run. `round` is the displayed round, and `peer` the selected peer. */
export function Results({ run, round, peer }) {
  const curves = curvesOf(run);
  const measure = measureOf(run);
  const shared = {
    run,
    peer,
    x: { label: "round", values: curves.rounds(), end: axisEnd(run, curves) },
    markers: roundMarkers(run),
    now: round + 1,
    version: run.metricsVersion,
  };
  const several = curves.measuredBy("accuracy").size > 1;
  const hasResultsOfSeveral = several && !curves.isShared("accuracy"); // shared_scores.js shows the other members'
  const overlapNote = run.facts.settings?.overlap
    ? " Except in the last round, the latest local training has not been averaged yet."
    : "";
  const isSimulation = run.facts.kind === "simulation";
  const distanceTarget = isSimulation ? "the average of all models" : "its neighbors' models, before averaging";
  const charts = [];
  if (curves.has("accuracy"))
    charts.push(
      html`<${MetricChart}
        ...${shared}
        column="accuracy"
        title=${several ? `Accuracy of the ${memberNoun(run)}s' models` : "Accuracy of the model"}
        description=${`The fraction of test samples that each ${memberNoun(run)}'s model predicts correctly.` +
        overlapNote}
        file=${fileName(run, "accuracy")}
        y=${{ format: percent, isFraction: true }}
        baselines=${baselineLines(run, measure.column === "accuracy", peer)}
        spanGaps
      />`,
    );
  if (curves.has("test_loss"))
    charts.push(
      html`<${MetricChart}
        ...${shared}
        column="test_loss"
        title="Test loss"
        description="The prediction error on the test samples. Lower is better."
        file=${fileName(run, "test-loss")}
        y=${{ format: formatNumber }}
        baselines=${baselineLines(run, measure.column === "test_loss", peer)}
        spanGaps
      />`,
    );
  if (curves.has("distance"))
    charts.push(
      html`<${MetricChart}
        ...${shared}
        column="distance"
        title=${isSimulation ? "Consensus distance" : "Neighbor distance"}
        description=${`The squared distance between each model's parameters and ${distanceTarget}.`}
        file=${fileName(run, "distance")}
        y=${{ format: formatNumber }}
      />`,
    );
  if (curves.has("bytes_sent"))
    charts.push(
      html`<${MetricChart}
        ...${shared}
        column="bytes_sent"
        title="Data sent per round"
        description=${`Each ${memberNoun(run)} sends only models, never its training data.`}
        file=${fileName(run, "bytes-sent")}
        y=${{ format: bytes }}
      />`,
    );
  if (!charts.length && !run.facts.results) return null;
  return html`<div class="results">
    <${ResultsTable} run=${run} measure=${measure} several=${hasResultsOfSeveral || !measure.higherIsBetter} />
    <div class="charts">${charts}</div>
  </div>`;
}

/** Format a fraction as a percentage with one decimal place, as `p2pfl demo` does. */
const precisePercent = (fraction) => `${(100 * fraction).toFixed(1)}\u00a0%`;

/** Return the markers for the rounds after which the run was resumed, and for its best round. */
function roundMarkers({ facts: { resumed = [], best_round: best } }) {
  const resumedLabel = resumed.length === 1 ? `resumed after round ${resumed[0]}` : "resumed";
  return [
    { label: resumedLabel, values: resumed, color: "--warn", dash: "dashed" },
    { label: `best round: ${best}`, values: best ? [best] : [], color: "--good", dash: "dotted" },
  ].filter(({ values }) => values.length);
}

/** Return the baselines of a chart: all data in one place, each peer alone, and the selected peer alone. */
function baselineLines(run, isMainMetric, chosen) {
  const { results } = run.facts;
  if (!isMainMetric || !results) return [];
  const peerLabel = chosen == null ? null : `${uniquePeerNames(run)[chosen]} alone`;
  return [
    { label: "all data in one place", value: results.pooled?.mean, color: "--ink", dash: "dashed", width: 1.5 },
    { label: `each ${memberNoun(run)} alone`, value: results.alone?.mean, color: "--soft", dash: "dotted", width: 1.5 },
    { label: peerLabel, value: results.alone_by_peer?.[chosen], color: "--accent", dash: "mixed", width: 1.5 },
  ].filter((level) => Number.isFinite(level.value));
}

/** A chart of one metric with a line per peer. For many peers, it shows the mean, the worst and the selected peer. */
function MetricChart({ run, column, peer: chosen, ...chart }) {
  const curves = curvesOf(run);
  const lines = buildLines(curves, column, uniquePeerNames(run), chosen, memberNoun(run));
  const stepNote = curves.step > 1 ? `Each point is the mean of ${curves.step} rounds.` : "";
  const description = [chart.description, stepNote, ...describeCoverage(run, curves, column)].filter(Boolean).join(" ");
  const y = { ...chart.y, log: !chart.y.isFraction && needsLogScale(lines) };
  return html`<${Chart} ...${chart} description=${description} lines=${lines} y=${y} />`;
}

/** Return the sentences that say whose values a chart lacks, and how it uses shared scores. */
function describeCoverage(run, curves, column) {
  const { kind } = run.facts;
  if (kind === "simulation" || (kind !== "peer" && !hasEnded(run.facts))) return [];
  const measured = curves.measuredBy(column);
  const missing = uniquePeerNames(run).filter((_, index) => !measured.has(index));
  const sentences = missing.length ? [`Missing records: ${names(missing)}.`] : [];
  if (curves.isShared(column)) {
    const isSummarized = measured.size > MAX_NAMED;
    sentences.push(isSummarized ? "Each peer counts with its latest shared score." : "Others share only some rounds.");
  }
  return sentences;
}

function buildLines(curves, column, labels, chosen, member) {
  const measured = curves.measuredBy(column);
  const isShared = curves.isShared(column);
  const [mean, min, max] = isShared
    ? curves.latest(column)
    : ["mean", "least", "most"].map((statistic) => curves.series(column, statistic));
  const peerLine = (peer) => ({
    label: labels[peer],
    values: curves.series(column, "mean", peer),
    hasMarkers: curves.measuredBy(`shared_${column}`).has(peer), // there may be only one point
  });
  if (measured.size > 1 && !isShared && mean.every((_, index) => max[index] - min[index] <= SAME_LINE_TOLERANCE * max[index])) {
    return [{ label: `each of ${count(measured.size, member)}`, values: mean, color: "--c0" }];
  }
  if (measured.size <= MAX_NAMED) {
    const order = [...measured].sort((a, b) => a - b);
    return order.map((peer) => ({ ...peerLine(peer), ...seriesStyle(peer), width: peer === chosen ? 4 : 2 }));
  }
  const worst = column === "accuracy" ? { label: `worst ${member}`, values: min } : { label: "highest", values: max };
  return [
    { label: `mean of ${count(measured.size, member)}`, values: mean, color: "--c0", width: 2.5, fillTo: 1 },
    { ...worst, color: "--c1", width: 1.5 },
    ...(measured.has(chosen) ? [{ ...peerLine(chosen), color: "--c2" }] : []),
  ];
}

/** Return whether the values span such a wide range that the chart needs a logarithmic scale. */
function needsLogScale(lines) {
  let [min, max] = [Infinity, 0];
  for (const { values } of lines) {
    for (const value of values) {
      if (value > 0) [min, max] = [Math.min(min, value), Math.max(max, value)];
    }
  }
  return max > LOG_SCALE_RATIO * min;
}

/** The table that `p2pfl demo` also prints: the test metric of each peer alone, together, and with pooled data. */
function ResultsTable({ run, measure, several }) {
  const { results } = run.facts;
  if (!results) return null;
  const format = measure.higherIsBetter ? precisePercent : measure.format;
  const rows = [
    [`each ${memberNoun(run)} alone`, results.alone],
    ["together", results.together],
    ["all data in one place", results.pooled],
  ].filter(([, result]) => result?.mean != null);
  if (!rows.length || (rows.length === 1 && !several)) return null;
  const values = () => [
    ["", `mean ${measure.name}`, `worst ${memberNoun(run)}`],
    rows.map(([label, { mean, worst }]) => [label, mean, worst]),
  ];
  return html`<div class="scrolls">
    <table class="reached">
      <caption>
        <div class="head">
          Results on the test samples
          <${SaveButtons} name=${fileName(run, "results")} subject="the results" table=${values} />
        </div>
      </caption>
      <thead>
        <tr>
          <td></td>
          <th scope="col" class="number">mean ${measure.name}</th>
          <th scope="col" class="number">worst ${memberNoun(run)}</th>
        </tr>
      </thead>
      <tbody>
        ${rows.map(
          ([label, { mean, worst }]) =>
            html`<tr class=${label === "together" ? "best" : ""}>
              <th scope="row">${label}</th>
              <td class="number">${format(mean)}</td>
              <td class="number">${worst == null ? "" : format(worst)}</td>
            </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}
