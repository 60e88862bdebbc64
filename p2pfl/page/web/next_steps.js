// Shows the next steps after a run: commands to copy, the location of the run's files, and its settings.

import { html, useState } from "./lib/preact.js";

/** The suggested commands, output folder and settings of a run. */
export function NextSteps({ run }) {
  const { next = [], folder, settings = {} } = run.facts;
  const names = Object.keys(settings).sort();
  if (!next.length && !folder && !names.length) return null;
  return html`
    ${next.map((command) => html`<${Command} key=${command} text=${command} />`)}
    ${folder && html`<p>The files of this run are in <code>${folder}</code>.</p>`}
    ${
      names.length > 0 &&
      html`
        <details>
          <summary>Settings of this run</summary>
          <dl class="facts">
            ${names.map(
              (name) =>
                html`<div>
                  <dt>${name}</dt>
                  <dd>${formatSetting(settings[name])}</dd>
                </div>`,
            )}
          </dl>
        </details>
      `
    }
  `;
}

/** A command with a button that copies it. */
export function Command({ text }) {
  const [copied, setCopied] = useState(false);
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => setCopied(true),
      () => setCopied(false),
    );
  return html`
    <p class="copied">
      <code>${text.split(/( )/).map((word) => (word.trim() ? html`<span>${word}</span>` : word))}</code>
      ${navigator.clipboard &&
      html`<button class="plain" aria-label="Copy ${text}" onClick=${copy}>${copied ? "Copied" : "Copy"}</button>`}
    </p>
  `;
}

function formatSetting(value) {
  if (value === true) return "on";
  if (value === false) return "off";
  return value === null || value === "" ? "–" : typeof value === "object" ? JSON.stringify(value) : String(value);
}
