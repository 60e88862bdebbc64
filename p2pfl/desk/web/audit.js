// Displays the privacy audit of a request: the owner's real rows or images next to their reconstructions.

import { html, useState } from "../lib/preact.js";
import { capitalize } from "../format.js";

const asSentence = (text) => capitalize(/[.?!]$/.test(text) ? text : `${text}.`);

/**
 * Displays the controls, progress and result of an audit.
 *
 * @param audit The result of AuditRunner.state in p2pfl/desk/requests/audits.py, or null before the first audit.
 * @param start Starts the audit. May return a promise.
 * @param stop Cancels the audit. Optional, and may return a promise.
 */
export function Audit({ audit, start, stop }) {
  const [isBusy, setBusy] = useState(false); // true while a start or stop action is in progress
  const [errorText, setErrorText] = useState(null);
  const isActive = ["waiting", "running"].includes(audit?.state);
  const runAction = (action) => async () => {
    setBusy(true);
    setErrorText(null);
    try {
      await action();
    } catch (error) {
      setErrorText(error.message);
    }
    setBusy(false);
  };
  return html`
    <div class="audit">
      <p role="status" class=${audit?.state === "done" ? `lead ${audit.verdict}` : ""}>${statusText(audit)}</p>
      ${audit?.state === "running" &&
      html`<progress aria-label="Audit progress" max=${audit.steps ?? 1}
        value=${audit.step ? audit.step - 1 : null} />`}
      ${(errorText || audit?.state === "failed") &&
      html`<p class="wrong" role="alert">${asSentence(errorText ?? audit.why)}</p>`}
      ${audit?.state === "done" && html`<${AuditResult} ...${audit} />`}
      <div class="actions">
        ${!isActive &&
        html`<button type="button" disabled=${isBusy} onClick=${runAction(start)}>
          ${audit ? "Try again" : "Try to reconstruct my data"}
        </button>`}
        ${isActive && stop && html`<button type="button" disabled=${isBusy} onClick=${runAction(stop)}>Stop</button>`}
      </div>
    </div>
  `;
}

/** Returns a sentence that describes the progress or the result of an audit. */
function statusText(audit) {
  switch (audit?.state) {
    case undefined:
      return (
        "An audit simulates an attacker who tries to reconstruct some of your data from the model updates that would " +
        "be released. It takes about a minute and runs on this machine, so nothing is sent."
      );
    case "waiting":
      return "Another audit is running. This audit will start when it has finished.";
    case "running":
      return audit.step
        ? `Trying to reconstruct your data: attempt ${audit.step} of ${audit.steps} …`
        : "Loading your data …";
    case "failed":
      return "The audit failed.";
    default:
      return asSentence(audit.finding);
  }
}

function AuditResult({ verdict, rows, pictures, notes }) {
  return html`
    ${rows.length > 0 &&
    html`<div class="rebuilt ${verdict}">
      ${rows.map((row, index) => html`<${Row} ...${row} index=${index} />`)}
    </div>`}
    ${pictures.length > 0 && html`<${Pictures} pictures=${pictures} />`}
    <details>
      <summary>What this means</summary>
      <ul>${notes.map((note) => html`<li key=${note}>${asSentence(note)}</li>`)}</ul>
    </details>
  `;
}

/** Displays a real table row next to its reconstruction and a baseline guess. */
function Row({ index, right, guessed, count, cells }) {
  const numHidden = count - cells.length;
  return html`
    <div class="scrolls">
      <table>
        <caption>Row ${index + 1}: ${right} of ${count} cells reconstructed correctly (baseline: ${guessed})</caption>
        <thead>
          <tr>
            <th scope="col">Column</th>
            <th scope="col">Original</th>
            <th scope="col">Reconstructed</th>
            <th scope="col">Baseline guess</th>
          </tr>
        </thead>
        <tbody>
          ${cells.map(
            (cell) => html`
              <tr key=${cell.column}>
                <th scope="row">${cell.column}</th>
                <td>${cell.real}</td>
                <td><${CellValue} text=${cell.rebuilt} right=${cell.known} isReconstruction /></td>
                <td><${CellValue} text=${cell.guess} right=${cell.guessed} /></td>
              </tr>
            `,
          )}
        </tbody>
      </table>
      ${numHidden > 0 && html`<p class="soft">${numHidden.toLocaleString("en")} more columns are not shown.</p>`}
    </div>
  `;
}

/** Displays a cell value, with a check mark if it is correct. Correct reconstructions are also highlighted. */
function CellValue({ text, right, isReconstruction }) {
  if (!right) return html`<span class="soft">${text}</span>`;
  return html`<span class=${isReconstruction ? "known" : ""}>
    ${text} <span aria-hidden="true">✓</span><span class="unseen">, correct</span>
  </span>`;
}

function Pictures({ pictures }) {
  return html`
    <table class="rebuilt-pictures">
      <thead>
        <tr>
          <th scope="col">Original</th>
          <th scope="col">Reconstructed</th>
          <th scope="col">Baseline guess (mean image)</th>
        </tr>
      </thead>
      <tbody>
        ${pictures.map(
          ({ label, real, rebuilt, guess, exposed }, index) => html`
            <tr key=${index}>
              <td><img src=${real} alt="Your original image of ${label}" /></td>
              <td>
                <img src=${rebuilt} alt="The reconstructed image" />
                <small>${exposed ? "resembles the original" : "does not resemble the original"}</small>
              </td>
              <td><img src=${guess} alt="The mean of all your images" /></td>
            </tr>
          `,
        )}
      </tbody>
    </table>
  `;
}
