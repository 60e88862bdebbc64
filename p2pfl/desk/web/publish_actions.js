// Runs the actions of the "Your data" tab, and tracks which action is in progress.

import { useRef } from "../lib/preact.js";
import { useActionState } from "../action_state.js";

/**
 * Returns {busy, error, run}. `run(action, payload)` resolves to the action's result, or to undefined if it fails or
 * another action is in progress. `busy` is the name of the action in progress, or "".
 */
export function useActions(act) {
  const [start, { busy, error }] = useActionState();
  const currentAction = useRef("");
  const run = (action, payload) =>
    start(() => {
      currentAction.current = action;
      return act(action, payload);
    });
  return { busy: busy ? currentAction.current : "", error, run };
}
