// The input form for a model that was trained on a table, with one field per column.

import { html, useEffect, useState } from "./lib/preact.js";
import { formatNumber } from "./format.js";

const MAX_DEVIATION = 3; // in standard deviations from the mean; a declared range spans 2 to each side

/**
 * The input form for one table row.
 *
 * `spec` describes the model's input, and `submit` sends a query. `answer` is the last reply, with `problems` and
 * `deviations` by field name, and the `row` of a test sample.
 * `subject` is the noun for a row, such as "patient".
 */
export function RowInput({ spec, submit, answer, subject }) {
  const [query, setQuery] = useState(() => (spec.examples ? { example: INITIAL_EXAMPLE } : { row: defaultRow(spec) }));
  useEffect(() => submit(query), [query]);
  const row = query.row ?? answer?.row ?? defaultRow(spec);
  const problems = answer?.problems ?? {};
  return html`
    <form class="question row" onSubmit=${(event) => event.preventDefault()}>
      ${spec.examples && html`
        <p class="whole">
          Edit any value, or${" "}
          <button type="button" onClick=${() => setQuery(nextExample)}>Load another ${subject}</button>
        </p>
      `}
      ${spec.fields.map((field, index) => html`
        <${Field} key=${field.name} id="try-${index}" field=${field} value=${row[field.name]}
          problem=${problems[field.name]} deviation=${answer?.deviations?.[field.name]}
          set=${(value) => setQuery({ row: { ...row, [field.name]: value } })} />
      `)}
    </form>
  `;
}

const INITIAL_EXAMPLE = 4; // selects an initial patient for whom the models are fairly confident
const nextExample = ({ example }) => ({ example: example ? example + 1 : Math.floor(Math.random() * 1e6) });

function Field({ id, field, value, problem, deviation = 0, set }) {
  const isUnusual = "std" in field && Math.abs(deviation) > ("low" in field ? 2 : MAX_DEVIATION);
  const warning = `Unusually ${deviation > 0 ? "high" : "low"}: ${rangeHint(field)}`;
  const hint = isUnusual ? warning : rangeHint(field);
  const shared = {
    id,
    value,
    "aria-invalid": Boolean(problem),
    "aria-describedby": problem || hint ? `${id}-hint` : null,
  };
  return html`
    <div class="field">
      <label for=${id}>${field.name}${field.unit && html` <span class="soft">(${field.unit})</span>`}</label>
      ${"std" in field || "text" in field
        ? html`<input ...${shared} type="text" inputmode=${"text" in field ? "text" : "decimal"} autocomplete="off"
            onInput=${(event) => set(event.target.value)} />`
        : html`<select ...${shared} onChange=${(event) => set(event.target.value)}>
            <option value="">unknown</option>
            ${fieldChoices(field).map(([value, text]) => html`<option value=${value}>${text}</option>`)}
          </select>`}
      <small id="${id}-hint" class=${problem ? "problem" : isUnusual ? "unusual" : ""}>${problem ?? hint}</small>
    </div>
  `;
}

function fieldChoices(field) {
  if ("yes" in field) return [["0", "0 (no)"], ["1", "1 (yes)"]];
  return field.values.map((value) => [value, value]);
}

const defaultRow = (spec) => Object.fromEntries(spec.fields.map((field) => [field.name, defaultValue(field)]));

/** Return the initial value of a field: the mean, the more common binary value, or the first category. */
function defaultValue(field) {
  if ("std" in field) return roundToStd(field.mean, field.std);
  if ("yes" in field) return field.yes > 0.5 ? "1" : "0";
  return field.values?.[0] ?? "";
}

function rangeHint(field) {
  if (!("std" in field)) return field.text ?? "";
  if ("low" in field) return `from ${formatNumber(field.low)} to ${formatNumber(field.high)}`;
  const { mean, std } = field;
  return `typically ${roundToStd(mean - std, std)} to ${roundToStd(mean + std, std)}`;
}

/** Format a number, rounded to the second significant digit of the standard deviation `std`. */
function roundToStd(number, std) {
  const digits = Math.min(12, Math.max(0, 1 - Math.floor(Math.log10(std))));
  return String(Number(number.toFixed(digits)));
}
