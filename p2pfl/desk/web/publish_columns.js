// Displays how a data file was parsed, and lets the owner select the target and the columns to publish.

import { html } from "../lib/preact.js";
import { capitalize, count } from "../format.js";
import { parseRange } from "./typed_numbers.js";

const USABLE_KINDS = new Set(["number", "category", "yes-no"]);

/**
 * Returns the initial column selection for a file that was just read.
 *
 * A published table starts with its published choices. If another owner publishes a similar table, its selection is
 * used so that one model fits both tables. Otherwise, the suggested columns are selected.
 */
export function defaultSelection(reading, missing) {
  if (reading.kind !== "table") return {};
  const { alike, published } = reading;
  const isUsed = ({ name, proposed }) => {
    if (published) return Object.hasOwn(published.columns, name);
    return alike ? alike.columns.includes(name) : proposed;
  };
  const columns = Object.fromEntries(
    reading.columns.map((column) => {
      const { name } = column;
      const { low, high } = publishedColumn(reading, name) ?? column;
      const used = isUsed(column);
      const values = joinValues(suggestedValues(reading, column));
      return [name, { used, low: String(low ?? ""), high: String(high ?? ""), values }];
    }),
  );
  if (published) {
    const target = Object.hasOwn(columns, published.target) ? published.target : "";
    const strategy = published.missing === "refuse" ? missing : published.missing;
    return { columns, target, amount: published.amount, missing: strategy };
  }
  const target = alike?.target ?? reading.target;
  const amount = alike?.amount ?? isRegression(reading, target);
  return { columns, target, amount, missing: alike?.missing ?? missing };
}

/** Returns the {low, high, values} with which a column is already published, or undefined. */
const publishedColumn = ({ published }, name) =>
  published && Object.hasOwn(published.columns, name) ? published.columns[name] : undefined;

/** Returns the published or suggested categories of a column. */
function suggestedValues(reading, { name, values }) {
  if (name === reading.published?.target) return values;
  return publishedColumn(reading, name)?.values ?? reading.alike?.values[name] ?? values;
}
const joinValues = (values) => values.join(values.some((value) => value.includes(",")) ? "; " : ", ");

const isRegression = (reading, name) => reading.columns.find((column) => column.name === name)?.amount ?? false;

/** Converts the column selection to the fields of `PublicationDraft` in p2pfl/desk/publishing/tab.py. */
export function columnSettings(reading, { columns, target, amount, missing }) {
  if (reading.kind !== "table") return {};
  const [ranges, values, ignore] = [{}, {}, []];
  for (const column of reading.columns) {
    const { name } = column;
    const { used, low, high, values: typed } = columns[name];
    const proposed = suggestedValues(reading, column); // these may contain the separator characters
    const listed = typed === joinValues(proposed) ? proposed : parseValues(typed);
    if (!used && name !== target) ignore.push(name);
    else if (typed.trim() && name !== target) values[name] = listed;
    else if (low.trim()) ranges[name] = parseRange(name, [low, high]);
  }
  const { kind, empty } = reading.columns.find(({ name }) => name === target);
  const hasEmptyCells = reading.columns.some((column) => column.empty > 0 && columns[column.name].used);
  const hasTask = kind === "number" || target === reading.published?.target;
  const task = hasTask ? (amount ? "regression" : "classification") : null;
  const hasStrategy = reading.alike || (reading.published && reading.published.missing !== "refuse");
  const strategy = empty ? "drop" : hasEmptyCells || hasStrategy ? missing : "refuse";
  return { target, task, ranges, values, ignore, missing: strategy };
}

const parseValues = (typed) =>
  typed
    .split(typed.includes(";") ? ";" : ",")
    .map((value) => value.trim())
    .filter(Boolean);

/** Returns a message that explains why the column selection cannot be published yet, or "" if it is valid. */
export function selectionError(reading, { columns, target }) {
  if (reading.kind !== "table") return "";
  if (!reading.columns.some(({ kind }) => USABLE_KINDS.has(kind))) {
    return "This table has no usable columns. Choose another file, or add numeric or categorical columns.";
  }
  if (!target) return "Choose the column to predict.";
  const used = reading.columns.filter(({ name }) => name !== target && columns[name].used);
  if (!used.length) return "Choose at least one input column.";
  for (const { name, kind } of reading.columns.filter(({ name }) => name === target || columns[name].used)) {
    const { low, high, values } = columns[name];
    const staysWithoutValues = !values.trim() && publishedColumn(reading, name)?.values.length === 0;
    if (kind === "category" && name !== target && parseValues(values).length < 2 && !staysWithoutValues) {
      return `Enter at least two values for ${name}.`;
    }
    try {
      parseRange(name, [low, high]);
    } catch (problem) {
      return problem.message;
    }
  }
  return "";
}

/**
 * Displays the column selection step.
 *
 * @param reading The preview of the file (see p2pfl/desk/publishing/preview.py).
 * @param choice The current selection (see defaultSelection).
 * @param choose Merges changes into the selection.
 * @param missing The strategies for empty cells, as [value, text] pairs.
 */
export function Columns({ reading, choice, choose, missing }) {
  if (reading.kind !== "table") {
    return html`<${DuplicateWarning} already=${reading.already} /><${SamplesPreview} ...${reading} />`;
  }
  const set = (name, changes) =>
    choose({ columns: { ...choice.columns, [name]: { ...choice.columns[name], ...changes } } });
  const others = reading.columns.filter(({ name }) => name !== choice.target);
  const target = reading.columns.find(({ name }) => name === choice.target);
  const empty = reading.columns.filter(
    ({ name, empty }) => empty > 0 && (name === choice.target || choice.columns[name].used),
  );
  const isListed = ({ name, proposed }) => proposed || publishedColumn(reading, name);
  const suggested = others.filter(isListed);
  const excluded = others.filter((column) => !isListed(column));
  const columnItem = (column) =>
    html`<${Column} key=${column.name} column=${column} ...${choice.columns[column.name]} set=${set}
      published=${publishedColumn(reading, column.name)} />`;
  return html`
    <${TablePreview} ...${reading} />
    <${DuplicateWarning} already=${reading.already} />
    ${
      reading.alike &&
      html`<p class="advice">
        <bdi>${reading.alike.owner}</bdi> publishes a similar table as <bdi>${reading.alike.name}</bdi>. The same
        columns are selected here, so that one model can be trained on both.
      </p>`
    }
    <div class="fields">
      <label>
        Which column should models predict?
        <select
          value=${choice.target}
          onChange=${({ target: { value } }) =>
            choose({ target: value, amount: isRegression(reading, value), classes: [] })}
        >
          ${reading.columns
            .filter(({ name, kind }) => USABLE_KINDS.has(kind) || name === choice.target)
            .map(({ name }) => html`<option value=${name}>${name}</option>`)}
        </select>
        <span class="help">For example, whether a patient is ill. Statistics queries can use any selected column.</span>
      </label>
      ${
        target?.kind === "number" &&
        html`<fieldset>
          <legend><bdi>${target.name}</bdi> is</legend>
          <${RadioOption} name="amount" now=${choice.amount} value=${true} choose=${(amount) => choose({ amount })}>
            a quantity, such as 37.5 (regression)
          <//>
          <${RadioOption} name="amount" now=${choice.amount} value=${false} choose=${(amount) => choose({ amount })}>
            a class, such as stage 1, 2 or 3 (classification)
          <//>
          ${choice.amount && html`<${Range} column=${target} ...${choice.columns[target.name]} set=${set} />`}
        </fieldset>`
      }
    </div>
    <fieldset class="columns">
      <legend>Which columns may others learn from?</legend>
      <p class="soft">
        Other members see the names, ranges and values shown here, but no rows. Enter only information that is already
        public.
      </p>
      <ul>${suggested.map(columnItem)}</ul>
    </fieldset>
    ${
      excluded.length > 0 &&
      html`<fieldset class="columns">
        <legend>Private columns</legend>
        <p class="soft">
          Other members do not even see the names of these columns. p2pfl excludes columns that can identify a person.
        </p>
        <ul>${excluded.map(columnItem)}</ul>
      </fieldset>`
    }
    ${
      empty.length > 0 &&
      html`<fieldset>
        <legend>
          Some cells are empty: ${empty.map(({ name, empty }) => `${name} (${empty.toLocaleString("en")})`).join(", ")}
        </legend>
        ${target?.empty
          ? html`<p>
              Rows without <bdi>${target.name}</bdi> cannot be used for training, so all rows with an empty cell are
              dropped.
            </p>`
          : missing.map(
              ([value, text]) => html`
                <${RadioOption} name="missing" now=${choice.missing} value=${value}
                  choose=${(missing) => choose({ missing })}>
                  ${text}
                <//>
              `,
            )}
      </fieldset>`
    }
  `;
}

/** Displays a labeled radio button, which is checked if `now` equals `value`. */
export function RadioOption({ name, now, value, choose, children }) {
  return html`
    <label class="choice">
      <input type="radio" name=${name} checked=${now === value} onChange=${() => choose(value)} />
      <span>${children}</span>
    </label>
  `;
}

function Column({ column, used, low, high, values, set, published }) {
  const { name, kind, why } = column;
  const isUsable = USABLE_KINDS.has(kind) || Boolean(published);
  const hasValues = column.values?.length > 0 || published?.values.length > 0;
  return html`
    <li>
      <label class="choice">
        <input
          type="checkbox"
          checked=${used}
          disabled=${!isUsable}
          onChange=${(event) => set(name, { used: event.target.checked })}
        />
        <span><bdi>${name}</bdi> <span class="soft">${why}</span></span>
      </label>
      ${used && kind === "number" && !hasValues &&
      html`<${Range} column=${column} low=${low} high=${high} set=${set} />`}
      ${
        used &&
        hasValues &&
        html`<label class="values">
          Others see these values
          <input
            type="text"
            autocomplete="off"
            value=${values}
            onInput=${(event) => set(name, { values: event.target.value })}
          />
        </label>`
      }
    </li>
  `;
}

function Range({ column: { name }, low, high, set }) {
  const boundInput = (bound, value) => html`
    <input
      type="text"
      inputmode="decimal"
      autocomplete="off"
      aria-label=${`${name} ${bound === "low" ? "from" : "to"}`}
      value=${value}
      onInput=${(event) => set(name, { [bound]: event.target.value.trim() })}
    />
  `;
  return html`<span class="range">from ${boundInput("low", low)} to ${boundInput("high", high)}</span>`;
}

/** Warns against publishing the same rows twice. `already` lists the names under which the data is published. */
const DuplicateWarning = ({ already }) =>
  already.length > 0 &&
  html`<p class="advice">
    This data is already published as <bdi>${already.join(", ")}</bdi>. If you publish it again, others can train on the
    same rows twice.
  </p>`;

/** Displays how a table was parsed. Its first rows are only shown on this page and are never published. */
function TablePreview({ file, rows, columns, head, notes }) {
  return html`
    <p><bdi>${file}</bdi> has ${rows.toLocaleString("en")} rows and ${count(columns.length, "column")}.</p>
    ${notes.length > 0 && html`<ul class="notes">${notes.map((note) => html`<li>${capitalize(note)}</li>`)}</ul>`}
    <details>
      <summary>Look at the first rows (only you see them)</summary>
      <div class="scrolls" tabindex="0" role="region" aria-label="First rows">
        <table class="first">
          <thead>
            <tr>${columns.map(({ name }) => html`<th scope="col"><bdi>${name}</bdi></th>`)}</tr>
          </thead>
          <tbody>
            ${head.map((row) => html`<tr>${row.map((cell) => html`<td><bdi>${cell}</bdi></td>`)}</tr>`)}
          </tbody>
        </table>
      </div>
    </details>
  `;
}

function SamplesPreview({ file, rows, notes, about, classes, pictures }) {
  return html`
    <p><bdi>${file}</bdi> has ${rows.toLocaleString("en")} samples: ${about}.</p>
    ${notes.length > 0 && html`<ul class="notes">${notes.map((note) => html`<li>${capitalize(note)}</li>`)}</ul>`}
    ${
      pictures.length > 0 &&
      html`<figure class="pictures">
        <figcaption class="soft">The first images (only you see them)</figcaption>
        ${pictures.map((picture) => html`<img src=${picture} alt="" />`)}
      </figure>`
    }
    ${
      classes.length > 0 &&
      html`<p>Models predict these classes. Other members see the class names, but only you see the counts:</p>
        <ul class="kinds">
          ${classes.map(
            ({ name, rows }) =>
              html`<li><bdi>${name}</bdi> <span class="soft">${rows.toLocaleString("en")}</span></li>`,
          )}
        </ul>`
    }
  `;
}
