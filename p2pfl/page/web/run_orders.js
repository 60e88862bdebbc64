// The buttons with which the member that has opened a run starts it, and ends it for everyone.

import { ConfirmButton, ErrorMessage, useActionState } from "./action_state.js";
import { html } from "./lib/preact.js";
import { post } from "./store.js";
import { count, names } from "./format.js";

/** The buttons for a run whose `control` is a `RunStatus` (types.py). */
export function RunOrders({ id, control: { state, ready, unready } }) {
  const [start, { busy, error }] = useActionState();
  const send = (order) => () => start(() => post(`runs/${encodeURIComponent(id)}/orders/${order}`));
  return html`
    <section id="orders" class="whole gains" aria-label="Start or end the run">
      ${state === "held" &&
      html`<p>Ready: ${count(ready.length, "peer")}. ${unready.length > 0 && `Still loading: ${names(unready)}.`}</p>
        <div class="actions"><button class="main" disabled=${busy} onClick=${send("start")}>Start</button></div>`}
      <${ConfirmButton} name="End for everyone" confirmLabel="Yes, end it" act=${send("end")}>
        Every member saves its model and stops training.
      <//>
      <${ErrorMessage} text=${error} />
    </section>
  `;
}
