// The forms with which an owner decides on a request. Each form explains the consequences before it is submitted.

import { html, useState } from "../lib/preact.js";
import { useActionState, ErrorMessage } from "../action_state.js";

const DECISIONS = {
  approve: { button: "Approve …", form: Approve },
  deny: { button: "Deny …", form: Deny },
  ask: { button: "Ask a question …", form: Ask },
  revoke: { button: "Revoke the approval …", form: Revoke },
};

/** Displays the available decisions. `decide(decision, fields)` submits a decision, and throws an Error on failure. */
export function Decide({ request, decide }) {
  const [open, setOpen] = useState("");
  const { decisions } = request;
  if (!decisions.length) return null;
  const submitterFor = (name) => async (fields) => {
    await decide(name, fields);
    setOpen("");
  };
  return html`
    <section class="decide" aria-label="Your decision">
      <h4>Your decision</h4>
      <div class="actions">
        ${decisions.map(
          (name) => html`
            <button
              key=${name}
              type="button"
              aria-expanded=${name === open}
              aria-controls="decide-${name}"
              onClick=${() => setOpen(name === open ? "" : name)}
            >
              ${DECISIONS[name].button}
            </button>
          `,
        )}
      </div>
      ${decisions.map((name) => {
        const { form: DecisionForm } = DECISIONS[name];
        return html`
          <div key=${name} id="decide-${name}" hidden=${name !== open}>
            <${DecisionForm} request=${request} submitDecision=${submitterFor(name)} />
          </div>
        `;
      })}
    </section>
  `;
}

/** A form with one submit button. It cannot be submitted again while its action is in progress. */
function Form({ button, busyLabel, send, children }) {
  const [act, { busy, error }] = useActionState();
  const submit = (event) => {
    event.preventDefault();
    act(send);
  };
  return html`
    <form class="fields" onSubmit=${submit}>
      ${children}
      <div class="actions"><button class="main" aria-disabled=${busy}>${busy ? busyLabel : button}</button></div>
      <${ErrorMessage} text=${error} />
    </form>
  `;
}

function Approve({ request, submitDecision }) {
  const [until, setUntil] = useState(request.until);
  const released = request.is_study ? "results" : "models";
  return html`
    <${Form} button="Approve it" busyLabel="Approving …" send=${() => submitDecision({ until })}>
      <p>
        The approval allows only this ${request.is_study ? "plan to be run" : "model to be trained"} on your data.
        Released ${released} cannot be recalled, but you can stop further releases at any time.
      </p>
      <label>
        Last day on which ${released} may be released
        <input type="date" required value=${until} max=${request.latest}
          onInput=${(event) => setUntil(event.target.value)} />
      </label>
    <//>
  `;
}

function Deny({ request, submitDecision }) {
  const [reason, setReason] = useState("");
  const [customReason, setCustomReason] = useState("");
  const { id, who, reasons } = request;
  return html`
    <${Form} button="Deny permanently" busyLabel="Denying …"
      send=${() => submitDecision({ text: reason || customReason })}>
      <fieldset>
        <legend>Reason for the denial (sent to ${who})</legend>
        ${[...reasons, ""].map(
          (text) => html`
            <label class="choice">
              <input type="radio" name="reason-${id}" checked=${reason === text} onChange=${() => setReason(text)} />
              ${text || "Another reason:"}
            </label>
          `,
        )}
      </fieldset>
      ${
        reason === "" &&
        html`<label>
          Your reason
          <textarea required maxlength="1000" rows="3" value=${customReason}
            onInput=${(event) => setCustomReason(event.target.value)} />
        </label>`
      }
      <p class="help">A denial is final. To try again, ${who} must send a new proposal.</p>
    <//>
  `;
}

function Ask({ request, submitDecision }) {
  const [text, setText] = useState("");
  return html`
    <${Form} button="Send the question" busyLabel="Sending …" send=${() => submitDecision({ text })}>
      <label>
        What do you want to know from ${request.who}?
        <textarea required maxlength="1000" rows="3" value=${text} onInput=${(event) => setText(event.target.value)} />
      </label>
      <p class="help">The request stays pending, and the answer will appear here.</p>
    <//>
  `;
}

function Revoke({ submitDecision }) {
  return html`
    <${Form} button="Revoke now" busyLabel="Revoking …" send=${() => submitDecision({})}>
      <p>Nothing is released for this request from the next round on. Recipients keep what they already received.</p>
    <//>
  `;
}
