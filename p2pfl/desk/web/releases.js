// The "Release log" tab: the released data and its recipients, the privacy budgets, and controls to stop releases.

import { html, useState } from "../lib/preact.js";
import { ConfirmButton } from "../action_state.js";
import { csv, download } from "../save.js";
import { capitalize, count, formatTime } from "../format.js";
import { Budget as Bar } from "./budget.js";

const COLLAPSED_COUNT = 10; // items displayed per list until the user expands it
const MODEL_KINDS = new Set(["training", "run", "model"]); // the kinds of release that noise can protect
const asSentence = (text) => capitalize(/[.?!]$/.test(text) ? text : `${text}.`);

/** Displays the tab. `state` comes from ReleasesTab.state, and `act(action, payload)` runs one of its actions. */
export function ReleaseLog({ state, act }) {
  const [feedback, setFeedback] = useState({});
  if (state.trouble) return html`<p class="wrong" role="alert">${asSentence(state.trouble)}</p>`;
  if (!state.left) return html`<p role="status">Loading the release log …</p>`;
  const { running, left, more, kept, budgets } = state;
  const runAction = async (action, payload) => {
    try {
      const { told } = await act(action, payload);
      setFeedback({ told });
    } catch (error) {
      setFeedback({ wrong: error.message });
      throw error;
    }
  };
  return html`
    <div class="left">
      <p class="lead">
        ${headline(left.filter(({ kind }) => kind !== "description").length + more, left.length, running.length)}
      </p>
      <p role="status" class=${feedback.told ? "note" : ""}>${feedback.told && asSentence(feedback.told)}</p>
      ${feedback.wrong && html`<p class="wrong" role="alert">${asSentence(feedback.wrong)}</p>`}
      ${running.length > 0 && html`<${Running} running=${running} runAction=${runAction} />`}
      ${left.length > 0 &&
      html`<${Releases} left=${left} more=${more} running=${running} act=${act} runAction=${runAction} />`}
      ${kept.length > 0 &&
      html`
        <section aria-labelledby="kept">
          <h3 id="kept">Requests without releases</h3>
          <${ExpandableList} items=${kept} renderItem=${(text) => html`<li>${text}.</li>`} />
        </section>
      `}
      ${budgets.length > 0 && html`<${Budgets} budgets=${budgets} runAction=${runAction} />`}
    </div>
  `;
}

function headline(numReleases, numListed, running) {
  const runningNote = running
    ? ` ${capitalize(count(running, "training run"))} for other members ${running === 1 ? "is" : "are"} in progress.`
    : "";
  if (!numListed) return `This machine has not released any data yet.${runningNote}`;
  if (!numReleases) return `This machine has released only descriptions of your data.${runningNote}`;
  const times = count(numReleases, "time");
  return `Models or statistics were released ${times}. The raw data stayed on this machine.${runningNote}`;
}

function Running({ running, runAction }) {
  return html`
    <section aria-labelledby="running">
      <h3 id="running">Running now</h3>
      <ul class="cards">
        ${running.map(
          ({ id, what, round, rounds }) => html`
            <li key=${id}>
              <p>${what}: round ${round} of ${rounds}.</p>
              <progress aria-label="Completed rounds" max=${rounds} value=${round} />
              <${RevokeButton} id=${id} runAction=${runAction} />
            </li>
          `,
        )}
      </ul>
    </section>
  `;
}

/** Displays a button that revokes the approval of a request. */
function RevokeButton({ id, runAction }) {
  return html`
    <${ConfirmButton} name="Stop this training" confirmLabel="Yes, stop it" act=${() => runAction("revoke", { id })}>
      Nothing is released for this request from the next round on. Earlier releases cannot be recalled.
    <//>
  `;
}

function Releases({ left, more, running, act, runAction }) {
  const [errorText, setErrorText] = useState(null);
  const save = async () => {
    try {
      const { header, rows } = await act("all");
      download("what-has-left.csv", csv(header, rows), "text/csv;charset=utf-8");
      setErrorText(null);
    } catch (error) {
      setErrorText(error.message);
    }
  };
  const runningIds = new Set(running.map(({ id }) => id)); // these already have a stop button above
  const renderItem = ({ id, kind, what, to, hidden, notes, epsilon, first, last, open }) => html`
    <li key=${`${kind} ${id} ${what} ${first}`}>
      <h4>${capitalize(what)}</h4>
      <dl>
        <div><dt>Recipients</dt><dd>${to}</dd></div>
        <div><dt>When</dt><dd>${formatPeriod(first, last)}</dd></div>
        <div>
          <dt>Protection</dt>
          <dd class=${epsilon === null && MODEL_KINDS.has(kind) ? "unprotected" : ""}>${capitalize(hidden)}</dd>
        </div>
        ${notes.length > 0 && html`<div><dt>Notes</dt><dd>${notes.map(asSentence).join(" ")}</dd></div>`}
      </dl>
      ${open && !runningIds.has(id) && html`<${RevokeButton} id=${id} runAction=${runAction} />`}
    </li>
  `;
  return html`
    <section aria-labelledby="gone">
      <h3 id="gone">Released so far</h3>
      <${ExpandableList} items=${left} renderItem=${renderItem} kind="gone" />
      <div class="actions">
        <button type="button" onClick=${save}>Save all as CSV</button>
        ${more > 0 && html`<span class="soft">${more.toLocaleString("en")} older entries are only in the file.</span>`}
      </div>
      ${errorText && html`<p class="wrong" role="alert">${asSentence(errorText)}</p>`}
    </section>
  `;
}

function formatPeriod(first, last) {
  const [start, end] = [formatTime(first), formatTime(last)];
  return start === end ? start : `${start} to ${end}`;
}

function Budgets({ budgets, runAction }) {
  return html`
    <section aria-labelledby="budgets">
      <h3 id="budgets">Remaining budgets</h3>
      <p class="soft">
        Each training run reveals a little about every row. Your machine therefore tracks all releases and stops at your
        limits.
      </p>
      <ul class="budgets">
        ${budgets.map(
          (budget, index) =>
            html`<${Budget} key=${budget.data} id="budget-${index}" ...${budget} runAction=${runAction} />`,
        )}
      </ul>
    </section>
  `;
}

function Budget({
  id, data, name, bars, epsilon, limit, delta, meaning, unprotected, shared, peers, published, runAction,
}) {
  return html`
    <li>
      <h4>${name}</h4>
      ${bars.map((bar) => html`<${Bar} key=${bar.title} ...${bar} />`)}
      ${!bars.length && html`<p>No models may be released from this dataset.</p>`}
      ${meaning && html`<p>Based on the releases so far, ${meaning}.</p>`}
      ${unprotected > 0 &&
      html`<p class="note">
        Models from ${count(unprotected, "training run")} were released without noise and can reveal individual rows.
      </p>`}
      ${shared && html`<p class="soft">${asSentence(shared)}</p>`}
      <details>
        <summary>Change the budget, or stop sharing</summary>
        <p class="soft">Spent so far: epsilon ${epsilon.toFixed(2)} of ${limit}, at delta ${delta}.</p>
        <${Limit} id="${id}-limit" data=${data} name=${name} limit=${limit} runAction=${runAction} />
        ${peers.length > 0 && html`<${Peers} peers=${peers} />`}
        ${published.map(
          (dataset) => html`
            <${ConfirmButton} key=${dataset} name="Stop sharing ${dataset}" confirmLabel="Yes, stop sharing it"
              act=${() => runAction("withdraw", { name: dataset })}>
              Other members will no longer be able to find or request ${dataset}. Earlier releases cannot be recalled.
            <//>
          `,
        )}
      </details>
    </li>
  `;
}

function Limit({ id, data, name, limit, runAction }) {
  const [input, setInput] = useState(String(limit));
  const [busy, setBusy] = useState(false);
  const submit = async (event) => {
    event.preventDefault();
    setBusy(true);
    await runAction("limit", { data, name, epsilon: input }).catch(() => {});
    setBusy(false);
  };
  return html`
    <form class="fields" onSubmit=${submit}>
      <label for=${id}>Limit of the privacy budget for ${name}</label>
      <div class="actions">
        <input id=${id} inputmode="decimal" autocomplete="off" size="6" value=${input}
          aria-describedby="${id}-help" onInput=${(event) => setInput(event.target.value)} />
        <button disabled=${busy}>Change the limit</button>
      </div>
      <span class="help" id="${id}-help">
        A budget of 1 is strong protection, and 8 is weak. Training stops before it exceeds the limit.
      </span>
    </form>
  `;
}

function Peers({ peers }) {
  return html`
    <table>
      <caption>Privacy loss (epsilon) per recipient</caption>
      <tbody>
        ${peers.map(
          ({ peer, name, epsilon, limit }) => html`
            <tr key=${peer}>
              <th scope="row">${name}</th>
              <td class="number">${epsilon.toFixed(2)}${limit === null ? "" : ` of ${limit}`}</td>
            </tr>
          `,
        )}
      </tbody>
    </table>
  `;
}

/** Displays the first few items of a list, with a button that shows the rest. `renderItem` returns an <li>. */
function ExpandableList({ items, renderItem, kind = "" }) {
  const [isExpanded, setExpanded] = useState(false);
  return html`
    <ul class=${kind}>${(isExpanded ? items : items.slice(0, COLLAPSED_COUNT)).map(renderItem)}</ul>
    ${items.length > COLLAPSED_COUNT &&
    html`<button type="button" class="plain" aria-expanded=${isExpanded} onClick=${() => setExpanded(!isExpanded)}>
      ${isExpanded ? "Show fewer" : `Show ${(items.length - COLLAPSED_COUNT).toLocaleString("en")} more`}
    </button>`}
  `;
}
