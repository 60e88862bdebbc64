// The console for managing networks and data (p2pfl/desk/desk.py). Each tab has its own address, #desk/NAME.

import { html } from "../lib/preact.js";
import { Section } from "../section.js";
import { post } from "../store.js";
import { Learn } from "./learn.js";
import { ReleaseLog } from "./releases.js";
import { People } from "./people.js";
import { Publish } from "./publish.js";
import { Requests } from "./requests.js";

export const TABS = {
  requests: { name: "Requests", view: Requests },
  publish: { name: "Your data", view: Publish },
  left: { name: "Release log", view: ReleaseLog },
  learn: { name: "Learn from others", view: Learn },
  people: { name: "Networks and people", view: People },
};

/** Displays the tab named `shown`. `state` holds the state of each tab by name, or is null until it has loaded. */
export function Desk({ state, shown }) {
  if (!(shown in TABS)) shown = "requests";
  const { name, view: View } = TABS[shown];
  const act = (action, payload) => post(`desk/${shown}/${action}`, payload);
  const tabState = state?.[shown];
  return html`
    <nav class="parts whole" aria-label="Console">
      ${Object.entries(TABS).map(
        ([id, part]) => html`
          <a href="#desk/${id}" aria-current=${part.name === name ? "page" : null}>${part.name}</a>
        `,
      )}
    </nav>
    ${!state && html`<p class="whole soft" role="status">Loading the console …</p>`}
    ${
      state &&
      html`<${Section} key=${name} id="now" name=${name} whole>
        ${
          tabState.error
            ? html`<p class="wrong" role="alert">${tabState.error}</p>`
            : html`<${View} state=${tabState} desk=${state} act=${act} />`
        }
      <//>`
    }
  `;
}
