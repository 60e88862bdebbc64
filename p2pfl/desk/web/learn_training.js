// Displays the training runs proposed from this machine: their participants, progress and trained models.

import { html, useState } from "../lib/preact.js";
import { TrySingleModel } from "../try.js";
import { capitalize } from "../format.js";
import { useActionState, ErrorMessage } from "../action_state.js";
import { ViewHeader } from "./learn_datasets.js";

const COLLAPSED_COUNT = 3; // runs listed until the user expands the list

/** Lists the proposed runs, newest first (see RunStatusPoller.trainings). `show` opens the view of a run. */
export function Trainings({ trainings, show }) {
  const [isExpanded, setExpanded] = useState(false);
  return html`
    <h3 tabindex="-1">Your training runs</h3>
    <ul class="cards trainings">
      ${trainings
        .slice(0, isExpanded ? undefined : COLLAPSED_COUNT)
        .map(({ id, name, purpose, says, questions }) => html`
          <li key=${id}>
            <h4><bdi>${name}</bdi></h4>
            ${purpose && html`<p class="soft"><bdi>${purpose}</bdi></p>`}
            <p>${says}${questions.length > 0 && html` <b>An owner has a question for you.</b>`}</p>
            <p class="actions">
              <button type="button" onClick=${() => show({ view: "training", id })}
                aria-label="Open the training ${name}">
                Open
              </button>
            </p>
          </li>
        `)}
    </ul>
    ${trainings.length > COLLAPSED_COUNT && html`
      <button type="button" class="plain" aria-expanded=${isExpanded} onClick=${() => setExpanded(!isExpanded)}>
        ${isExpanded ? "Show the newest" : `Show all ${trainings.length}`}
      </button>
    `}
  `;
}

/** Displays one run (see trainings.describe_run). `again` reopens the proposal form, or is null if not applicable. */
export function Training({ training, act, back, again }) {
  const { id, name, purpose, state, brief, round, rounds, scores, owners, questions, trouble, model } = training;
  const { accuracy_source: source, advice } = training;
  return html`
    <div class="learn">
      <${ViewHeader} title=${`Training on “${name}”`} back=${back} />
      ${purpose && html`<p class="soft">Purpose: <bdi>${purpose}</bdi></p>`}
      <p class="lead" role="status">${brief}</p>
      ${state === "running" && html`
        <label class="progress">
          ${round} of ${rounds} rounds done
          <progress max=${rounds || 1} value=${round} />
        </label>
      `}
      ${Boolean(scores) && html`
        <p>
          On the owners’ held-out data: <strong>${scores}</strong> (${source}).
        </p>
      `}
      <ul class="owners-say">
        ${owners.map(({ id, name, says, averaging, exact }) => html`
          <li key=${id}>
            <b><bdi>${name}</bdi></b> <bdi>${says}</bdi>${averaging && html`; <bdi>${averaging}</bdi>`}
            ${exact && !says.includes(exact) && html`
              <details><summary>Original message from the owner</summary><small><bdi>${exact}</bdi></small></details>
            `}
          </li>
        `)}
      </ul>
      ${advice && html`<p class="away">${advice}</p>`}
      ${questions.map(
        (entry) => html`<${OwnerQuestion} key=${entry.owner + entry.question} id=${id} ...${entry} act=${act} />`,
      )}
      ${again && html`
        <p class="actions"><button type="button" onClick=${again}>Edit and propose again</button></p>
      `}
      ${trouble && html`<p class="away">${capitalize(trouble)}</p>`}
      ${["done", "incomplete"].includes(state) && !model && html`<${DownloadModel} id=${id} act=${act} />`}
      ${model && html`<${Model} ...${training} act=${act} />`}
    </div>
  `;
}

/** Displays a question that an owner asked before deciding, with a form for the answer. */
function OwnerQuestion({ id, owner, question, act }) {
  const [text, setText] = useState("");
  const [sent, setSent] = useState(false);
  const [start, { busy, error }] = useActionState();
  const send = (event) => {
    event.preventDefault();
    start(async () => {
      await act("answer", { id, owner, text });
      setSent(true);
    });
  };
  if (sent) return html`<p role="status">Your answer is being sent to <bdi>${owner}</bdi>.</p>`;
  return html`
    <form class="fields" onSubmit=${send}>
      <label>
        <span><bdi>${owner}</bdi> asks: <q><bdi>${question}</bdi></q></span>
        <textarea rows="2" maxlength="1000" required value=${text}
          onInput=${(event) => setText(event.target.value)} />
      </label>
      <p class="actions"><button class="main" disabled=${busy || !text.trim()}>Answer</button></p>
      <${ErrorMessage} text=${error} />
    </form>
  `;
}

function DownloadModel({ id, act }) {
  const [start, { busy, error }] = useActionState();
  return html`
    <p class="actions">
      <button type="button" disabled=${busy} onClick=${() => start(() => act("fetch", { id }))}>Get the model</button>
      <span role="status">${busy && "Downloading the model …"}</span>
    </p>
    <${ErrorMessage} text=${error} />
  `;
}

function Model({ id, model, command, python, act }) {
  return html`
    <h4>Try the model</h4>
    <${TrySingleModel} id=${id} ask=${(question) => act("try", { id, question })} />
    <details>
      <summary>Use it elsewhere</summary>
      <p>The model is saved on this machine at <code>${model}</code></p>
      <dl class="commands">
        <dt><code>${command}</code></dt>
        <dd>Run this in a terminal to make predictions for all rows of a file, or for images.</dd>
        <dt><code>${python}</code></dt>
        <dd>Call this in Python to load the model as a PyTorch module.</dd>
      </dl>
    </details>
  `;
}
