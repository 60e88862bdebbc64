// Lets the owner choose a policy preset and a privacy budget, each explained in plain language.

import { html } from "../lib/preact.js";
import { RadioOption } from "./publish_columns.js";

/** Displays the policy step. `policies` comes from the tab's state, and `set` updates the `draft`. */
export function Policies({ policies, draft, set }) {
  const chosen = policies.find(({ name }) => name === draft.policy);
  return html`
    <${PolicyCards} policies=${policies} now=${draft.policy} choose=${(policy) => set({ policy })} />
    ${chosen?.budget &&
    html`<${Budget} budgets=${draft.reading.budgets} now=${draft.budget} choose=${(budget) => set({ budget })} />`}
  `;
}

export function PolicyCards({ policies, now, choose, name = "policy" }) {
  return html`
    <fieldset>
      <legend class="unseen">Policy</legend>
      <p class="soft">You are only asked before each training run if the policy requires manual approval.</p>
      <ul class="policies">
        ${policies.map(
          ({ name: value, title, summary, sentences, recommended }) => html`
            <li key=${value} class=${value === now ? "chosen" : ""}>
              <${RadioOption} name=${name} now=${now} value=${value} choose=${choose}>
                <strong>${title}</strong>${recommended && html` <small>recommended</small>`}
                <span class="summary">${summary}</span>
              <//>
              <details>
                <summary>Full policy</summary>
                <ul>${sentences.map((sentence) => html`<li>${sentence}</li>`)}</ul>
              </details>
            </li>
          `,
        )}
      </ul>
    </fieldset>
  `;
}

/** Displays a slider for the privacy budget. `now` is the selected epsilon, or null to keep the current one. */
function Budget({ budgets: { current, choices }, now, choose }) {
  const index = choices.findIndex(([epsilon]) => epsilon === (now ?? current));
  const [epsilon, meaning] = choices[index];
  return html`
    <details class="fields">
      <summary>Limit how much all training runs combined may reveal</summary>
      <label>
        How much may they reveal about one row or picture?
        <span class="ends">
          <span>less</span>
          <input
            type="range"
            min="0"
            max=${choices.length - 1}
            value=${index}
            aria-valuetext="privacy budget ${epsilon}"
            onInput=${(event) => choose(choices[event.target.value][0])}
          />
          <span>more</span>
        </span>
        <span class="help">
          A larger budget gives more accurate models. ${meaning} <small>Privacy budget (epsilon): ${epsilon}</small>
        </span>
      </label>
    </details>
  `;
}
