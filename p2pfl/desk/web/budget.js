import { html } from "../lib/preact.js";

/**
 * Displays the usage of a budget as a bar and as text.
 *
 * @param {string} title The name of the budget.
 * @param {string} text A text version of the bar.
 * @param {number} before The amount spent so far.
 * @param {number} after The amount spent including the displayed request. Defaults to `before`.
 * @param {number} allowed The limit of the budget.
 */
export function Budget({ title, text, before, after = before, allowed }) {
  const total = Math.max(after, allowed) || 1;
  const width = (amount) => ({ width: `${(100 * amount) / total}%` });
  return html`
    <div class="budget">
      <h4>${title}</h4>
      <div class="bar" data-over=${after > allowed} aria-hidden="true">
        <span class="spent" style=${width(before)} />
        <span class="taken" style=${width(after - before)} />
      </div>
      <p>${text}</p>
    </div>
  `;
}
