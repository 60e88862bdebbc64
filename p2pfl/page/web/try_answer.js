// Shows a model's prediction next to the prediction of the model that the same peer trained alone.

import { html } from "./lib/preact.js";
import { capitalize, displayName, formatNumber, percent } from "./format.js";

const MAX_CLASSES = 12; // up to this many classes, all are listed in label order
const TOP_CLASSES = 6; // otherwise, this many of the most probable classes are listed

/** Return the display name of a model, which is the name of its peer. A standalone model file has no name. */
export const modelTitle = ({ name, average }) => (average ? "all peers, averaged" : displayName(name));

/**
 * The prediction of the selected model, or an error message or a prompt if there is no prediction.
 *
 * `answer` is defined in p2pfl/page/inference/worker.py. `busy` is true while the answer is pending. `words` contains a
 * demo's nouns for peers, samples and classes (see `RunView.update_run`).
 */
export function Answer({ answer, error, busy, spec, model, words = {} }) {
  const prediction = answer?.together;
  return html`
    <div class="answer">
      <p class="unseen" role="status">${!error && prediction && announcePrediction(answer, words)}</p>
      ${error && html`<p class="problem" role="alert">${capitalize(error)}</p>`}
      ${!error && prediction && html`<${Predictions} answer=${answer} words=${words} unit=${spec.unit} />`}
      ${!error && !prediction && html`<p class="soft">${busy ? "Loading the model …" : promptText(spec)}</p>`}
      ${prediction?.top && !words.classes && !error && html`<${ClassProbabilities} answer=${answer} spec=${spec} />`}
      ${prediction && !error && html`<${Remarks} answer=${answer} model=${model} />`}
      ${spec.caution && html`<p class="note">${spec.caution}</p>`}
    </div>
  `;
}

function promptText(spec) {
  if (spec.kind === "table") return "Fill in the values that you know to get a prediction.";
  if (spec.kind === "text") return "Enter some text to get a prediction.";
  return `${spec.draw ? "Draw something" : "Choose an image"} to get a prediction.`;
}

/** Return the prediction as text for screen readers, without the class probabilities that change with every stroke. */
function announcePrediction({ together, alone }, words) {
  const text = (prediction) => {
    if (words.classes && prediction.top) return positiveProbability(prediction, words).join(" likely to be ");
    return prediction.label ?? [prediction.value].flat().map(formatNumber).join(", ");
  };
  if (!alone) return `Prediction: ${text(together)}.`;
  return `Trained together: ${text(together)}. Trained alone: ${text(alone)}.`;
}

/** Return the formatted probability and the display name of the positive class, such as ["80 %", "ill"]. */
function positiveProbability({ top }, { classes }) {
  const [label, className] = Object.entries(classes).at(-1);
  return [percent(top.find((entry) => entry.label === label)?.probability ?? 0), className];
}

function Predictions({ answer, words, unit }) {
  const { together, alone } = answer;
  return html`
    <dl class="verdict">
      <div class="together">
        <dt>${alone ? "Trained together" : "Prediction"}</dt>
        <dd><${PredictionValue} prediction=${together} words=${words} unit=${unit} /></dd>
      </div>
      ${alone && html`
        <div class="alone">
          <dt>Trained alone</dt>
          <dd><${PredictionValue} prediction=${alone} words=${words} unit=${unit} /></dd>
        </div>
      `}
    </dl>
    ${answer.truth !== undefined &&
    html`<p>
      The true label is <strong>${words.classes?.[answer.truth] ?? answer.truth}</strong>.${heldOutNote(answer, words)}
    </p>`}
  `;
}

function heldOutNote({ holder }, { member = "peer", example = "sample" }) {
  return ` No ${member} has trained on this ${example}${holder ? ` from ${holder}` : ""}.`;
}

function PredictionValue({ prediction, words, unit }) {
  if (prediction.top && words.classes) {
    const [probability, className] = positiveProbability(prediction, words);
    return html`<strong>${probability}</strong> <small>likely to be ${className}</small>`;
  }
  if (prediction.top) {
    return html`<strong>${prediction.label}</strong> <small>${percent(prediction.probability)} probability</small>`;
  }
  const value = [prediction.value].flat().map(formatNumber).join(", ");
  return html`<strong>${value}</strong> <small>${prediction.target ?? ""}${unit && ` (${unit})`}</small>`;
}

/** A table with a bar for the predicted probability of each class. */
function ClassProbabilities({ answer, spec }) {
  const { together, alone } = answer;
  const byLabel = (prediction) => new Map((prediction?.top ?? []).map((entry) => [entry.label, entry.probability]));
  const [togetherByLabel, aloneByLabel] = [byLabel(together), byLabel(alone)];
  const showAll = spec.labels.length && spec.labels.length <= MAX_CLASSES;
  const labels = showAll ? spec.labels : [...togetherByLabel.keys()].slice(0, TOP_CLASSES);
  return html`
    <table class="classes">
      <caption class="unseen">Predicted class probabilities</caption>
      <thead class=${alone ? "" : "unseen"}>
        <tr><th scope="col"><span class="unseen">Class</span></th><th scope="col">Together</th>
        ${alone && html`<th scope="col">Alone</th>`}</tr>
      </thead>
      <tbody>
        ${labels.map((label) => html`
          <tr key=${label} class=${label === together.label ? "likeliest" : ""}>
            <th scope="row">${label}</th>
            <td><${Bar} fraction=${togetherByLabel.get(label) ?? 0} kind="together" /></td>
            ${alone && html`<td><${Bar} fraction=${aloneByLabel.get(label) ?? 0} kind="alone" /></td>`}
          </tr>
        `)}
      </tbody>
    </table>
  `;
}

function Bar({ fraction, kind }) {
  return html`
    <span class="share"><span class="track"><span class=${kind} style=${{ width: `${100 * fraction}%` }} /></span>
    <span class="number ${fraction < 0.005 ? "soft" : ""}">
      ${fraction < 0.005 ? "0\u00a0%" : percent(fraction)}
    </span></span>
  `;
}

function Remarks({ answer, model }) {
  const peerModel = model.name ? `The model of ${modelTitle(model)}` : "The model";
  const modelName = model.average ? "The average of all models" : peerModel;
  const source = `${modelName} after round ${answer.round.toLocaleString("en")}`;
  return html`
    ${(answer.notes ?? []).map((note) => html`<p class="note" key=${note}>${capitalize(note)}.</p>`)}
    <div class="seen">
      ${answer.seen && html`<img src=${answer.seen} alt="" /><small>Input after preprocessing</small>`}
      ${answer.round > 0 && html`<small>${source}</small>`}
    </div>
  `;
}
