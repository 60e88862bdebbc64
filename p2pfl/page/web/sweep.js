// Compares the runs of a sweep while they are in progress: their curves, their progress and the remaining time.

import { Chart } from "./chart.js";
import { seriesStyle } from "./colors.js";
import { html, useMemo, useRef, useState } from "./lib/preact.js";
import { SaveButtons } from "./save.js";
import { compare, SortableHeader } from "./sorting.js";
import { capitalize, count, duration, formatNumber, percent, stateForCsv, stateLabel } from "./format.js";

const MAX_LINES = 12;
const INITIAL_ROWS = 30; // number of runs listed until the user expands the table

/**
 * The progress, chart and table of a sweep.
 *
 * `sweep` is the result of `Site.sweep` in p2pfl/page/server.py. `linked` means that each run has a page to link to.
 */
export function Sweep({ sweep, linked = true }) {
  const { title, done, total, left_s, runs, absent = [], warnings, quantity, unranked } = sweep;
  const isComplete = absent.length === 0;
  const measure = {
    key: sweep.measure, // of the final value in a run
    name: sweep.metric === "accuracy" ? quantity.heading : quantity.name,
    format: quantity.is_percent ? percent : formatNumber,
    isFraction: quantity.is_percent,
    sign: quantity.is_higher_better ? 1 : -1,
    canRank: !unranked,
    unranked,
    isLogarithmic: quantity.is_logarithmic,
  };
  const groups = useMemo(() => groupRunsBySettings(runs, measure), [sweep]);
  const failed = runs.filter((run) => run.error);
  const left = left_s == null ? "" : `, about ${duration(Math.ceil(left_s))} left`;
  return html`
    ${
      done < total &&
      html`<div class="progress">
        <p><span role="status">${done} of ${total.toLocaleString("en")} runs finished</span>${left}</p>
        <progress max=${total} value=${done} aria-label="Finished runs"></progress>
      </div>`
    }
    ${
      done >= total &&
      html`<p class="meaning">
        ${summarizeSweep(groups, measure, isComplete)}${summarizeOwn(groups, measure, isComplete)}
      </p>`
    }
    ${absent.map((line) => html`<p class="meaning absent"><bdi>${line}</bdi></p>`)}
    ${warnings && html`<p class="meaning warnings"><bdi>${warnings}</bdi></p>`}
    <div class="charts">
      <${Curves} title=${title} groups=${groups} compared=${sweep.compared} measure=${measure} />
    </div>
    ${failed.length > 0 && html`<${FailedRuns} runs=${failed} />`}
    <${Runs} title=${title} runs=${runs} measure=${measure} linked=${linked} />
  `;
}

const isSeed = (setting) => setting.endsWith("seed");

/** Group items by key into a Map, preserving their order. */
function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}

/**
 * Group the runs that differ only in their seeds, best first.
 *
 * A group is {label, runs, seeds, failed, isIntact, last, rounding, curve}. `last` is the mean of `seeds` runs. It
 * omits the `failed` runs, and runs without a value. A group is intact unless a run has ended without a value.
 */
function groupRunsBySettings(runs, { key, sign, canRank }) {
  const labelOf = (run) => {
    const settings = Object.entries(run.settings ?? {}).filter(([name]) => !isSeed(name));
    const values = settings.map(([name, value]) => (settings.length === 1 ? value : `${name} ${value}`));
    return values.join(", ") || (run.settings ? "all seeds" : run.label);
  };
  const groups = [...groupBy(runs, labelOf)].map(([label, groupRuns]) => {
    const curves = groupRuns.filter((run) => !run.error && run.curve?.length).map((run) => run.curve);
    const failed = groupRuns.filter((run) => run.error).length;
    const curve = meanCurve(curves);
    const scored = groupRuns.filter((run) => run.state !== "finished" || run[key] != null);
    const counted = scored.filter((run) => !run.error && (run.curve?.length || run[key] != null));
    const isIntact = !failed && scored.length === groupRuns.length;
    const last = counted.length ? (finalMean(scored, key) ?? [...curve.values()].at(-1) ?? null) : null;
    const rounding = Math.max(...groupRuns.map((run) => run.rounding ?? 0));
    return { label, runs: groupRuns, seeds: counted.length, failed, isIntact, curve, last, rounding };
  });
  const rank = ({ last }) => (last === null ? Infinity : -sign * last);
  return canRank ? groups.sort((a, b) => rank(a) - rank(b)) : groups;
}

/** Return the mean final score of the runs that did not fail, or null unless all of them have finished with one. */
function finalMean(runs, key) {
  const counted = runs.filter((run) => !run.error);
  if (!counted.length || counted.some((run) => run.state !== "finished" || run[key] == null)) return null;
  return counted.reduce((sum, run) => sum + run[key], 0) / counted.length;
}

/** Average the non-empty curves by round, up to the last round that all of them have reached. */
function meanCurve(curves) {
  const end = Math.min(...curves.map((curve) => curve.at(-1)[0]));
  const sums = new Map();
  for (const [round, value] of curves.flat()) {
    if (round > end || !Number.isFinite(value)) continue;
    const [sum, count] = sums.get(round) ?? [0, 0];
    sums.set(round, [sum + value, count + 1]);
  }
  return new Map([...sums].sort(([a], [b]) => a - b).map(([round, [sum, count]]) => [round, sum / count]));
}

/** Describe what a group's mean covers, such as "2 seeds, 1 failed" (see `RunGroup.sample_size`). */
const sampleSize = ({ seeds, failed }) =>
  `${seeds} ${seeds === 1 ? "seed" : "seeds"}${failed ? `, ${failed} failed` : ""}`;

function summarizeSweep(groups, { name, format, unranked }, isComplete) {
  const measured = groups.filter(({ last }) => last !== null);
  if (!measured.length) return "No run has finished with any metrics.";
  const mean = (group) => format(group.last) + (group.runs.length > 1 ? ` (mean of ${sampleSize(group)})` : "");
  const best = measured.find(({ isIntact }) => isIntact) ?? measured[0]; // as in `eligible_groups` of the analysis
  if (measured.length === 1) {
    return `The final mean ${name}${groups.length > 1 ? ` of ${best.label}` : ""} is ${mean(best)}.`;
  }
  if (unranked) return `No setting is best, because ${unranked}.`;
  const isTied = (group) => Math.abs(group.last - best.last) <= Math.max(group.rounding, best.rounding);
  const tied = measured.filter((group) => isTied(group) && group.isIntact === best.isIntact);
  const result = `with ${/^[aeiou]/.test(name) ? "an" : "a"} ${name} of ${mean(best)}`;
  const subject = isComplete ? "The" : "Among the runs with a result, the";
  if (tied.length === measured.length) return `${subject} settings all tie, ${result}.`;
  const leaders = tied.map(({ label }) => label).join(" and ");
  const verb = tied.length > 1 ? "settings are" : "setting is";
  const [first, worst] = [measured[0], measured.at(-1)];
  const remark =
    first === best
      ? `The worst is ${worst.label}, with ${mean(worst)}.`
      : `${first.label} has ${mean(first)}, but does not count because some of its runs have no result.`;
  return `${subject} best ${verb} ${leaders}, ${result}. ${remark}`;
}

function summarizeOwn(groups, { format, sign }, isComplete) {
  const scores = groups.map(({ label, runs }) => ({ label, own: finalMean(runs, "own") }));
  const ranked = scores.filter(({ own }) => own !== null).sort((a, b) => sign * (b.own - a.own));
  if (ranked.length < 2) return "";
  const best = isComplete ? "best" : "best of them";
  return ` On the clients' own test data, the ${best} is ${ranked[0].label}, with ${format(ranked[0].own)}.`;
}

/** Compare two labels: numbers come first, by value, followed by the other labels in string order. */
function compareLabels(first, second) {
  const [a, b] = [Number(first), Number(second)];
  if (Number.isNaN(a) !== Number.isNaN(b)) return Number.isNaN(a) ? 1 : -1;
  return a - b || (first < second ? -1 : 1);
}

/** A chart with one line for each combination of the compared settings. */
function Curves({ title, groups, compared = "", measure }) {
  const lineIndices = useRef(new Map()); // index by label, so that a line keeps its color when the ranking changes
  const measured = groups.filter(({ curve }) => curve.size);
  const shown = measured.slice(0, MAX_LINES);
  if (!shown.length) return null;
  const labels = groups.map(({ label }) => label).sort(compareLabels); // same color order as the figures of a report
  for (const label of labels) {
    if (!lineIndices.current.has(label)) lineIndices.current.set(label, lineIndices.current.size);
  }
  const lineIndex = ({ label }) => lineIndices.current.get(label);
  shown.sort((a, b) => lineIndex(a) - lineIndex(b));
  const rounds = [...new Set(shown.flatMap(({ curve }) => [...curve.keys()]))].sort((a, b) => a - b);
  const sizesDiffer = new Set(shown.map(sampleSize)).size > 1;
  const lines = shown.map((group) => ({
    label: sizesDiffer ? `${group.label} (${sampleSize(group)})` : group.label,
    values: rounds.map((round) => group.curve.get(round) ?? null),
    ...seriesStyle(lineIndex(group)),
  }));
  const end = Math.max(...groups.flatMap(({ runs }) => runs.map((run) => run.rounds ?? 0)));
  const size = sizesDiffer ? "its seeds" : sampleSize(shown[0]);
  const seeds = groups.some(({ runs }) => runs.length > 1) ? ` Each line is the mean of ${size}.` : "";
  const selection = `The ${measure.canRank ? "best" : "first"} ${shown.length} of ${groups.length}`;
  const limitNote = measured.length > shown.length ? ` ${selection} are shown.` : "";
  const log = measure.isLogarithmic && shown.every(({ curve }) => Math.min(...curve.values()) > 0);
  const varied = compared.split(", ").filter((setting) => setting && !isSeed(setting));
  return html`<${Chart}
    title=${capitalize(varied.length ? `${measure.name} by ${varied.join(" and ")}` : measure.name)}
    description=${`The ${measure.name} in each round of a run.${seeds}${limitNote}`}
    file=${`${title}-curves`}
    x=${{ label: "round", values: rounds.map((round) => round + 1), end }}
    y=${{ format: measure.format, isFraction: measure.isFraction, log }}
    lines=${lines}
    spanGaps
    version=${groups}
  />`;
}

function FailedRuns({ runs }) {
  const causes = groupBy(runs, (run) => run.error);
  return html`<div class="failed" role="group" aria-label="Failed runs">
    <h3>${capitalize(count(runs.length, "run"))} failed</h3>
    <ul>
      ${[...causes].map(
        ([error, affected]) =>
          html`<li>
            <bdi>${affected[0].label}</bdi>
            ${affected.length > 1 && ` and ${count(affected.length - 1, "other")}`}: ${error}
          </li>`,
      )}
    </ul>
  </div>`;
}

/** A sortable table of all runs of a sweep. */
function Runs({ title, runs, measure, linked }) {
  const [{ by, descending }, sortBy] = useState({
    by: measure.canRank ? "reached" : null,
    descending: measure.canRank && measure.sign > 0,
  });
  const [expanded, setExpanded] = useState(false);
  const settings = [...new Set(runs.flatMap((run) => Object.keys(run.settings ?? {})))];
  const columns = [
    ...(settings.length
      ? settings.map((key) => ({ id: `of ${key}`, name: key, value: (run) => run.settings?.[key] ?? "" }))
      : [{ id: "run", name: "run", value: (run) => run.label }]),
    {
      id: "reached",
      name: measure.name,
      format: measure.format,
      value: (run) => run[measure.key] ?? run.curve?.at(-1)?.[1] ?? null,
    },
    ...(runs.some((run) => run.own != null)
      ? [{ id: "own", name: "on own test data", format: measure.format, value: (run) => run.own ?? null }]
      : []),
    { id: "round", name: "round", format: String, value: (run) => run.round ?? 0 },
    {
      id: "state",
      name: "state",
      value: (run) => (run.error ? "failed" : stateLabel(run.state)),
      csvValue: (run) => (run.error ? "failed" : stateForCsv(run.state)),
    },
  ];
  const sortColumn = columns.find(({ id }) => id === by) ?? columns[0];
  const rows = runs.toSorted((a, b) => compare(sortColumn.value(a), sortColumn.value(b), descending));
  const hasMore = rows.length > INITIAL_ROWS && !expanded;
  const table = () => [
    [...columns.map(({ name }) => name), "error"],
    rows.map((run) => [...columns.map(({ value, csvValue = value }) => csvValue(run)), run.error]),
  ];
  const renderFirstCell = (run, text) =>
    linked && run.id
      ? html`<a href="#runs/${encodeURIComponent(run.id)}"><bdi>${text}</bdi></a>`
      : html`<bdi>${text}</bdi>`;
  return html`
    <div class="head">
      <h3>All runs</h3>
      <${SaveButtons} name=${`${title}-runs`} subject="the table of runs" table=${table} />
    </div>
    <div class="scrolls" tabindex="0" role="region" aria-label="Table of runs">
      <table class="peers">
        <${SortableHeader} columns=${columns} by=${sortColumn.id} descending=${descending} sort=${sortBy} />
        <tbody>
          ${rows.slice(0, expanded ? rows.length : INITIAL_ROWS).map(
            (run) =>
              html`<tr key=${run.id || run.label}>
                ${columns.map(({ value, format }, index) => {
                  const shown = format ? format(value(run)) : String(value(run));
                  return index
                    ? html`<td class=${format ? "number" : ""}>${shown}</td>`
                    : html`<th scope="row">${renderFirstCell(run, shown)}</th>`;
                })}
              </tr>`,
          )}
        </tbody>
      </table>
    </div>
    ${hasMore &&
    html`<button onClick=${() => setExpanded(true)}>Show all ${rows.length.toLocaleString("en")} runs</button>`}
  `;
}
