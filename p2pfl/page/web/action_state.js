// Runs the user's actions one at a time, and tracks whether an action is in progress or has failed.

import { html, useEffect, useRef, useState } from "./lib/preact.js";
import { capitalize } from "./format.js";

/**
 * Returns [start, {busy, error}]. `start` calls an async function and resolves to its result. It resolves to
 * undefined if the function throws, or if another action is in progress.
 */
export function useActionState() {
  const [state, setState] = useState({ busy: false, error: "" });
  const busy = useRef(false);
  const start = async (action) => {
    if (busy.current) return undefined;
    busy.current = true;
    setState({ busy: true, error: "" });
    let error = "";
    try {
      return await action();
    } catch (exception) {
      error = exception.message;
      return undefined;
    } finally {
      busy.current = false;
      setState({ busy: false, error });
    }
  };
  return [start, state];
}

/** Displays an error message, with one paragraph per line. */
export function ErrorMessage({ text }) {
  if (!text) return null;
  const lines = text.split("\n").map((line) => html`<p>${capitalize(line)}</p>`);
  return html`<div class="wrong" role="alert">${lines}</div>`;
}

/** Displays a button for an irreversible action, which shows a warning and asks for confirmation. */
export function ConfirmButton({ name, confirmLabel, act, children }) {
  const [isConfirming, setConfirming] = useState(false);
  const [busy, setBusy] = useState(false);
  const confirmButton = useRef(null);
  useEffect(() => {
    if (isConfirming) confirmButton.current?.focus();
  }, [isConfirming]);
  const runAction = async () => {
    setBusy(true);
    await act().catch(() => {});
    setBusy(false);
    setConfirming(false);
  };
  if (!isConfirming) {
    return html`<div class="actions"><button type="button" onClick=${() => setConfirming(true)}>${name}</button></div>`;
  }
  return html`
    <div class="sure" role="group" aria-label=${name}>
      <p>${children}</p>
      <div class="actions">
        <button type="button" class="main" ref=${confirmButton} disabled=${busy} onClick=${runAction}>
          ${confirmLabel}
        </button>
        <button type="button" disabled=${busy} onClick=${() => setConfirming(false)}>No</button>
      </div>
    </div>
  `;
}
